//! Database requests that need more than one command or query.

mod list;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_evaluator::databases::database_id;
use cirrus_evaluator::{await_consistency, check_user};
use cirrus_kv::transactions::Footprint;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{self as pb, Caller, Command, reply};
use cirrus_proto::v1::{ReadConsistency, RequestId, SqlDatabase, SqlRemoveRequest};
use cirrus_proto::{Advice, Failure, Reason};
use cirrus_replication::Shard;
use cirrus_sql::{GENERATION, IDLE_MS, Import, ImportPart};
use tokio::time::Instant;

use crate::router::{Route, Routed, Router, may_read, unexpected};
use crate::view::ClusterView;

/// Maximum number of bytes of an imported file in one command. It is small, so that other requests
/// can be replicated between these commands.
const IMPORT_PART_BYTES: usize = 512 * 1024;

/// The attempts to store a part whose outcome is unknown.
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50)).without_margin();

/// How long to wait for an upgrade. A large one goes on afterwards.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit for undoing a failed import.
const UNDO_TIMEOUT: Duration = Duration::from_secs(5);

/// Imports, removes and lists databases, and finds the node that can stream one.
pub struct Databases {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
}

impl Databases {
    /// Creates the service, which reaches the databases' shards through `router`.
    pub fn new(cluster: &Arc<ClusterView>, router: &Arc<Router>) -> Arc<Self> {
        Arc::new(Databases {
            cluster: cluster.clone(),
            router: router.clone(),
        })
    }

    /// Upgrades a database, unless it has its schema's version by now.
    pub async fn upgrade(&self, database: SqlDatabase, is_rollout: bool) -> Result<(), Failure> {
        let shard_id = self.router.shard_of_user(&database.user)?;
        let upgrade = Kind::SqlUpgrade(pb::SqlUpgrade {
            database: Some(database),
            is_rollout,
        });
        match self
            .router
            .command(
                shard_id,
                Command::own(upgrade),
                Instant::now() + UPGRADE_TIMEOUT,
                true,
            )
            .await?
            .value
            .reply
            .kind
        {
            Some(reply::Kind::SqlUpgrade(_)) => Ok(()),
            Some(reply::Kind::Failure(failure)) => Err(Failure::new(
                Reason::parse(&failure.reason).unwrap_or(Reason::Internal),
                failure.message,
            )),
            other => Err(unexpected(other)),
        }
    }

