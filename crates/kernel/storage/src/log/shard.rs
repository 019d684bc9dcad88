//! Access to one shard's log within the node's log.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cirrus_proto::internal::v1::{LogId, Vote};
use parking_lot::Mutex;

use super::entry::EncodedEntry;
use super::positions::OnDisk;
use super::queue::{Change, Done, Operation};
use super::tail::{LogState, Tail};
use super::{NodeLog, reader};
use crate::StorageError;

/// The bit in a stored replica id that marks the replica as removed.
pub(super) const REMOVED: u64 = 1 << 63;

/// A handle to one shard's log.
///
/// Several threads may call methods that change the log, but the callers must ensure the right
/// order. Any number of threads may read at any time.
#[derive(Clone)]
pub struct ShardLog {
    shard_id: u32,
    shard: Arc<Shard>,
    node: Arc<NodeLog>,
}

/// The data of one shard's log.
#[derive(Default)]
pub(super) struct Shard {
    /// The log's bounds and newest entries, including changes that are still queued.
    pub(super) tail: Mutex<Tail>,
    /// The part of the log that is on disk.
    pub(super) on_disk: Mutex<OnDisk>,
    /// The highest index of an entry that a reader has found damaged.
    damaged_index: Mutex<Option<u64>>,
}

impl Shard {
    /// Creates the data for a log that was recovered from disk. The cache starts empty.
    pub(super) fn recovered(mut on_disk: OnDisk) -> Self {
        on_disk.measure();
        let tail = Tail::recovered(&on_disk);
        Self {
            tail: Mutex::new(tail),
            on_disk: Mutex::new(on_disk),
            damaged_index: Mutex::default(),
        }
    }
}

impl ShardLog {
    pub(super) fn new(shard_id: u32, shard: Arc<Shard>, node: Arc<NodeLog>) -> Self {
        Self {
            shard_id,
            shard,
            node,
        }
    }

    /// Returns the shard's id.
    pub fn shard_id(&self) -> u32 {
        self.shard_id
    }

    /// Returns the id of the replica to which the log belongs; 0 if this node has not had a replica
    /// of the shard yet.
    pub fn replica_id(&self) -> u64 {
        self.shard.tail.lock().replica_id & !REMOVED
    }

    /// Begins the log of a new replica, without entries or a vote. Drops the log of the previous
    /// replica. `done` is called once the change is durable.
    ///
    /// # Errors
    /// `Refused` if the id is not above that of the previous replica, since ids are never reused;
    /// the error that stopped the log; or `Closed`.
    pub fn begin_replica(&self, replica_id: u64, done: Done) -> Result<(), StorageError> {
        self.remove(|tail| {
            let previous = tail.replica_id & !REMOVED;
            if replica_id <= previous || replica_id >= REMOVED {
                return Err(StorageError::Refused(format!(
                    "replica {replica_id} cannot begin after replica {previous}"
                )));
            }
            tail.begin_replica(replica_id);
            *self.shard.damaged_index.lock() = None;
            Ok(Some(Change::Replica { replica_id, done }))
        })
    }

    /// Drops the replica's entries and vote. Keeps its id, so that the replica never begins again.
    /// `done` is called once the change is durable.
    ///
    /// # Errors
    /// The error that stopped the log, or `Closed`.
    pub fn remove_replica(&self, done: Done) -> Result<(), StorageError> {
        self.remove(|tail| {
            let replica_id = tail.replica_id | REMOVED;
            tail.begin_replica(replica_id);
            Ok(Some(Change::Replica { replica_id, done }))
        })
    }

    /// Returns the bounds of the log, including changes that are not durable yet.
    pub fn state(&self) -> LogState {
        self.shard.tail.lock().state()
    }

    /// Returns the last vote that was saved, even if it is not durable yet.
    pub fn vote(&self) -> Option<Vote> {
        self.shard.tail.lock().vote
    }

    /// Returns the last committed id that was saved. After a crash, it may be an older one or
    /// missing.
    pub fn committed(&self) -> Option<LogId> {
        self.shard.tail.lock().committed
    }

