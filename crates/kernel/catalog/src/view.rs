//! Gives the shards' executors access to this node's replica of the catalog.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use cirrus_kv::{ShardHead, describe};
use cirrus_proto::internal::v1::Command;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{ProcedureDeclaration, SlotRange};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{Replication, Shard};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::CATALOG_SHARD;
use super::known_versions::KnownSchemaVersions;
use super::reads::Reads;
use super::runnable::Found;
use super::schema_engine::SchemaEngine;
use super::snapshot::{CatalogSnapshot, Decoded};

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
    schema_engine: Arc<dyn SchemaEngine>,
    /// The last snapshot that was taken.
    published: ArcSwapOption<CatalogSnapshot>,
    /// The highest `applied_next` of all snapshots. It is locked while one is taken.
    highest_next: Mutex<u64>,
    known_versions: KnownSchemaVersions,
}

/// What is known once the node belongs to a cluster.
struct Membership {
    replication: Weak<Replication>,
    /// The number of data shards with which the cluster was created.
    first_shard_count: u32,
}

impl CatalogHandle {
    /// Creates a handle that is empty until [`Self::set`] is called.
    pub fn new(schema_engine: Arc<dyn SchemaEngine>) -> Self {
        CatalogHandle {
            membership: OnceLock::new(),
            schema_engine,
            published: ArcSwapOption::empty(),
            highest_next: Mutex::new(0),
            known_versions: KnownSchemaVersions::default(),
        }
    }

    /// Returns what checks and compiles schemas on this node.
    pub fn schema_engine(&self) -> &Arc<dyn SchemaEngine> {
        &self.schema_engine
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
                format!("this node has no replica of shard {shard_id}; retry on another node"),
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
            format!(
                "this node's replica of shard {shard_id} is still empty; retry shortly, or use \
                 another node"
            ),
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
        // Boxed, since every command's future would otherwise grow by 2 KB.
        Box::pin(self.applied(index, deadline)).await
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

    /// Returns a snapshot of this node's catalog. First blocks, for at most `wait`, until that has
    /// applied the entry `index`, since no request may miss an acknowledged change.
    ///
    /// # Errors
    /// NOT_READY if the replica lags, or is missing.
    pub fn snapshot(&self, index: u64, wait: Duration) -> Result<Arc<CatalogSnapshot>, Failure> {
        let replica = self.replica_at_least(index, wait)?;
        match self.published_from(&replica, replica.applied_next()) {
            Some(snapshot) => Ok(snapshot),
            None => Ok(self.publish(&replica)),
        }
    }

    /// Like [`Self::snapshot`], but requires no entry, and so never waits.
    pub fn current(&self) -> Result<Arc<CatalogSnapshot>, Failure> {
        self.snapshot(ANY_INDEX, Duration::ZERO)
    }

    /// Like [`Self::snapshot`], but has all that anybody may have read from the replica's state,
    /// which is a moment ahead of the replica's index. This takes locks.
    pub fn newest(&self, index: u64, wait: Duration) -> Result<Arc<CatalogSnapshot>, Failure> {
        Ok(self.publish(&self.replica_at_least(index, wait)?))
    }

    /// Makes the next reader take a new snapshot. Only tests call this, since simulated damage
    /// does not reach earlier ones.
    pub fn forget_snapshot(&self) {
        self.published.store(None);
    }

    /// Returns the last snapshot, if it is from this replica, and has the entries below an index.
    #[inline]
    fn published_from(&self, replica: &Shard, applied_next: u64) -> Option<Arc<CatalogSnapshot>> {
        let snapshot = self.published.load_full()?;
        let is_same_replica = std::ptr::eq(snapshot.replica.as_ptr(), replica);
        (is_same_replica && snapshot.applied_next >= applied_next).then_some(snapshot)
    }

    /// Takes a snapshot of the replica's state, unless there is one. Reads nothing from the disk.
    #[cold]
    fn publish(&self, replica: &Arc<Shard>) -> Arc<CatalogSnapshot> {
        let mut highest_next = self.highest_next.lock();
        loop {
            let applied = replica.state().applied_log_id();
            let applied_next = applied.map_or(0, |applied| applied.index + 1);
            if let Some(snapshot) = self.published_from(replica, applied_next) {
                return snapshot;
            }

            // If an entry is applied in between, it is unknown whether the snapshot has it.
            let state = replica.lend_snapshot();
            if replica.state().applied_log_id() != applied {
                continue;
            }

            *highest_next = applied_next.max(*highest_next);
            let snapshot = Arc::new(CatalogSnapshot {
                replica: Arc::downgrade(replica),
                state,
                applied_next,
                is_behind: applied_next < *highest_next,
                schema_engine: self.schema_engine.clone(),
                decoded: Decoded::default(),
            });
            self.published.store(Some(snapshot.clone()));
            return snapshot;
        }
    }

    /// Finds a procedure in a [snapshot](Self::snapshot). See [`CatalogSnapshot::runnable`].
    #[inline]
    pub fn runnable(
        &self,
        procedure: &ProcedureName<'_>,
        key: &[u8],
        index: u64,
        wait: Duration,
    ) -> Result<Found, Failure> {
        self.snapshot(index, wait)?.runnable(procedure, key)
    }

    /// Whether the procedure is declared read-only, according to this node's current catalog.
    /// Fails if that cannot be read.
    pub fn is_read_only(&self, procedure: &str, key: &[u8]) -> Result<bool, Failure> {
        self.is_declared(procedure, key, |declaration| declaration.read_only)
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
        let snapshot = self.current()?;
        // An earlier version's declaration could get a caller refused for good.
        if snapshot.is_behind {
            return Err(not_ready(
                "this node's catalog is being rebuilt; retry shortly, or use another node",
            ));
        }
        let found = match snapshot.runnable(&procedure, key) {
            Ok(found) => found,
            Err(failure) if failure.is_node_fault() => return Err(failure),
            Err(_) => return Ok(false),
        };

        let declaration = found.runnable.declaration(procedure.function);
        Ok(declaration.is_some_and(holds))
    }

    /// Returns the record of the schema versions that calls have met.
    pub fn known_versions(&self) -> &KnownSchemaVersions {
        &self.known_versions
    }

    /// Calls `read` with the [current](Self::current) snapshot. See [`CatalogSnapshot::read`].
    pub fn read<T>(
        &self,
        read: impl FnOnce(&dyn Reads) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.current()?.read(|reads| read(reads))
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

fn not_reached(index: u64, wait: Duration) -> Failure {
    not_ready(&format!(
        "this node's catalog (cluster metadata) did not catch up to log entry {index} within {} \
         ms; retry the request",
        wait.as_millis()
    ))
}

/// Returns the failure for a problem of this node's catalog that passes by itself.
pub(crate) fn not_ready(problem: &str) -> Failure {
    Failure::new(Reason::NotReady, problem).retry_after(RETRY_DELAY)
}
