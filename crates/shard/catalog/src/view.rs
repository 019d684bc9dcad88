//! Gives the shards' executors access to this node's replica of the catalog.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cirrus_kv::{ShardHead, describe};
use cirrus_proto::internal::v1::Command;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{ProcedureDeclaration, Schedule, SlotRange};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_quarantine::Quarantine;
use cirrus_replication::{Replication, Shard, StateView};
use cirrus_sql::Schema;
use cirrus_storage::ShardState;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::known_versions::KnownSchemaVersions;
use super::library_cache::{LibraryCache, Runnable};
use super::reads::{Committed, Reads};
use super::releases::{ReleaseEpoch, Stamped};
use super::schema_cache::SchemaCache;
use super::terms::{Called, Terms};
use super::timer_controls::TimerControls;
use super::{CATALOG_SHARD, schedules};

/// Maximum time that a call or request waits for this node's catalog to catch up. While it waits,
/// its shard evaluates nothing else.
pub const CATALOG_WAIT: Duration = Duration::from_millis(500);

/// Before a command goes to its shard, it waits at most this long for this node's catalog to reach
/// the log index that the command names. A healthy replica never needs this long.
const ENTRY_WAIT: Duration = Duration::from_secs(5);

/// How long a client should wait if this node's catalog lags, or is being rebuilt.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The log index that requires nothing: any state of the catalog will do.
pub const ANY_INDEX: u64 = 0;

/// Access to this node's replica of the catalog, which exists once the node belongs to a cluster.
pub struct CatalogHandle {
    membership: OnceLock<Membership>,
    libraries: LibraryCache,
    schemas: SchemaCache,
    known_versions: KnownSchemaVersions,
    timer_controls: Mutex<Option<CachedTimerControls>>,
}

/// The pauses and jobs of timers, as they were last read.
struct CachedTimerControls {
    /// The index of the entry that the replica was to apply next.
    applied_next: u64,
    controls: Arc<TimerControls>,
}

/// What is known once the node belongs to a cluster.
struct Membership {
    replication: Weak<Replication>,
    /// The number of data shards with which the cluster was created.
    first_shard_count: u32,
}

/// The library version that a call runs, according to this node's catalog.
#[derive(Clone)]
pub struct Found {
    /// The library's version, with all that it requires.
    pub runnable: Arc<Runnable>,
    /// The epoch in which it was chosen. All else that the call uses must have the same.
    pub epoch: ReleaseEpoch,
    /// The library's canary, whichever version this call runs. 0: it has none.
    pub canary_version: u64,
    /// The library's limits, and when it was activated.
    pub terms: Terms,
}

impl Found {
    /// Describes the called function for the governor. Functions that the library does not export
    /// share one name, since clients could make up any number of names.
    pub fn called<'a>(
        &'a self,
        function: &'a str,
        principal: Principal<'a>,
        key: &'a [u8],
    ) -> Called<'a> {
        let source = &self.runnable.source;
        let function = if self.runnable.exports(function) {
            function
        } else {
            "other"
        };
        Called {
            principal,
            library: &source.name,
            version: source.version,
            function,
            user: principal.payer(cirrus_proto::routing::routing_key(key)),
            terms: self.terms,
        }
    }
}

impl CatalogHandle {
    /// Creates a handle that is empty until [`Self::set`] is called.
    pub fn new(quarantine: Arc<Quarantine>) -> Self {
        CatalogHandle {
            membership: OnceLock::new(),
            libraries: LibraryCache::default(),
            schemas: SchemaCache::new(quarantine),
            known_versions: KnownSchemaVersions::default(),
            timer_controls: Mutex::new(None),
        }
    }

    /// Connects the handle to the node's replicas. Called once the node knows its cluster.
    /// `shard_count` is the number of data shards with which the cluster was created.
    pub fn set(&self, replication: &Arc<Replication>, shard_count: u32) {
        let membership = Membership {
            replication: Arc::downgrade(replication),
            first_shard_count: shard_count,
        };
        // If this fails, the same values were already set: neither changes while the node runs.
        let _ = self.membership.set(membership);
    }

    /// Returns the node's Raft groups; `None` before it knows its cluster, or after it stops.
    #[inline]
    fn replication(&self) -> Option<Arc<Replication>> {
        self.membership.get()?.replication.upgrade()
    }

    #[inline]
    fn find_replica(&self, shard_id: u32) -> Option<Arc<Shard>> {
        self.replication()?.shard(shard_id)
    }

    /// Returns this node's replica of any shard. Fails with NO_LEADER.
    pub fn replica(&self, shard_id: u32) -> Result<Arc<Shard>, Failure> {
        self.find_replica(shard_id).ok_or_else(|| {
            Failure::new(
                Reason::NoLeader,
                format!("this node has no replica of shard {shard_id}"),
            )
        })
    }