    /// Appends entries that continue the log. They can be read as soon as this returns. `done` is
    /// called after the fsync. This never waits for the disk: first wait while [`Self::is_full`]
    /// returns true, so that entries do not pile up in memory. If this fails, `done` is dropped
    /// without being called.
    ///
    /// # Errors
    /// `Refused` if there would be a gap, or if a term would decrease; the error that stopped the
    /// log; or `Closed`.
    pub fn append(&self, entries: Vec<Arc<EncodedEntry>>, done: Done) -> Result<(), StorageError> {
        let core = &self.node.core;
        let mut tail = self.shard.tail.lock();
        tail.check_append(&entries)?;
        let change = Change::Append {
            entries: entries.clone(),
            done,
        };
        // This thread holds the tail's lock while it queues the entries and adds them to the tail.
        // Readers therefore never see only one of these steps, and the queue has the same order as
        // the log.
        let sequence = core.queue.push(Operation::Shard {
            shard_id: self.shard_id,
            change,
        })?;
        let added = tail.append(&entries, sequence);
        core.cache.bytes.fetch_add(added, Ordering::Relaxed);
        Ok(())
    }

    /// Saves a vote. `done` is called once the vote and all earlier operations on the node's log
    /// are durable.
    ///
    /// # Errors
    /// The error that stopped the log, or `Closed`.
    pub fn save_vote(&self, vote: Vote, done: Done) -> Result<(), StorageError> {
        self.push(|tail| {
            tail.vote = Some(vote);
            Ok(Some(Change::Vote { vote, done }))
        })
    }

    /// Saves the last committed id. It becomes durable some time later.
    ///
    /// # Errors
    /// The error that stopped the log, or `Closed`.
    pub fn save_committed(&self, log_id: Option<LogId>) -> Result<(), StorageError> {
        self.push(|tail| {
            tail.committed = log_id;
            Ok(Some(Change::Committed { log_id }))
        })
    }

    /// Removes all entries after `log_id`, or all entries if it is `None`. As soon as this returns,
    /// reads no longer find them. The removal becomes durable before any later append.
    ///
    /// # Errors
    /// `Refused` if `log_id` was purged; the error that stopped the log; or `Closed`.
    pub fn truncate_after(&self, log_id: Option<LogId>) -> Result<(), StorageError> {
        self.remove(|tail| {
            Ok(tail
                .truncate_after(log_id)?
                .map(|from| Change::Truncate { from }))
        })
    }

    /// Removes all entries up to `log_id`. Their effects must already be on disk in the state. If
    /// `log_id` is after the last entry, the next entry must directly follow `log_id`. As soon as
    /// this returns, reads no longer find the entries. The removal becomes durable before any later
    /// append.
    ///
    /// # Errors
    /// `Refused` if a gap would be left; the error that stopped the log; or `Closed`.
    pub fn purge(&self, log_id: LogId) -> Result<(), StorageError> {
        self.remove(|tail| Ok(tail.purge(log_id)?.then_some(Change::Purge { log_id })))
    }

    /// Like `push`, for a change that removes entries: also subtracts their memory from the size of
    /// the node's cache.
    fn remove(
        &self,
        change: impl FnOnce(&mut Tail) -> Result<Option<Change>, StorageError>,
    ) -> Result<(), StorageError> {
        self.push(|tail| {
            let before = tail.cached_bytes();
            let change = change(tail)?;
            self.node
                .core
                .cache
                .bytes
                .fetch_sub(before - tail.cached_bytes(), Ordering::Relaxed);
            Ok(change)
        })
    }

    /// Changes the tail and queues the operation while holding the tail's lock, so that the queue
    /// has the same order as the log. `change` returns `None` if there is nothing to write.
    fn push(
        &self,
        change: impl FnOnce(&mut Tail) -> Result<Option<Change>, StorageError>,
    ) -> Result<(), StorageError> {
        let mut tail = self.shard.tail.lock();
        if let Some(change) = change(&mut tail)? {
            self.node.core.queue.push(Operation::Shard {
                shard_id: self.shard_id,
                change,
            })?;
        }
        Ok(())
    }

