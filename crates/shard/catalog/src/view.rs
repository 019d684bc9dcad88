//! Gives the shards' executors access to this node's replica of the catalog.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cirrus_kv::transactions::Boundary;
use cirrus_kv::{ShardHead, describe};
use cirrus_proto::internal::v1::Command;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{Schedule, SlotRange};
use cirrus_proto::{Failure, Principal, Reason, feature_level};
use cirrus_quarantine::Quarantine;
use cirrus_replication::{Replication, StateView};
use cirrus_sql::Schema;
use cirrus_storage::ShardState;
use tokio::time::Instant;

use super::library_cache::{LibraryCache, Runnable};
use super::reads::{Committed, Reads};
use super::schema_cache::SchemaCache;
use super::terms::{Called, Terms};
use super::{CATALOG_SHARD, schedules};

/// Maximum time that a call or request waits for this node's catalog to catch up. While it waits,
/// its shard evaluates nothing else.
pub const CATALOG_WAIT: Duration = Duration::from_millis(500);

/// Before a command goes to its shard, it waits at most this long for this node's catalog to reach
/// the log index that the command names. A healthy replica never needs this long.
const ENTRY_WAIT: Duration = Duration::from_secs(5);

/// Access to this node's replica of the catalog, which exists once the node belongs to a cluster.
pub struct CatalogHandle {
    /// With the number of shards that the cluster had at first.
    replication: OnceLock<(Weak<Replication>, u32)>,
    libraries: LibraryCache,
    schemas: SchemaCache,
    /// Whether the cluster is known to be at the highest feature level that this program supports.
    has_newest_level: AtomicBool,
}

/// The library version that a call runs, according to this node's catalog.
pub struct Found {
    /// The library's version, with all that it requires.
    pub runnable: Arc<Runnable>,
    terms: Terms,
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
            user: cirrus_proto::routing::routing_key(key),
            terms: self.terms,
        }
    }
}

impl CatalogHandle {
    /// Creates a handle that is empty until [`Self::set`] is called.
    pub fn new(quarantine: Arc<Quarantine>) -> Self {
        CatalogHandle {
            replication: OnceLock::new(),
            libraries: LibraryCache::default(),
            schemas: SchemaCache::new(quarantine),
            has_newest_level: AtomicBool::new(false),
        }
    }

    /// Sets the replica. Called once the node knows its cluster.
    pub fn set(&self, replication: &Arc<Replication>, shard_count: u32) {
        // If this fails, the same values were already set: neither changes while the node runs.
        let _ = self
            .replication
            .set((Arc::downgrade(replication), shard_count));
    }

    /// Returns this node's replica of any shard. Fails with NO_LEADER.
    pub fn replica(&self, shard_id: u32) -> Result<Arc<cirrus_replication::Shard>, Failure> {
        let replica = self
            .replication
            .get()
            .and_then(|(replication, _)| replication.upgrade()?.shard(shard_id));
        replica.ok_or_else(|| {
            Failure::new(
                Reason::NoLeader,
                format!("this node has no replica of shard {shard_id}"),
            )
        })
    }

    /// Returns the slots of the data shard with this head.
    pub fn slots_of(&self, shard_id: u32, head: &ShardHead) -> Result<SlotRange, Failure> {
        let first = || {
            self.replication
                .get()
                .filter(|(_, count)| (1..=*count).contains(&shard_id))
        };
        let slots = head
            .own_slots
            .map(|own| own.range())
            .or_else(|| Some(SlotRange::at_founding(shard_id, first()?.1)));
        slots.ok_or_else(|| {
            Failure::new(
                Reason::NotReady,
                format!("the replica of shard {shard_id} is still empty"),
            )
        })
    }

    /// Returns where the data shard with this head ends.
    ///
    /// # Errors
    /// NOT_READY on a new node, which assumes the first feature level until it has read the
    /// catalog. A scan would see only one shard there.
    pub fn boundary(&self, shard_id: u32, head: &ShardHead) -> Result<Boundary, Failure> {
        let slots = self.slots_of(shard_id, head)?;
        let level = self.feature_level();
        if level < feature_level::LAYOUT && slots != SlotRange::ALL {
            return Err(Failure::unknown_feature_level());
        }
        Ok(Boundary {
            slots,
            is_open: level >= feature_level::TRANSACTIONS,
        })
    }