    /// Returns the slots of the data shard with this head.
    pub fn slots_of(&self, shard_id: u32, head: &ShardHead) -> Result<SlotRange, Failure> {
        if let Some(own_slots) = head.own_slots {
            return Ok(own_slots.range());
        }

        // A shard only stores its slots once it takes part in a split. One of the cluster's first
        // shards has its original slots until then, and a later one has not got its data yet.
        if let Some(membership) = self.membership.get()
            && (1..=membership.first_shard_count).contains(&shard_id)
        {
            return Ok(SlotRange::at_founding(
                shard_id,
                membership.first_shard_count,
            ));
        }
        Err(Failure::new(
            Reason::NotReady,
            format!("the replica of shard {shard_id} is still empty"),
        ))
    }

    /// Waits until this node's catalog has reached the log index that the command names, if any.
    /// The index comes from another node and may be wrong, but a shard must never require an index
    /// that the catalog has not reached.
    ///
    /// # Errors
    /// NOT_READY after `ENTRY_WAIT`, or at the deadline.
    pub async fn entry_applied(&self, command: &Command, deadline: Instant) -> Result<(), Failure> {
        let Some(index) = describe(command).properties().catalog_index else {
            return Ok(());
        };
        self.applied(index, deadline).await
    }

    /// Like [`CatalogHandle::entry_applied`], but for an index.
    pub async fn applied(&self, index: u64, deadline: Instant) -> Result<(), Failure> {
        let Some(catalog) = self.find_replica(CATALOG_SHARD) else {
            // There is no replica to wait for, so this fails at once.
            return self.check_applied(index);
        };

        let until = deadline.min(Instant::now() + ENTRY_WAIT);
        catalog
            .wait_applied(index, until)
            .await
            .map_err(|_| not_reached(index, ENTRY_WAIT))
    }

    /// Fails unless this node has applied the catalog up to `index`.
    ///
    /// # Errors
    /// NOT_READY.
    pub fn check_applied(&self, index: u64) -> Result<(), Failure> {
        self.replica_at_least(index, Duration::ZERO).map(drop)
    }

    /// Returns the library version that runs when this procedure is called with this key. First
    /// blocks, for at most `wait`, until this node has applied the catalog up to `index`, since no
    /// call may use a catalog that is older than an acknowledged upload.
    pub fn runnable(
        &self,
        procedure: &ProcedureName<'_>,
        key: &[u8],
        index: u64,
        wait: Duration,
    ) -> Result<Found, Failure> {
        self.read_at_least(index, wait, |state, applied_next| {
            let view = StateView(state);
            self.libraries
                .runnable(&Committed(&view), applied_next, procedure, key)
        })
    }

    /// Returns the schedule with this name if its key is in `slots`, and a catalog index that
    /// includes it. First blocks, for at most `wait`, until this node has applied the catalog up to
    /// `index`.
    pub fn schedule(
        &self,
        name: &str,
        slots: SlotRange,
        index: u64,
        wait: Duration,
    ) -> Result<(Option<Schedule>, u64), Failure> {
        self.read_at_least(index, wait, |state, _| {
            let schedule = schedules::find(&Committed(&StateView(state)), name)?;
            let schedule = schedule.filter(|schedule| slots.has_key(&schedule.key));

            // Read the index after the schedule, so that it covers the state from which the
            // schedule was read.
            let catalog_index = state.applied().log_id.map_or(0, |applied| applied.index);
            Ok((schedule, catalog_index))
        })
    }

    /// Returns the pauses and jobs of timers. First blocks, for at most `wait`, until this node has
    /// applied the catalog up to `index`. They are read again only after the catalog has changed.
    pub fn timer_controls(
        &self,
        index: u64,
        wait: Duration,
    ) -> Result<Arc<TimerControls>, Failure> {
        self.read_at_least(index, wait, |state, applied_next| {
            if let Some(cached) = &*self.timer_controls.lock()
                && cached.applied_next == applied_next
            {
                return Ok(cached.controls.clone());
            }

            let controls = Arc::new(TimerControls::read(&Committed(&StateView(state)))?);
            *self.timer_controls.lock() = Some(CachedTimerControls {
                applied_next,
                controls: controls.clone(),
            });
            Ok(controls)
        })
    }

    /// Whether the procedure is declared read-only, according to this node's current catalog.
    pub fn is_read_only(&self, procedure: &str, key: &[u8]) -> bool {
        self.is_declared(procedure, key, |declaration| declaration.read_only) == Ok(true)
    }

    /// Whether the procedure exists and is declared `@shared`, according to this node's current
    /// catalog. Fails if that cannot be read.
    pub fn is_shared(&self, procedure: &str, key: &[u8]) -> Result<bool, Failure> {
        self.is_declared(procedure, key, |declaration| declaration.shared)
    }

