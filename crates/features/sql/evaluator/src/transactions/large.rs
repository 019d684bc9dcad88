//! Runs the upgrades and the `Execute` requests that are too large for the executor. They go on if
//! their client leaves, since it usually comes back: an attempt of a client is shorter than they
//! are.

use std::sync::Arc;
use std::time::Duration;

use cirrus_diagnosis::{KillableWork, Registration};
use cirrus_evaluator::failure_reply;
use cirrus_kv::named_database;
use cirrus_platform::chance::{Generator, Seed, Source};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{Command, Done, Reply, SqlExecute, reply};
use cirrus_proto::v1::{ActivityKind, SqlExecuteResponse};
use cirrus_proto::{Advice, Failure, Principal, Reason};
use cirrus_sql::text::normalize;
use cirrus_sql::{DatabaseId, DoubleQuotes, LARGE_FROM_BYTES, PendingChange, Request};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use tokio::time::Instant;

use super::target::{CommitId, CopyAndSchema, CopyPermit, Target};
use crate::context::SqlContext;
use crate::databases::messages::{database_id, results, statements};

/// Statements have their own limits. This one only ends the wait for a lock, or for a shard that
/// commits nothing.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// An upgrade that somebody needs. All who need the same one wait for one run of it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Upgrade {
    pub(super) database: DatabaseId,
    /// Whether a rollout has asked. It upgrades to the version that is being rolled out.
    pub(super) is_rollout: bool,
}

pub(crate) type RunningUpgrade = Shared<BoxFuture<'static, Result<(), Failure>>>;

/// An upgrade that has run on a private copy, and is not stored yet.
struct UpgradeAttempt {
    /// The change to store, or why the upgrade has failed. `Ok(None)` if nothing has changed.
    outcome: Result<Option<PendingChange>, Failure>,
    /// A failure can only be recorded for a database that exists, since it goes into its entry.
    database_exists: bool,
}

/// An `Execute` that has run on a private copy, and is not stored yet.
struct PendingExecute {
    response: SqlExecuteResponse,
    memory_bytes: usize,
    change: Option<PendingChange>,
}

impl SqlContext {
    /// Starts a database's upgrade, unless it is running. If the upgrade itself fails, that is
    /// recorded in the database's entry, where the requests find it. Only a rollout is told
    /// directly.
    pub(super) fn upgrade(self: &Arc<Self>, shard_id: u32, upgrade: Upgrade) -> RunningUpgrade {
        // The lock is held while the task starts, so it cannot remove its entry before that exists.
        let mut running_upgrades = self.running_upgrades.lock();
        if let Some(running) = running_upgrades.get(&upgrade) {
            return running.clone();
        }

        let running = self.spawn_upgrade(shard_id, upgrade.clone());
        running_upgrades.insert(upgrade, running.clone());
        running
    }