    /// Returns the feature level that is in force on this node.
    pub fn feature_level(&self) -> u32 {
        if self.has_newest_level.load(Relaxed) {
            return feature_level::MAX;
        }
        let replication = self
            .replication
            .get()
            .and_then(|(replication, _)| replication.upgrade());
        let level = replication.map_or(feature_level::FIRST, |replication| {
            replication.feature_level()
        });
        self.has_newest_level
            .fetch_or(level >= feature_level::MAX, Relaxed);
        level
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
        if let Some((replication, _)) = self.replication.get()
            && let Some(shard) = replication
                .upgrade()
                .and_then(|replication| replication.shard(CATALOG_SHARD))
        {
            let bound = deadline.min(Instant::now() + ENTRY_WAIT);
            return shard
                .wait_applied(index, bound)
                .await
                .map_err(|_| not_reached(index, ENTRY_WAIT));
        }
        self.check_applied(index)
    }

    /// Fails unless this node has applied the catalog up to `index`.
    ///
    /// # Errors
    /// NOT_READY.
    pub fn check_applied(&self, index: u64) -> Result<(), Failure> {
        self.at_least(index, Duration::ZERO).map(|_| ())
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
        let (applied_next, state) = self.at_least(index, wait)?;
        let view = StateView(&state);
        let (runnable, terms) =
            self.libraries
                .runnable(&Committed(&view), applied_next, procedure, key)?;
        Ok(Found { runnable, terms })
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
        let (_, state) = self.at_least(index, wait)?;
        let schedule = schedules::find(&Committed(&StateView(&state)), name)?;
        // Read the index after the schedule, so that it covers the state from which the schedule
        // was read.
        let catalog_index = state.applied().log_id.map_or(0, |applied| applied.index);
        Ok((
            schedule.filter(|schedule| slots.has_key(&schedule.key)),
            catalog_index,
        ))
    }

    /// Whether the procedure is declared read-only, according to this node's current catalog.
    pub fn is_read_only(&self, procedure: &str, key: &[u8]) -> bool {
        let Ok(procedure) = ProcedureName::parse(procedure) else {
            return false;
        };
        self.runnable(&procedure, key, 0, Duration::ZERO)
            .is_ok_and(|found| {
                found
                    .runnable
                    .declaration(procedure.function)
                    .is_some_and(|declaration| declaration.read_only)
            })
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
        let (applied_next, state) = self.at_least(index, wait)?;
        self.schemas
            .schema(&Committed(&StateView(&state)), applied_next, dbname, limits)
    }

    /// Calls `read` with this node's current replica of the catalog.
    pub fn read<T>(
        &self,
        read: impl FnOnce(&dyn Reads) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (_, state) = self.at_least(0, Duration::ZERO)?;
        read(&Committed(&StateView(&state)))
    }

    /// Returns the next index that the catalog will apply, and a state that is at least as new.
    pub fn at_least(&self, index: u64, wait: Duration) -> Result<(u64, Arc<ShardState>), Failure> {
        let replica = self
            .replication
            .get()
            .and_then(|(replication, _)| replication.upgrade()?.shard(CATALOG_SHARD));
        match replica {
            Some(shard)
                if index == 0 || shard.block_until_applied(index, Instant::now() + wait) =>
            {
                // Read the index first, so that the state is at least as new.
                let applied_next = shard.applied_next();
                Ok((applied_next, shard.state().clone()))
            }
            _ => Err(not_reached(index, wait)),
        }
    }
}

fn not_reached(index: u64, wait: Duration) -> Failure {
    let problem = format!(
        "this node's catalog has not reached entry {index} in {} ms",
        wait.as_millis()
    );
    Failure::new(Reason::NotReady, problem).retry_after(Duration::from_millis(100))
}
