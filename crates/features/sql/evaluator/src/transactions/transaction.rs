//! One transaction of a client's connection. A statement outside BEGIN and COMMIT is one, too.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_diagnosis::Registration;
use cirrus_evaluator::KillOnDrop;
use cirrus_proto::internal::v1::reply;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{SqlConnection, SqlResult, SqlRunResponse, SqlTransactionMode};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{LocalLock, TransactionPermit};
use cirrus_sql::text::{normalize, normalized_part};
use cirrus_sql::{Described, DoubleQuotes, PrivateCopy, TemporaryTables, blame_upgrade};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::target::{CommitId, CopyAndSchema, Target};
use crate::databases::messages::{column_message, results, statement};

/// How long a transaction may go without a request while nobody waits for its lock.
pub(super) const UNCONTENDED_IDLE_MAX: Duration = Duration::from_secs(60);
/// How often an idle transaction that holds a lock checks whether somebody has begun to wait for
/// it.
const CONTENTION_CHECK: Duration = Duration::from_millis(100);

/// A connection's temporary tables. A transaction works on a copy, so they stay as they are if it
/// fails.
pub(super) type SharedTemporaryTables = Arc<Mutex<TemporaryTables>>;

/// A private copy of a database, and the database's lock. Dropping this rolls the transaction back.
pub(super) struct SqlTransaction {
    pub(super) copy: Box<PrivateCopy>,
    /// `None` if the transaction only reads.
    pub(super) lock: Option<LocalLock>,
    /// Makes planned hand-overs and splits wait for the transaction. `None` until it outlives its
    /// first request.
    pub(super) permit: Option<TransactionPermit>,
    /// Lets operators see and kill the transaction. It is set together with the permit.
    pub(super) activity: Option<Registration>,
    /// Why the database has an old version.
    failed_upgrade: Option<Failure>,
    began: Instant,
}

/// What a transaction begins with.
#[derive(Clone)]
pub(super) struct BeginOptions {
    pub(super) state: SqlConnection,
    pub(super) temporary_tables: Option<SharedTemporaryTables>,
    /// Whether a database whose upgrade has failed may be changed at its old version.
    pub(super) is_repair: bool,
}

pub(super) enum BeginOutcome {
    Begun(SqlTransaction),
    /// The commit's id has been used, and this reply is stored with it.
    AlreadyAnswered(Box<reply::Kind>),
}

/// A transaction that has run a statement.
pub(super) struct AfterStatement {
    pub(super) transaction: SqlTransaction,
    /// The statement's own outcome. A response has no connection state yet.
    pub(super) outcome: Result<SqlRunResponse, Failure>,
}

impl AfterStatement {
    /// Whether the statement has failed because it writes.
    pub(super) fn is_refused_write(&self) -> bool {
        matches!(&self.outcome, Err(failure) if failure.reason == Reason::SqlReadOnly)
    }
}

/// What to do about an upgrade that should be stored before a transaction uses the database.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UpgradeMode {
    StoreFirst,
    /// The upgrade cannot be stored, so it runs on the transaction's copy like any other.
    OnCopy,
}

impl SqlTransaction {
    /// Begins a transaction that writes if it has a commit id, and otherwise only reads.
    pub(super) async fn begin(
        target: &Target,
        commit_id: Option<&CommitId>,
        options: &BeginOptions,
    ) -> Result<BeginOutcome, Failure> {
        let mut upgrade_mode = UpgradeMode::StoreFirst;
        loop {
            let lock = if let Some(commit_id) = commit_id {
                let locked = target.lock(commit_id).await?;
                if let Some(earlier_reply) = locked.earlier_reply {
                    return Ok(BeginOutcome::AlreadyAnswered(Box::new(earlier_reply)));
                }
                Some(locked.lock)
            } else {
                target.await_readable().await?;
                None
            };

            let owned_options = options.clone();
            let open = move |target: &Target| Self::open(target, &owned_options, upgrade_mode);
            if let Some(mut transaction) = target.blocking(open).await? {
                transaction.lock = lock;
                transaction.record_failed_upgrade(target, options).await?;
                return Ok(BeginOutcome::Begun(transaction));
            }

            // The upgrade needs the lock.
            drop(lock);
            let upgrade = target.context.upgrade_for_reader(
                target.shard.id(),
                &target.id,
                target.principal(),
            );
            let is_stored = target.wait_for(upgrade).await??;
            upgrade_mode = if is_stored {
                UpgradeMode::StoreFirst
            } else {
                UpgradeMode::OnCopy
            };
        }
    }

