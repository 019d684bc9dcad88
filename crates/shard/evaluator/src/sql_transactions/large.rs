//! Runs the upgrades and the `Execute` requests that are too large for the executor. They go on if
//! their client leaves, since it usually comes back: an attempt of a client is shorter than they
//! are.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::named_database;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{Command, Done, Reply, SqlExecute, reply};
use cirrus_proto::v1::SqlExecuteResponse;
use cirrus_proto::{Advice, Failure, Reason};
use cirrus_sql::{DatabaseId, LARGE_FROM_BYTES, Request};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::target::{CommitId, CopyContext, Target};
use crate::databases::messages::{database_id, failure_reply, results, statements};

/// Statements have their own limits. This one only ends the wait for a lock, or for a shard that
/// commits nothing.
const TIMEOUT: Duration = Duration::from_secs(1800);
/// Maximum number of large upgrades that run at once. Each may hold its database several times in
/// memory.
const UPGRADES_MAX: usize = 4;

type Upgrading = Shared<BoxFuture<'static, Result<(), Failure>>>;

/// The large changes on a node.
pub(crate) struct LargeChanges {
    pub(super) context: Arc<CopyContext>,
    /// By database, and by whether a rollout has asked.
    upgrades: Mutex<BTreeMap<(DatabaseId, bool), Upgrading>>,
    upgrade_permits: Semaphore,
}

impl LargeChanges {
    pub(crate) fn new(context: Arc<CopyContext>) -> Arc<Self> {
        Arc::new(LargeChanges {
            context,
            upgrades: Mutex::default(),
            upgrade_permits: Semaphore::new(UPGRADES_MAX),
        })
    }

    /// Starts a database's upgrade, unless it is running. If the upgrade itself fails, that is
    /// recorded in the database's entry, where the requests find it. Only a rollout is told
    /// directly.
    pub(crate) fn upgrade(
        self: &Arc<Self>,
        shard_id: u32,
        id: &DatabaseId,
        is_rollout: bool,
    ) -> Upgrading {
        let this = self.clone();
        let key = (id.clone(), is_rollout);
        let start = || {
            let running = tokio::spawn(async move {
                let outcome = this.run_upgrade(shard_id, key.0.clone(), is_rollout).await;
                this.upgrades.lock().remove(&key);
                outcome.map_err(|failure| match failure.reason {
                    // The requests that wait have done nothing yet.
                    Reason::OutcomeUnknown | Reason::TransactionAborted => Failure {
                        reason: Reason::NoLeader,
                        ..failure
                    },
                    _ => failure,
                })
            });
            running
                .map(|ended| ended.map_err(Failure::internal)?)
                .boxed()
                .shared()
        };
        self.upgrades
            .lock()
            .entry((id.clone(), is_rollout))
            .or_insert_with(start)
            .clone()
    }

    /// Waits for a database's upgrade. Returns false if it cannot be stored: a full disk must not
    /// stop reads.
    pub(crate) async fn upgrade_for_reader(
        self: &Arc<Self>,
        shard_id: u32,
        id: &DatabaseId,
    ) -> Result<bool, Failure> {
        match self.upgrade(shard_id, id, false).await {
            Err(failure) if failure.reason == Reason::DiskFull => Ok(false),
            outcome => outcome.map(|()| true),
        }
    }

    async fn run_upgrade(
        &self,
        shard_id: u32,
        id: DatabaseId,
        is_rollout: bool,
    ) -> Result<(), Failure> {
        let target = Target::new(
            &self.context,
            &self.context.catalog.replica(shard_id)?,
            id,
            None,
            Instant::now() + TIMEOUT,
        )?;
        let _lock = target.lock(&CommitId::default()).await?;
        let is_large = target
            .blocking(|target| Ok(target.copy()?.0.size_bytes() >= LARGE_FROM_BYTES))
            .await?;
        let _permit = self
            .upgrade_permits
            .acquire_many(is_large.into())
            .await
            .map_err(Failure::internal)?;
        let upgrade = move |target: &Target| {
            let (mut copy, schema) = target.copy()?;
            let schema = schema.unwrap_or_default();
            let exists = copy.stored().is_some();
            let upgraded = copy.upgrade(&*if is_rollout { schema.newest() } else { schema });
            Ok((upgraded.map(|_| copy.finish().0), exists))
        };
        match target.blocking(upgrade).await? {
            (Ok(None), _) => Ok(()),
            (Ok(Some(change)), _) => target
                .commit(change, &CommitId::default(), None)
                .await
                .map(drop),
            (Err(failure), true) if failure.reason == Reason::SchemaUpgradeFailed => {
                target
                    .send(
                        Step::UpgradeFailure(failure.clone().into()),
                        &CommitId::default(),
                        None,
                    )
                    .await?;
                if is_rollout { Err(failure) } else { Ok(()) }
            }
            (Err(failure), _) => Err(failure),
        }
    }

    /// Runs an `Execute` that the executor has found too large. This node must lead the shard.
    pub(super) async fn execute(
        self: Arc<Self>,
        shard_id: u32,
        command: Arc<Command>,
    ) -> Result<Reply, Failure> {
        let Some(Kind::SqlExecute(execute)) = &command.kind else {
            return Err(Failure::internal("only Execute is staged"));
        };
        let id = database_id(named_database(cirrus_kv::databases(&command).next())?);
        let shard = self.context.catalog.replica(shard_id)?;
        let target = Target::new(
            &self.context,
            &shard,
            id,
            command.caller.clone(),
            Instant::now() + TIMEOUT,
        )?;

        match run_execute(target, execute.clone(), CommitId::of(&command)).await? {
            Some(kind) => Ok(Reply { kind: Some(kind) }),
            None => Err(Failure::internal("a large change has no reply")),
        }
    }
}

async fn run_execute(
    target: Target,
    execute: SqlExecute,
    id: CommitId,
) -> Result<Option<reply::Kind>, Failure> {
    let mut permit = target.permit()?;
    let (_lock, earlier) = target.lock(&id).await?;
    if earlier.is_some() {
        return Ok(earlier);
    }
    let run = move |target: &Target| {
        let (mut copy, schema) = target.copy()?;
        schema
            .as_deref()
            .map(|schema| copy.upgrade(schema))
            .transpose()?;
        let statements = statements(
            &execute.request.unwrap_or_default().statements,
            execute.scripts,
        )?;
        let request = Request::new(&target.id, &statements);
        let found = copy.execute(Request {
            schema: schema.as_deref(),
            types_as_written: execute.types_as_written,
            ..request
        })?;
        Ok((
            SqlExecuteResponse {
                results: results(found),
            },
            copy.memory_bytes(),
            copy.finish().0,
        ))
    };
    let outcome = async {
        let (response, bytes, change) = target.blocking(run).await?;
        permit.memory.try_resize(bytes)?;
        let reply = Some(reply::Kind::SqlExecute(response));
        match change {
            Some(change) => target.commit(change, &id, reply).await,
            None => target.send(Step::Abort(Done {}), &id, reply).await,
        }
    };
    match outcome.await {
        // Otherwise each attempt would begin anew, and none would last long enough to see the
        // failure.
        Err(failure) if failure.advice() == Advice::FixRequest => {
            target
                .send(Step::Abort(Done {}), &id, failure_reply(failure).kind)
                .await
        }
        outcome => outcome,
    }
}
