//! Database requests that need more than one command or query.

mod list;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_evaluator::await_consistency;
use cirrus_kv::page_sets::PART_BYTES;
use cirrus_kv::transactions::Footprint;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{self as pb, Caller, Command, reply};
use cirrus_proto::v1::{ReadConsistency, RequestId, SqlDatabase, SqlRemoveRequest};
use cirrus_proto::{Advice, Failure, Reason};
use cirrus_replication::Shard;
use cirrus_routing::{MAY_FORWARD, RequestPath, Route, Routed, may_read};
use cirrus_sql::{GENERATION, IDLE_MS, Import, ImportPart};
use cirrus_sql_evaluator::{check_user, database_id};
use tokio::time::Instant;

pub(crate) use self::list::list_databases;

/// The attempts to store a part whose outcome is unknown.
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50)).without_margin();

/// How long to wait for an upgrade. A large one goes on afterwards.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit for undoing a failed import.
const UNDO_TIMEOUT: Duration = Duration::from_secs(5);

/// In a removal: accepts an unfinished database of any generation.
const ANY_GENERATION: u64 = 0;

/// What the parts of one import have in common.
struct RunningImport<'a> {
    path: &'a RequestPath,
    shard_id: u32,
    caller: &'a Caller,
    database: SqlDatabase,
    deadline: Instant,
    /// The import acts as a client of its own, so that each part has a request id.
    client_id: Bytes,
    last_sequence: u64,
}

impl RunningImport<'_> {
    /// Returns a new request id, which also acknowledges all earlier ones.
    fn next_request_id(&mut self, sent_at_ms: u64) -> RequestId {
        self.last_sequence += 1;
        RequestId {
            client_id: self.client_id.clone(),
            sequence: self.last_sequence,
            acknowledged_below: self.last_sequence,
            sent_at_ms,
        }
    }

    /// Stores one part. Sends it again if the shard refuses this node's time, or if an abandoned
    /// import or removal is in the way.
    async fn store_part(&mut self, part: &ImportPart) -> Result<(), Failure> {
        let mut request_id = self.next_request_id(self.path.cluster.now_ms());
        let mut stored = self.send_part(part, &request_id).await;

        if let Err(failure) = &stored
            && let Some(clock_ms) = failure.refused_by_clock_ms()
        {
            // The shard's clock is far ahead of this node's. The part had no effect, so send it
            // again with the shard's time.
            request_id = self.next_request_id(clock_ms);
            stored = self.send_part(part, &request_id).await;
        }

        let is_first_part = part.first_page == 1;
        if is_first_part
            && let Err(failure) = &stored
            && let Some(generation) = abandoned_generation(failure)
        {
            tracing::warn!(
                dbname = self.database.dbname,
                "an earlier import or deletion of this database was interrupted; deleting the \
                 incomplete database before this import"
            );
            self.undo(generation).await;
            stored = self.send_part(part, &request_id).await;
        }
        stored
    }

    /// Sends a part with one request id, until its outcome is known or the deadline has passed.
    async fn send_part(&self, part: &ImportPart, request_id: &RequestId) -> Result<(), Failure> {
        let import = pb::SqlImport {
            database: Some(self.database.clone()),
            request_id: Some(request_id.clone()),
            token: part.token,
            page_bytes: part.page_bytes,
            page_count: part.page_count,
            first_page: part.first_page,
            pages: part.pages.clone(),
            schema_version: part.schema_version,
            migration: part.migration,
        };
        let command = Command::of(self.caller, Kind::SqlImport(import));

        let deadline = self.deadline;
        let mut retries = RETRY.start_until(deadline);
        let mut earlier_unknown_outcome = None;
        loop {
            let attempt = self
                .path
                .router
                .command(self.shard_id, command.clone(), deadline, MAY_FORWARD)
                .await;
            let failure = match attempt {
                Ok(routed) => return pb::Done::try_from(routed.value.reply.kind).map(drop),
                Err(failure) => failure,
            };

            // The request id makes it safe to send the part again.
            if failure.reason == Reason::OutcomeUnknown && retries.can_retry() {
                earlier_unknown_outcome = Some(failure);
                retries.pause().await;
                continue;
            }

            // Some failures only prove that the last attempt had no effect. If the outcome of an
            // earlier one is unknown, report that instead.
            let concerns_only_last_attempt =
                failure.advice() != Advice::FixRequest || failure.refused_by_clock_ms().is_some();
            if concerns_only_last_attempt {
                return Err(earlier_unknown_outcome.unwrap_or(failure));
            }
            return Err(failure);
        }
    }

    /// Removes the import's database if it is unfinished and has this generation. A failure is only
    /// logged.
    async fn undo(&self, generation: u64) {
        // The import's own deadline may have passed.
        let deadline = Instant::now() + UNDO_TIMEOUT;
        let command = removal_of_unfinished(&self.database, generation);
        let removal = remove_in_steps(
            self.path,
            self.shard_id,
            command.clone(),
            command,
            deadline,
            MAY_FORWARD,
        );
        if let Err(failure) = removal.await {
            tracing::warn!(
                %failure,
                dbname = self.database.dbname,
                "cannot delete the incomplete database of a failed import; repeat the import to \
                 replace the database"
            );
        }
    }
}