    /// Waits until a database is upgraded, or created if it does not exist. Returns false if that
    /// cannot be stored: a full disk must not stop reads.
    pub(crate) async fn upgrade_for_reader(
        self: &Arc<Self>,
        shard_id: u32,
        id: &DatabaseId,
        reader: Principal<'_>,
    ) -> Result<bool, Failure> {
        let target = self.target(shard_id, id.clone(), reader)?;
        let exists = target
            .blocking(|target| Ok(target.copy()?.copy.stored().is_some()))
            .await?;
        if !exists {
            return create_for_reader(&target)
                .await
                .map_err(failure_for_waiters);
        }

        let upgrade = Upgrade {
            database: id.clone(),
            is_rollout: false,
        };
        match self.upgrade(shard_id, upgrade).await {
            Ok(()) => Ok(true),
            Err(failure) if failure.reason == Reason::DiskFull => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    fn spawn_upgrade(self: &Arc<Self>, shard_id: u32, upgrade: Upgrade) -> RunningUpgrade {
        let this = self.clone();
        let task = tokio::spawn(async move {
            let outcome = this.run_upgrade(shard_id, &upgrade).await;
            this.running_upgrades.lock().remove(&upgrade);
            outcome.map_err(failure_for_waiters)
        });

        let outcome = task.map(|joined| joined.map_err(Failure::internal)?);
        outcome.boxed().shared()
    }

    /// Locks a database, upgrades a private copy of it, and stores the change or the upgrade's
    /// failure.
    async fn run_upgrade(
        self: &Arc<Self>,
        shard_id: u32,
        upgrade: &Upgrade,
    ) -> Result<(), Failure> {
        let target = self.target(shard_id, upgrade.database.clone(), Principal::Cluster)?;
        let locked = target.lock(&CommitId::default()).await?;
        let description = "schema upgrade".to_owned();
        let activity = target.register(
            ActivityKind::LargeSqlChange,
            description,
            Some(&locked.lock),
        );

        // Only large databases count towards `UPGRADES_MAX`. A small one takes 0 permits.
        let size_bytes = target
            .blocking(|target| Ok(target.copy()?.copy.size_bytes()))
            .await?;
        let permits = u32::from(size_bytes >= LARGE_FROM_BYTES);
        let _permit = self
            .upgrade_permits
            .acquire_many(permits)
            .await
            .map_err(Failure::internal)?;

        let owned_upgrade = upgrade.clone();
        let attempt = target
            .blocking(move |target| upgrade_copy(target, &owned_upgrade))
            .await?;

        activity.begin_commit()?;
        match attempt.outcome {
            Ok(None) => Ok(()),
            Ok(Some(change)) => {
                target
                    .commit(change, None, &CommitId::default(), None)
                    .await?;
                Ok(())
            }
            Err(failure)
                if attempt.database_exists && failure.reason == Reason::SchemaUpgradeFailed =>
            {
                // Requests find the failure in the database's entry. Only a rollout is told.
                target.record_upgrade_failure(failure.clone()).await?;
                if upgrade.is_rollout {
                    Err(failure)
                } else {
                    Ok(())
                }
            }
            Err(failure) => Err(failure),
        }
    }

    /// Runs an `Execute` that the executor has found too large. This node must lead the shard.
    /// `seed` is that of the executor's run.
    pub(super) async fn execute(
        self: Arc<Self>,
        shard_id: u32,
        command: Arc<Command>,
        seed: Option<Seed>,
    ) -> Result<Reply, Failure> {
        let Some(Kind::SqlExecute(execute)) = &command.kind else {
            return Err(Failure::bug(
                "a request other than Execute was run as a large write",
            ));
        };
        let id = database_id(named_database(cirrus_kv::databases(&command).next())?);
        let target = self.target(shard_id, id, command.principal())?;

        match execute_once(target, execute.clone(), seed, CommitId::of(&command)).await? {
            Some(kind) => Ok(Reply { kind: Some(kind) }),
            None => Err(Failure::bug("a large change has no reply")),
        }
    }

    fn target(
        self: &Arc<Self>,
        shard_id: u32,
        id: DatabaseId,
        principal: Principal<'_>,
    ) -> Result<Target, Failure> {
        let shard = self.node.catalog.replica(shard_id)?;
        let deadline = Instant::now() + TIMEOUT;
        Target::new(self, &shard, id, principal, deadline)
    }
}

/// Creates a database on behalf of its reader, and returns whether it exists now. Unlike an
/// upgrade, this needs the reader's right to write, and room in the user's quota. Otherwise reads
/// of made-up names could fill the disks.
async fn create_for_reader(target: &Target) -> Result<bool, Failure> {
    if !target.may_write() {
        return Ok(false);
    }
    let _locked = target.lock(&CommitId::default()).await?;

    let upgrade = Upgrade {
        database: target.id.clone(),
        is_rollout: false,
    };
    let attempt = target
        .blocking(move |target| upgrade_copy(target, &upgrade))
        .await?;
    let change = match attempt.outcome {
        Ok(Some(change)) => change,
        Ok(None) => return Ok(attempt.database_exists),
        // The reader runs the migrations again, and reports their failure.
        Err(_) => return Ok(false),
    };

    match target
        .commit(change, None, &CommitId::default(), None)
        .await
    {
        Ok(_) => Ok(true),
        Err(failure) if failure.is_rejection() => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Returns what the requests that wait for an upgrade are told of its failure.
fn failure_for_waiters(failure: Failure) -> Failure {
    match failure.reason {
        // These reasons describe the upgrade's commit. The waiting requests have had no effect yet,
        // so they get NO_LEADER, after which clients retry.
        Reason::OutcomeUnknown | Reason::TransactionAborted => Failure {
            reason: Reason::NoLeader,
            ..failure
        },
        _ => failure,
    }
}

/// Computes the change that upgrades a database to its schema, without storing it. The upgrade runs
/// on a private copy, so that it does not hold up the shard's executor, however long it takes.
/// Blocks.
///
/// # Errors
/// Only if the copy cannot be made. A failure of the upgrade itself is in the attempt's `outcome`,
/// because the caller may have to record it in the database's entry.
fn upgrade_copy(target: &Target, upgrade: &Upgrade) -> Result<UpgradeAttempt, Failure> {
    let CopyAndSchema { mut copy, schema } = target.copy()?;
    let database_exists = copy.stored().is_some();

    // During a rollout, `schema` is the stable version, which requests still use. Only the rollout
    // itself moves databases on to the newest version.
    let mut schema = schema.unwrap_or_default();
    if upgrade.is_rollout {
        schema = schema.newest();
    }

    let outcome = match copy.upgrade(&schema) {
        Ok(_was_outdated) => {
            let (change, _temporary_tables) = copy.finish();
            Ok(change)
        }
        Err(failure) => Err(failure),
    };
    Ok(UpgradeAttempt {
        outcome,
        database_exists,
    })
}

/// Runs an `Execute`, unless its id has a reply already. Returns the reply that is stored.
async fn execute_once(
    target: Target,
    execute: SqlExecute,
    seed: Option<Seed>,
    commit_id: CommitId,
) -> Result<Option<reply::Kind>, Failure> {
    let mut permit = target.permit()?;
    let locked = target.lock(&commit_id).await?;
    if locked.earlier_reply.is_some() {
        return Ok(locked.earlier_reply);
    }

    let description = describe(&execute).unwrap_or_default();
    let activity = target.register(
        ActivityKind::LargeSqlChange,
        description,
        Some(&locked.lock),
    );
    let outcome =
        execute_and_commit(&target, execute, seed, &commit_id, &mut permit, &activity).await;
    match activity.conclude(outcome) {
        // Store the failure as the request's reply. A client's attempt times out before a large
        // change ends, so without a stored reply each retry would run the statements again, and
        // none would see the failure.
        Err(failure) if failure.advice() == Advice::FixRequest => {
            let reply = failure_reply(failure).kind;
            let stored = target.send(Step::Abort(Done {}), &commit_id, reply).await;
            activity.conclude(stored)
        }
        outcome => outcome,
    }
}

/// Returns the first statement, without its values.
fn describe(execute: &SqlExecute) -> Option<String> {
    let first = execute.request.as_ref()?.statements.first()?;
    let double_quotes = DoubleQuotes::with_strings_if(execute.scripts);
    Some(normalize(&first.sql, double_quotes))
}

/// Runs an `Execute` on a private copy, and stores its change with its reply. The caller must hold
/// the database's lock.
async fn execute_and_commit(
    target: &Target,
    execute: SqlExecute,
    seed: Option<Seed>,
    commit_id: &CommitId,
    permit: &mut CopyPermit,
    activity: &Registration,
) -> Result<Option<reply::Kind>, Failure> {
    let shared = activity.share();
    let pending = target
        .blocking(move |target| execute_on_copy(target, execute, seed, &shared))
        .await?;
    permit.memory.try_resize(pending.memory_bytes)?;
    activity.begin_commit()?;

    let reply = Some(reply::Kind::SqlExecute(pending.response));
    match pending.change {
        Some(change) => target.commit(change, None, commit_id, reply).await,
        // This step stores only the reply.
        None => target.send(Step::Abort(Done {}), commit_id, reply).await,
    }
}

/// Makes a copy, upgrades it, and runs the statements on it. Blocks.
fn execute_on_copy(
    target: &Target,
    execute: SqlExecute,
    seed: Option<Seed>,
    activity: &KillableWork,
) -> Result<PendingExecute, Failure> {
    let CopyAndSchema { mut copy, schema } = target.copy()?;
    // An `Execute` is one SQL request, so the executor's run has drawn from the first generator.
    copy.generator = Generator::new(seed, Source::Sql, 0);
    if let Some(schema) = &schema {
        copy.upgrade(schema)?;
    }

    let statements = statements(
        &execute.request.unwrap_or_default().statements,
        execute.scripts,
    )?;
    let request = Request {
        schema: schema.as_deref(),
        types_as_written: execute.types_as_written,
        double_quotes: DoubleQuotes::with_strings_if(execute.scripts),
        killed: activity.kill_flag(),
        ..Request::new(&target.id, &statements)
    };
    let result_sets = copy.execute(request)?;

    let response = SqlExecuteResponse {
        results: results(result_sets),
    };
    let memory_bytes = copy.memory_bytes();
    let (change, _) = copy.finish();
    Ok(PendingExecute {
        response,
        memory_bytes,
        change,
    })
}