    /// Begins a transaction that only reads, and runs its first action, in one visit to another
    /// thread. Call [`Target::await_readable`] first. Returns `None` if the database needs an
    /// upgrade that must be stored first, as [`Self::begin`] does.
    pub(super) async fn begin_and_read(
        target: &Target,
        options: &BeginOptions,
        action: Action,
    ) -> Result<Option<AfterStatement>, Failure> {
        // If this future is dropped, the statement stops.
        let guard = KillOnDrop::default();
        let killed = guard.flag();

        let options = options.clone();
        let open_and_run = move |target: &Target| {
            let Some(mut transaction) = Self::open(target, &options, UpgradeMode::StoreFirst)?
            else {
                return Ok(None);
            };
            let outcome = transaction.perform(&action, SqlTransactionMode::Read, &killed);
            Ok(Some(AfterStatement {
                transaction,
                outcome,
            }))
        };
        target.blocking(open_and_run).await
    }

    /// Creates a transaction on a new private copy; the caller adds the lock. Returns `None` if the
    /// database needs an upgrade that must be stored first. Any other upgrade runs on the copy, as
    /// part of the transaction. Blocks.
    fn open(
        target: &Target,
        options: &BeginOptions,
        upgrade_mode: UpgradeMode,
    ) -> Result<Option<Self>, Failure> {
        let CopyAndSchema { mut copy, schema } = target.copy()?;

        let mut failed_upgrade = None;
        if let Some(schema) = &schema {
            if upgrade_mode == UpgradeMode::StoreFirst
                && schema.needs_stored_upgrade(copy.stored(), copy.now_ms)
            {
                return Ok(None);
            }

            match copy.upgrade(schema) {
                Ok(_) => {}
                Err(failure) if failure.reason == Reason::SchemaUpgradeFailed => {
                    failed_upgrade = Some(failure);
                }
                Err(failure) => return Err(failure),
            }
        }

        // Temporary tables would stay on the connection.
        if options.temporary_tables.is_none() {
            target.context.idle_connections.lend_to(&mut copy);
        }

        let tables = options
            .temporary_tables
            .as_ref()
            .map(|shared| shared.lock());
        copy.resume(&options.state, schema.as_deref(), tables.as_deref())?;
        drop(tables);

        Ok(Some(SqlTransaction {
            copy: Box::new(copy),
            lock: None,
            permit: None,
            activity: None,
            failed_upgrade,
            began: Instant::now(),
        }))
    }

    /// If a writer's upgrade has failed, records that in the database's entry. The transaction then
    /// only reads, unless it is a repair.
    async fn record_failed_upgrade(
        &mut self,
        target: &Target,
        options: &BeginOptions,
    ) -> Result<(), Failure> {
        if self.lock.is_none() {
            return Ok(());
        }
        let Some(failure) = self.failed_upgrade.clone() else {
            return Ok(());
        };

        target.record_upgrade_failure(failure).await?;
        if !options.is_repair {
            self.lock = None;
        }
        Ok(())
    }

    pub(super) fn mode(&self) -> SqlTransactionMode {
        match self.lock {
            Some(_) => SqlTransactionMode::Write,
            None => SqlTransactionMode::Read,
        }
    }