/// Upgrades a database to the current version of its schema, unless it has that already. With
/// `is_rollout`, that may be a version which is still being rolled out.
pub(crate) async fn upgrade(
    path: &RequestPath,
    database: SqlDatabase,
    is_rollout: bool,
) -> Result<(), Failure> {
    let shard_id = path.router.shard_of_user(&database.user)?;
    let upgrade = Kind::SqlUpgrade(pb::SqlUpgrade {
        database: Some(database),
        is_rollout,
    });
    let deadline = Instant::now() + UPGRADE_TIMEOUT;
    let routed = path
        .router
        .command(shard_id, Command::own(upgrade), deadline, MAY_FORWARD)
        .await?;

    match routed.value.reply.kind {
        Some(reply::Kind::Failure(failure)) => Err(failure.into()),
        kind => pb::SqlUpgraded::try_from(kind).map(drop),
    }
}

/// Removes a database. If it is too large for one command, further commands remove the rest.
///
/// # Errors
/// DATABASE_NOT_FOUND, and those of `Router::command`.
pub(crate) async fn remove_database(
    path: &RequestPath,
    caller: &Caller,
    request: SqlRemoveRequest,
    deadline: Instant,
    may_forward: bool,
) -> Result<Routed<()>, Failure> {
    let database = cirrus_kv::named_database(request.database.as_ref())?.clone();
    let shard_id = path.router.shard_of_user(&database.user)?;

    let removal = Kind::SqlRemove(pb::SqlRemove {
        accepts_failure_reply: true,
        request: Some(request),
        unfinished_only: false,
        generation: ANY_GENERATION,
    });
    let first_command = Command::of(caller, removal);
    let next_command = removal_of_unfinished(&database, ANY_GENERATION);
    remove_in_steps(
        path,
        shard_id,
        first_command,
        next_command,
        deadline,
        may_forward,
    )
    .await
}

/// Sends the first command of a removal, and repeats the next one until nothing is left.
async fn remove_in_steps(
    path: &RequestPath,
    shard_id: u32,
    first_command: Command,
    next_command: Command,
    deadline: Instant,
    may_forward: bool,
) -> Result<Routed<()>, Failure> {
    let send = |command: Command| {
        path.router
            .command(shard_id, command, deadline, may_forward)
    };
    let first_step = send(first_command).await?;

    let mut reply = first_step.value.reply;
    while has_more_to_remove(reply)? {
        reply = send(next_command.clone()).await?.value.reply;
    }
    Ok(Routed {
        value: (),
        leader_address: first_step.leader_address,
    })
}

