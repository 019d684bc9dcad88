//! One transaction of a client's connection. A statement outside BEGIN and COMMIT is one, too.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_proto::internal::v1::reply;
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{SqlConnection, SqlResult, SqlRunResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::LocalLock;
use cirrus_sql::{Described, PrivateCopy, TemporaryTables, blame_upgrade};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::large::LargeChanges;
use super::target::{CommitId, Target};
use crate::databases::messages::{column_message, results, statement};
use crate::reads::KillOnDrop;

/// How long a transaction may go without a request while nobody waits for its lock.
pub(super) const UNCONTENDED_IDLE_MAX: Duration = Duration::from_secs(60);
/// How often an idle transaction that holds a lock checks whether somebody has begun to wait for
/// it.
const CONTENTION_CHECK: Duration = Duration::from_millis(100);

/// A connection's temporary tables. A transaction works on a copy, so they stay as they are if it
/// fails.
pub(super) type Temporary = Option<Arc<Mutex<TemporaryTables>>>;

pub(super) struct SqlTransaction {
    pub(super) copy: Box<PrivateCopy>,
    /// `None` if the transaction only reads.
    pub(super) lock: Option<LocalLock>,
    /// Why the database has an old version.
    failed_upgrade: Option<Failure>,
    began: Instant,
}

/// What a transaction begins with.
#[derive(Clone)]
pub(super) struct Beginning {
    pub(super) state: SqlConnection,
    pub(super) temporary: Temporary,
    pub(super) repairs: bool,
}

impl SqlTransaction {
    /// Begins a transaction that writes if it has an id, and otherwise only reads. Breaks with the
    /// earlier reply if the id has one.
    pub(super) async fn begin(
        large: &Arc<LargeChanges>,
        target: &Target,
        id: Option<&CommitId>,
        beginning: &Beginning,
    ) -> Result<ControlFlow<reply::Kind, Self>, Failure> {
        let mut stores = true;
        loop {
            let lock = match id {
                Some(id) => match target.lock(id).await? {
                    (_, Some(earlier)) => return Ok(ControlFlow::Break(earlier)),
                    (lock, None) => Some(lock),
                },
                None => target.await_readable().await.map(|()| None)?,
            };
            let moved = beginning.clone();
            let Some(mut transaction) = target
                .blocking(move |target| Self::open(target, &moved, stores))
                .await?
            else {
                // The upgrade needs the lock.
                drop(lock);
                stores = target
                    .wait_for(large.upgrade_for_reader(target.shard.id(), &target.id))
                    .await??;
                continue;
            };
            transaction.lock = lock;
            if let Some(failure) = transaction.failed_upgrade.clone().filter(|_| id.is_some()) {
                target
                    .send(
                        Step::UpgradeFailure(failure.into()),
                        &CommitId::default(),
                        None,
                    )
                    .await?;
                transaction.lock.take_if(|_| !beginning.repairs);
            }
            return Ok(ControlFlow::Continue(transaction));
        }
    }

    /// Returns `None` if an upgrade must be stored first. Any other belongs to the transaction.
    fn open(target: &Target, beginning: &Beginning, stores: bool) -> Result<Option<Self>, Failure> {
        let (mut copy, schema) = target.copy()?;
        if copy
            .stored()
            .zip(schema.as_deref())
            .is_some_and(|(entry, schema)| {
                stores && schema.needs_stored_upgrade(entry, copy.now_ms)
            })
        {
            return Ok(None);
        }
        let failed_upgrade = match schema.as_deref().map(|schema| copy.upgrade(schema)) {
            Some(Err(failure)) if failure.reason != Reason::SchemaUpgradeFailed => {
                return Err(failure);
            }
            outcome => outcome.and_then(Result::err),
        };
        copy.resume(
            &beginning.state,
            schema.as_deref(),
            beginning
                .temporary
                .as_ref()
                .map(|tables| tables.lock())
                .as_deref(),
        )?;
        Ok(Some(SqlTransaction {
            copy: Box::new(copy),
            lock: None,
            failed_upgrade,
            began: Instant::now(),
        }))
    }

    /// Returns until when the transaction may go on without another request. Ask again then, since
    /// it may get more time.
    pub(super) fn lease_end(&self, used_at: Instant, limits: &SqlLimits) -> Instant {
        let if_contended = used_at + Duration::from_millis(limits.transaction_idle_ms);
        let if_alone = if_contended.max(used_at + UNCONTENDED_IDLE_MAX);
        let idle_end = match &self.lock {
            None => if_alone,
            Some(lock) if lock.is_contended() => if_contended,
            Some(_) => (Instant::now() + CONTENTION_CHECK).clamp(if_contended, if_alone),
        };
        idle_end.min(self.began + Duration::from_millis(limits.transaction_ms))
    }

    /// Runs or describes a statement. The inner result is the statement's own.
    pub(super) async fn run(
        mut self,
        target: &Target,
        action: Action,
    ) -> Result<(Self, Result<SqlRunResponse, Failure>), Failure> {
        // The lock stays here, so that it is released even if the statement is aborted.
        let lock = self.lock.take();
        let is_read_only = lock.is_none();
        // If this future is dropped, the transaction is gone, so its statement stops.
        let guard = KillOnDrop::default();
        let killed = guard.flag();
        let run = move |target: &Target| {
            self.copy.now_ms = self.copy.now_ms.max(target.shard.clock().now().now_ms);
            let outcome = self.act(&action, is_read_only, &killed);
            Ok((self, outcome))
        };
        let (transaction, outcome) = target.blocking(run).await?;
        Ok((
            SqlTransaction {
                lock,
                ..transaction
            },
            outcome,
        ))
    }

    fn act(
        &mut self,
        action: &Action,
        is_read_only: bool,
        killed: &AtomicBool,
    ) -> Result<SqlRunResponse, Failure> {
        match action {
            Action::Statement(message) => {
                let result = self
                    .copy
                    .run(&statement(message, false)?, is_read_only, killed)?;
                Ok(SqlRunResponse {
                    result: results(vec![result]).pop(),
                    ..Default::default()
                })
            }
            Action::Describe(sql) => {
                let Described {
                    columns,
                    parameters,
                    is_read_only,
                } = self.copy.describe(sql, killed)?;
                let result = Some(SqlResult {
                    columns: columns.into_iter().map(column_message).collect(),
                    ..Default::default()
                });
                Ok(SqlRunResponse {
                    result,
                    parameters,
                    is_read_only,
                    ..Default::default()
                })
            }
            Action::Close(_) => Ok(SqlRunResponse::default()),
        }
    }

    /// Returns the error of the failed upgrade, if that is why a statement has failed.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        match self.failed_upgrade.clone().filter(|_| self.lock.is_none()) {
            Some(upgrade) => blame_upgrade(upgrade, failure),
            None => failure,
        }
    }
}