    /// Returns the time at which the transaction expires unless another request arrives. Call this
    /// again at that time, since the lease may have been extended.
    pub(super) fn lease_end(&self, used_at: Instant, limits: &SqlLimits) -> Instant {
        let if_contended = used_at + Duration::from_millis(limits.transaction_idle_ms);
        let if_alone = if_contended.max(used_at + UNCONTENDED_IDLE_MAX);
        let idle_end = match &self.lock {
            None => if_alone,
            Some(lock) if lock.is_contended() => if_contended,
            // Nobody waits for the lock yet, so the caller must look again soon.
            Some(_) => (Instant::now() + CONTENTION_CHECK).clamp(if_contended, if_alone),
        };

        let latest_end = self.began + Duration::from_millis(limits.transaction_ms);
        idle_end.min(latest_end)
    }

    /// Runs or describes a statement on another thread. The statement's own failure is part of the
    /// returned value. `Err` means that the transaction is lost, and so rolled back.
    pub(super) async fn run(
        mut self,
        target: &Target,
        action: Action,
    ) -> Result<AfterStatement, Failure> {
        // The lock stays here, so that it is released even if the statement is aborted.
        let mode = self.mode();
        let lock = self.lock.take();

        // If this future is dropped, the transaction is gone, so its statement stops.
        let guard = KillOnDrop::default();
        let killed = guard.flag();

        let run = move |target: &Target| {
            let shard_now_ms = target.shard.clock().now().now_ms;
            self.copy.now_ms = self.copy.now_ms.max(shard_now_ms);
            let outcome = self.perform(&action, mode, &killed);
            Ok(AfterStatement {
                transaction: self,
                outcome,
            })
        };
        let mut after = target.blocking(run).await?;

        after.transaction.lock = lock;
        Ok(after)
    }

    /// Like [`Self::run`], but returns `None` if an operator has killed the transaction, which is
    /// then rolled back. After a statement that ends the transaction, it is too late for a kill.
    pub(super) async fn run_unless_killed(
        mut self,
        target: &Target,
        action: &Action,
    ) -> Result<Option<AfterStatement>, Failure> {
        let activity = self
            .activity
            .take()
            .expect("a transaction that spans requests is listed");
        if let Action::Statement(statement) = action {
            let sql = normalized_part(&statement.sql).to_owned();
            activity.set_busy(move || normalize(&sql, DoubleQuotes::Names));
        }

        let mut after = tokio::select! {
            biased;
            () = activity.killed() => return Ok(None),
            after = self.run(target, action.clone()) => after?,
        };

        if after.transaction.copy.in_transaction() {
            activity.set_idle();
        } else if activity.begin_commit().is_err() {
            return Ok(None);
        }
        after.transaction.activity = Some(activity);
        Ok(Some(after))
    }

    fn perform(
        &mut self,
        action: &Action,
        mode: SqlTransactionMode,
        killed: &AtomicBool,
    ) -> Result<SqlRunResponse, Failure> {
        match action {
            Action::Statement(message) => {
                let statement = statement(message, false)?;
                let is_read_only = mode == SqlTransactionMode::Read;
                let result = self.copy.run(&statement, is_read_only, killed)?;
                Ok(SqlRunResponse {
                    result: results(vec![result]).pop(),
                    ..Default::default()
                })
            }
            Action::Describe(sql) => {
                let described = self.copy.describe(sql, killed)?;
                Ok(description_response(described))
            }
            Action::Close(_) => Ok(SqlRunResponse::default()),
        }
    }

    /// Returns the error to report for a failed statement: that of the database's failed upgrade if
    /// this is the cause, and otherwise `failure` itself.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        match &self.failed_upgrade {
            // A transaction that still has its lock is a repair, which expects the old version.
            Some(upgrade_failure) if self.lock.is_none() => {
                blame_upgrade(upgrade_failure.clone(), failure)
            }
            _ => failure,
        }
    }
}

fn description_response(described: Described) -> SqlRunResponse {
    let result = SqlResult {
        columns: described.columns.into_iter().map(column_message).collect(),
        ..Default::default()
    };
    SqlRunResponse {
        result: Some(result),
        parameters: described.parameters,
        is_read_only: described.is_read_only,
        ..Default::default()
    }
}