    /// Removes a database. If it is too large for one command, further commands remove the rest.
    ///
    /// # Errors
    /// DATABASE_NOT_FOUND, and those of [`Router::command`].
    pub async fn remove_database(
        &self,
        caller: &Caller,
        request: SqlRemoveRequest,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<Routed<()>, Failure> {
        let database = cirrus_kv::named_database(request.database.as_ref())?.clone();
        let shard_id = self.router.shard_of_user(&database.user)?;
        let first = Kind::SqlRemove(pb::SqlRemove {
            request: Some(request),
            unfinished_only: false,
            generation: 0,
        });
        let (mut more, leader_address) = self
            .removal_step(shard_id, Command::of(caller, first), deadline, may_forward)
            .await?;
        while more {
            let rest = SqlRemoveRequest {
                database: Some(database.clone()),
                request_id: None,
            };
            let rest = Kind::SqlRemove(pb::SqlRemove {
                request: Some(rest),
                unfinished_only: true,
                generation: 0,
            });
            more = self
                .removal_step(shard_id, Command::own(rest), deadline, may_forward)
                .await?
                .0;
        }
        Ok(Routed {
            value: (),
            leader_address,
        })
    }

    async fn removal_step(
        &self,
        shard_id: u32,
        command: Command,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<(bool, Option<String>), Failure> {
        let routed = self
            .router
            .command(shard_id, command, deadline, may_forward)
            .await?;
        match routed.value.reply.kind {
            Some(reply::Kind::SqlRemove(removed)) => Ok((removed.more, routed.leader_address)),
            other => Err(unexpected(other)),
        }
    }

    /// Stores a file that [`Import::prepare`] has checked and converted as a new database, and
    /// returns the database's size in bytes. It is stored in parts. If a part cannot be stored,
    /// undoes the import. If that is not possible, requests to the database get DATABASE_BUSY until
    /// it is removed or imported again.
    ///
    /// # Errors
    /// DATABASE_EXISTS, DATABASE_BUSY, and those of [`Router::command`].
    pub async fn import_database(
        &self,
        caller: &Caller,
        database: SqlDatabase,
        import: Import,
        migration: u64,
        deadline: Instant,
    ) -> Result<u64, Failure> {
        database_id(&database).check(self.cluster.sql_limits())?;
        let shard_id = self.router.shard_of_user(&database.user)?;
        let client_id = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
        let mut sequence = 0;
        let mut next_id = |sent_at_ms| {
            sequence += 1;
            RequestId {
                client_id: client_id.clone(),
                sequence,
                acknowledged_below: sequence,
                sent_at_ms,
            }
        };
        let part_bytes = IMPORT_PART_BYTES.min(self.cluster.limits().write_set_bytes / 2);
        for part in import
            .parts(part_bytes)
            .map(|part| ImportPart { migration, ..part })
        {
            let generation = part.token;
            let is_first = part.first_page == 1;
            let mut request_id = next_id(self.cluster.now_ms());
            let mut stored = self
                .import_part(
                    shard_id,
                    (caller, &database),
                    part.clone(),
                    request_id.clone(),
                    deadline,
                )
                .await;
            if let Some(clock_ms) = stored.as_ref().err().and_then(Failure::refused_by_clock_ms) {
                // The shard's clock is far ahead of this node's. The part had no effect, so send it
                // again with the shard's time.
                request_id = next_id(clock_ms);
                stored = self
                    .import_part(
                        shard_id,
                        (caller, &database),
                        part.clone(),
                        request_id.clone(),
                        deadline,
                    )
                    .await;
            }
            if is_first && let Some(abandoned) = stored.as_ref().err().and_then(abandoned) {
                tracing::warn!(
                    dbname = database.dbname,
                    "an import or a removal was not finished; starting again"
                );
                self.undo_import(shard_id, database.clone(), abandoned)
                    .await;
                stored = self
                    .import_part(shard_id, (caller, &database), part, request_id, deadline)
                    .await;
            }
            if let Err(failure) = stored {
                // If the outcome is unknown, the import may have succeeded, so do not undo it.
                if !is_first && failure.reason != Reason::OutcomeUnknown {
                    self.undo_import(shard_id, database, generation).await;
                }
                return Err(failure);
            }
        }
        Ok(import.bytes() as u64)
    }

    async fn import_part(
        &self,
        shard_id: u32,
        (caller, database): (&Caller, &SqlDatabase),
        part: ImportPart,
        request_id: RequestId,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let import = pb::SqlImport {
            database: Some(database.clone()),
            request_id: Some(request_id),
            token: part.token,
            page_bytes: part.page_bytes,
            page_count: part.page_count,
            first_page: part.first_page,
            pages: part.pages,
            schema_version: part.schema_version,
            migration: part.migration,
        };
        let command = Command::of(caller, Kind::SqlImport(import));
        let mut retries = RETRY.start_until(deadline);
        let mut unknown = None;
        loop {
            match self
                .router
                .command(shard_id, command.clone(), deadline, true)
                .await
            {
                Ok(routed) if matches!(routed.value.reply.kind, Some(reply::Kind::Done(_))) => {
                    return Ok(());
                }
                Ok(routed) => return Err(unexpected(routed.value.reply)),
                // The request id makes it safe to send this again.
                Err(failure) if failure.reason == Reason::OutcomeUnknown && retries.can_retry() => {
                    unknown = Some(failure);
                    retries.pause().await;
                }
                // These failures only prove that the last attempt had no effect. If the outcome of
                // an earlier one is unknown, report that instead.
                Err(failure)
                    if failure.advice() != Advice::FixRequest
                        || failure.refused_by_clock_ms().is_some() =>
                {
                    return Err(unknown.unwrap_or(failure));
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    async fn undo_import(&self, shard_id: u32, database: SqlDatabase, generation: u64) {
        let deadline = Instant::now() + UNDO_TIMEOUT;
        loop {
            let request = SqlRemoveRequest {
                database: Some(database.clone()),
                request_id: None,
            };
            let undo = Kind::SqlRemove(pb::SqlRemove {
                request: Some(request),
                unfinished_only: true,
                generation,
            });
            match self
                .removal_step(shard_id, Command::own(undo), deadline, true)
                .await
            {
                Ok((true, _)) => {}
                Ok((false, _)) => return,
                Err(failure) => {
                    tracing::warn!(%failure, dbname = database.dbname, "a failed import was not undone");
                    return;
                }
            }
        }
    }

    /// Waits until a user's databases can be read with the given consistency. Returns the node that
    /// serves the reads.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, DEADLINE_EXCEEDED.
    pub async fn readable(
        &self,
        user: &[u8],
        consistency: ReadConsistency,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<Route, Failure> {
        self.cluster.check_not_restoring(None)?;
        let is_here = |shard: &Shard| may_read(shard, consistency);
        loop {
            let shard_id = self.router.shard_of_user(user)?;
            let route = self
                .router
                .route(shard_id, deadline, may_forward, is_here)
                .await?;
            let Route::Here(shard) = &route else {
                return Ok(route);
            };
            let mut waited = await_consistency(shard, consistency, deadline).await;
            if waited.is_ok() && consistency != ReadConsistency::Stale && shard.may_have_locks() {
                waited = shard
                    .await_unlocked(
                        Footprint::of_key(&cirrus_proto::routing::key_of_user(user)),
                        deadline,
                    )
                    .await;
            }
            match waited.and_then(|()| check_user(shard, user)) {
                Ok(()) => return Ok(route),
                Err(failure) => {
                    self.router
                        .pause_before_retry(shard_id, failure, deadline, may_forward)
                        .await?
                }
            }
        }
    }
}

/// If a database is busy only because the node that imported or removed it has failed, returns the
/// unfinished database's generation.
fn abandoned(failure: &Failure) -> Option<u64> {
    let number = |name| failure.metadata.get(name)?.parse::<u64>().ok();
    let is_abandoned = failure.reason == Reason::DatabaseBusy
        && number(IDLE_MS)? >= cirrus_proto::limits::IMPORT_ABANDONED_AFTER_MS;
    if is_abandoned {
        number(GENERATION)
    } else {
        None
    }
}