    #[inline]
    fn is_declared(
        &self,
        procedure: &str,
        key: &[u8],
        holds: impl FnOnce(&ProcedureDeclaration) -> bool,
    ) -> Result<bool, Failure> {
        let Ok(procedure) = ProcedureName::parse(procedure) else {
            return Ok(false);
        };
        let found = match self.runnable(&procedure, key, ANY_INDEX, Duration::ZERO) {
            Ok(found) => found,
            Err(failure) if failure.is_node_fault() => return Err(failure),
            Err(_) => return Ok(false),
        };

        let declaration = found.runnable.declaration(procedure.function);
        Ok(declaration.is_some_and(holds))
    }

    /// Returns the schema of a dbname, if it has one. First blocks, for at most `wait`, until this
    /// node has applied the catalog up to `index`. If the schema is new to this node, its DDL must
    /// run, which takes longer.
    pub fn schema(
        &self,
        dbname: &str,
        index: u64,
        wait: Duration,
        limits: &SqlLimits,
    ) -> Result<Option<Arc<Schema>>, Failure> {
        Ok(self.stamped_schema(dbname, index, wait, limits)?.value)
    }

    /// Like [`Self::schema`], for a call, which must compare the epoch with its own.
    #[inline]
    pub fn stamped_schema(
        &self,
        dbname: &str,
        index: u64,
        wait: Duration,
        limits: &SqlLimits,
    ) -> Result<Stamped<Option<Arc<Schema>>>, Failure> {
        self.read_at_least(index, wait, |state, applied_next| {
            self.schemas
                .schema(&Committed(&StateView(state)), applied_next, dbname, limits)
        })
    }

    /// Checks that a call of this epoch may use a database that has a higher version than the
    /// call's schema. That is normal during a rollout, and after a withdrawal.
    ///
    /// # Errors
    /// NOT_READY if the version may come from a later release.
    pub fn check_database_version(
        &self,
        dbname: &str,
        version: u64,
        epoch: ReleaseEpoch,
    ) -> Result<(), Failure> {
        self.read(|reads| {
            if !self.known_versions.admit(reads, dbname, version)? {
                let problem = format!("this node's catalog lacks version {version} of {dbname}");
                return Err(Failure::new(Reason::NotReady, problem).retry_after(RETRY_DELAY));
            }
            epoch.check_same(ReleaseEpoch::read(reads)?)
        })
    }

    /// Returns the record of the schema versions that calls have met.
    pub fn known_versions(&self) -> &KnownSchemaVersions {
        &self.known_versions
    }

    /// Returns the current epoch, once no cache can answer with an earlier one. Blocks and fails
    /// like [`Self::read_at_least`].
    pub fn await_epoch(&self, index: u64, wait: Duration) -> Result<ReleaseEpoch, Failure> {
        self.read_at_least(index, wait, |state, _| {
            let epoch = ReleaseEpoch::read(&Committed(&StateView(state)))?;

            // The caches go by the replica's index, which follows its state a moment later.
            let applied = state.applied_log_id();
            self.replica_at_least(applied.map_or(ANY_INDEX, |applied| applied.index), wait)?;
            Ok(epoch)
        })
    }

    /// Calls `read` with this node's current replica of the catalog.
    pub fn read<T>(
        &self,
        read: impl FnOnce(&dyn Reads) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.read_at_least(ANY_INDEX, Duration::ZERO, |state, _| {
            read(&Committed(&StateView(state)))
        })
    }

    /// Blocks, for at most `wait`, until this node has applied the catalog up to `index`. Then
    /// calls `read` with the catalog's state, and with an index below which that has all entries.
    ///
    /// # Errors
    /// Those of `read`; NOT_READY if the replica lags, or if `read` has met a damaged block that
    /// another node can repair. Both pass by themselves, and say nothing about the request.
    pub fn read_at_least<T>(
        &self,
        index: u64,
        wait: Duration,
        read: impl FnOnce(&ShardState, u64) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let catalog = self.replica_at_least(index, wait)?;

        // Read the index first, so that the state is at least as new.
        let applied_next = catalog.applied_next();
        match read(catalog.state(), applied_next) {
            Err(failure) if catalog.is_repairable_damage(&failure) => Err(not_rebuilt()),
            outcome => outcome,
        }
    }

    /// Returns this node's replica of the catalog, once it has applied the entry `index`. Blocks
    /// for at most `wait`.
    fn replica_at_least(&self, index: u64, wait: Duration) -> Result<Arc<Shard>, Failure> {
        let Some(catalog) = self.find_replica(CATALOG_SHARD) else {
            return Err(not_reached(index, wait));
        };
        if index != ANY_INDEX && !catalog.block_until_applied(index, Instant::now() + wait) {
            return Err(not_reached(index, wait));
        }
        Ok(catalog)
    }
}

fn not_rebuilt() -> Failure {
    let problem = "this node's catalog has a damaged block, and has not been rebuilt yet";
    Failure::new(Reason::NotReady, problem).retry_after(RETRY_DELAY)
}

fn not_reached(index: u64, wait: Duration) -> Failure {
    let problem = format!(
        "this node's catalog has not reached entry {index} in {} ms",
        wait.as_millis()
    );
    Failure::new(Reason::NotReady, problem).retry_after(RETRY_DELAY)
}