/// Stores a file that [`Import::prepare`] has checked and converted as a new database, and
/// returns the database's size in bytes. It is stored in parts. If a part cannot be stored,
/// undoes the import. If that is not possible, requests to the database get DATABASE_BUSY until
/// it is removed or imported again.
///
/// # Errors
/// DATABASE_EXISTS, DATABASE_BUSY, and those of `Router::command`.
pub(crate) async fn import_database(
    path: &RequestPath,
    caller: &Caller,
    database: SqlDatabase,
    import: Import,
    migration: u64,
    deadline: Instant,
) -> Result<u64, Failure> {
    database_id(&database).check(path.cluster.sql_limits())?;
    let shard_id = path.router.shard_of_user(&database.user)?;
    let mut running = RunningImport {
        path,
        shard_id,
        caller,
        database,
        deadline,
        client_id: Bytes::copy_from_slice(&rand::random::<[u8; 16]>()),
        last_sequence: 0,
    };

    let part_bytes = PART_BYTES.min(path.cluster.limits().write_set_bytes / 2);
    for mut part in import.parts(part_bytes) {
        part.migration = migration;
        let Err(failure) = running.store_part(&part).await else {
            continue;
        };

        // If the outcome is unknown, the import may have succeeded, so do not undo it.
        let has_stored_parts = part.first_page != 1;
        if has_stored_parts && failure.reason != Reason::OutcomeUnknown {
            let generation = part.token;
            running.undo(generation).await;
        }
        return Err(failure);
    }
    Ok(import.bytes() as u64)
}

/// Returns the node that can serve reads of a user's databases with the given consistency. If
/// that is this node, first waits until its replica is ready for them.
///
/// # Errors
/// NOT_LEADER, NO_LEADER, DEADLINE_EXCEEDED.
pub(crate) async fn readable(
    path: &RequestPath,
    user: &[u8],
    consistency: ReadConsistency,
    deadline: Instant,
    may_forward: bool,
) -> Result<Route, Failure> {
    path.cluster.check_not_restoring(None)?;
    let is_here = |shard: &Shard| may_read(shard, consistency);
    loop {
        let shard_id = path.router.shard_of_user(user)?;
        let route = path
            .router
            .route(shard_id, deadline, may_forward, is_here)
            .await?;
        let Route::Here(shard) = &route else {
            return Ok(route);
        };

        let Err(failure) = await_readable(shard, user, consistency, deadline).await else {
            return Ok(route);
        };
        path.router
            .pause_before_retry(shard_id, failure, deadline, may_forward)
            .await?;
    }
}

/// Waits until this node's replica can serve a user's databases with the given consistency. Fails
/// if a split has moved them to another shard.
async fn await_readable(
    shard: &Arc<Shard>,
    user: &[u8],
    consistency: ReadConsistency,
    deadline: Instant,
) -> Result<(), Failure> {
    await_consistency(shard, consistency, deadline).await?;

    // A transaction that has locked the user may have been acknowledged already. Only a stale read
    // may miss its writes.
    if consistency != ReadConsistency::Stale && shard.may_have_locks() {
        let footprint = Footprint::of_key(&cirrus_proto::routing::key_of_user(user));
        shard.await_unlocked(footprint, deadline).await?;
    }
    check_user(shard, user)
}

fn has_more_to_remove(reply: pb::Reply) -> Result<bool, Failure> {
    match reply.kind {
        Some(reply::Kind::Failure(failure)) => Err(failure.into()),
        kind => Ok(pb::SqlRemoved::try_from(kind)?.more),
    }
}

/// Returns the command that removes more of what an unfinished import or removal has left behind.
fn removal_of_unfinished(database: &SqlDatabase, generation: u64) -> Command {
    let request = SqlRemoveRequest {
        database: Some(database.clone()),
        request_id: None,
    };
    Command::own(Kind::SqlRemove(pb::SqlRemove {
        accepts_failure_reply: true,
        request: Some(request),
        unfinished_only: true,
        generation,
    }))
}

/// If a database is busy only because the node that imported or removed it has failed, returns the
/// unfinished database's generation.
fn abandoned_generation(failure: &Failure) -> Option<u64> {
    if failure.reason != Reason::DatabaseBusy {
        return None;
    }

    let metadata_number = |name| failure.metadata.get(name)?.parse::<u64>().ok();
    let idle_ms = metadata_number(IDLE_MS)?;
    if idle_ms < cirrus_proto::limits::IMPORT_ABANDONED_AFTER_MS {
        return None;
    }
    metadata_number(GENERATION)
}