    /// Returns the log's entries in `range`, in order and without a gap, up to about `max_bytes`
    /// but at least one. Reads them from memory if possible, and otherwise from disk, which blocks.
    ///
    /// # Errors
    /// `Damaged`, with the shard and the index; `Failed`.
    pub fn read(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<Arc<EncodedEntry>>, StorageError> {
        loop {
            let plan = self.shard.tail.lock().plan_read(range.clone(), max_bytes);
            if plan.disk.is_empty() {
                return Ok(plan.cached);
            }
            let outcome = self.read_disk(plan.disk.clone(), max_bytes);
            // If entries were truncated or purged during the read, ignore its result and read
            // again.
            if self.shard.tail.lock().removals() != plan.removals {
                continue;
            }
            if let Err(StorageError::Damaged(_)) = &outcome {
                self.locate_damage(plan.disk.clone());
            }
            let mut entries = outcome?;
            // Add the cached entries only if the read from disk was complete. Otherwise there would
            // be a gap.
            if entries.len() as u64 == plan.disk.end - plan.disk.start {
                let mut bytes: usize = entries.iter().map(|entry| entry.bytes.len()).sum();
                for entry in plan.cached {
                    bytes += entry.bytes.len();
                    if bytes > max_bytes {
                        break;
                    }
                    entries.push(entry);
                }
            }
            return Ok(entries);
        }
    }

    /// Returns the index of an entry that a reader has found damaged, until it is purged.
    pub fn damaged_index(&self) -> Option<u64> {
        let index = (*self.shard.damaged_index.lock())?;
        let last_purged = self.state().last_purged;
        let is_purged = last_purged.is_some_and(|purged| purged.index >= index);
        (!is_purged).then_some(index)
    }

    /// Finds and records the first damaged entry of a range whose read has failed.
    fn locate_damage(&self, mut range: Range<u64>) {
        if self
            .damaged_index()
            .is_some_and(|known| range.contains(&known))
        {
            return;
        }
        let is_damaged = |index: &u64| {
            let read = self.read_disk(*index..index + 1, 0);
            matches!(read, Err(StorageError::Damaged(_)))
        };
        let Some(index) = range.find(is_damaged) else {
            return;
        };

        tracing::error!(
            shard = self.shard_id,
            index,
            "a Raft log entry is damaged; check this node's disk. The node discards the entry once \
             it is no longer needed"
        );
        let mut highest = self.shard.damaged_index.lock();
        *highest = (*highest).max(Some(index));
    }

    /// Like [`Self::read`], but returns `None` if the disk must be read.
    pub fn read_cached(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Option<Vec<Arc<EncodedEntry>>> {
        let plan = self.shard.tail.lock().plan_read(range, max_bytes);
        plan.disk.is_empty().then_some(plan.cached)
    }

    /// Returns the id of the entry at `index`, which may also be the last purged entry; `None` if
    /// the entry was purged earlier or does not exist.
    ///
    /// # Errors
    /// The same as for [`Self::read`].
    pub fn entry_id(&self, index: u64) -> Result<Option<LogId>, StorageError> {
        if let Some(known) = self.shard.tail.lock().known_id(index) {
            return Ok(known);
        }
        Ok(self
            .read(index..index.saturating_add(1), 0)?
            .first()
            .map(|entry| entry.log_id()))
    }

    /// Returns the total size of the entries after `index` that are on disk.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.shard.on_disk.lock().bytes_after(index)
    }

    /// Returns the index up to which the log must be purged so that the remaining entries, up to
    /// and including `last`, take up at most `bytes`. Returns `None` if they already do.
    pub fn index_before(&self, last: u64, bytes: u64) -> Option<u64> {
        self.shard.on_disk.lock().index_before(last, bytes)
    }

    /// Whether an append of about `bytes` must wait until the disk has caught up.
    pub fn is_full(&self, bytes: usize) -> bool {
        self.node.core.queue.is_full(bytes)
    }

    fn read_disk(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<Arc<EncodedEntry>>, StorageError> {
        metrics::counter!("cirrus_log_disk_reads_total").increment(1);
        reader::read(
            self.shard_id,
            &self.shard.on_disk,
            &self.node.core.files,
            range,
            max_bytes,
        )
    }
}
