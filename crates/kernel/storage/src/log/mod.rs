//! The node's log. Its segment files contain the Raft logs of all shards.
//!
//! [`NodeLog`] owns the files, the queue and the writer thread; a [`ShardLog`] is one shard's view
//! of it. A call that changes the log updates it in memory and queues an operation, so readers see
//! the change as soon as the call returns. The [writer] makes the change durable later. It writes
//! the operations of all shards in the order in which they were queued.
//!
//! In this example, two shards share the log. Three records are on disk, and two operations wait:
//!
//! ```text
//!   segment 3   offset 0      record 40   summary of all shards; shard 1: append 5, 6
//!               offset 1024   record 41   shard 2: append 30; shard 1: committed 6
//!   segment 4   offset 0      record 42   summary of all shards; shard 1: append 7; shard 2: vote
//!   queue                                 shard 1: purge up to 6; shard 2: append 31
//! ```
//!
//! | shard | its `tail`, which readers see | its `positions`, which survive a power cut |
//! | --- | --- | --- |
//! | 1 | entry 7 | 5 and 6 in segment 3; 7 in segment 4 |
//! | 2 | entries 30 and 31 | 30 in segment 3 |
//!
//! The writer takes both operations, writes them as record 43, and fsyncs it. Then it updates the
//! positions, and calls the append's callback. From then on, entry 31 may be evicted from the
//! cache, and only entry 30 keeps segment 3 alive. The segment is freed once shard 2 purges that
//! entry, or once the entry is relocated to the log's end.
//!
//! Invariants, with the files that assert them:
//! - Operations are numbered as they are queued, and reach the disk in that order, without
//!   omissions until the log fails (`queue`, and this file).
//! - Records are numbered without gaps, across segments, and each begins on a sector boundary
//!   (`appender`).
//! - Every entry that is written gets a position, and a shard's positions have no gaps between
//!   their indexes (`appender`, `positions`).
//! - Segments are numbered without gaps, and the one that is being written is never freed (`space`,
//!   `appender`).
//! - A segment's live bytes include every entry whose position is in it, and it is freed only when
//!   there are none (`space`).
//!
//! Recovery checks the numbers of segments, records and entries, too. It reports a gap as
//! `Damaged`, before an assertion can see it.
//!
//! | file | holds |
//! | --- | --- |
//! | `shard` | the calls on one shard's log |
//! | `tail` | one shard's log including changes that are not on disk yet: its bounds, and its newest entries; no lock, no I/O |
//! | `positions` | which part of that log is on disk, and where; no lock, no I/O |
//! | `queue` | the queue to the writer |
//! | `writer` | writes one batch with one fsync, then calls the callbacks |
//! | `appender` | encodes a batch as one record, writes and fsyncs it, and records where its entries are |
//! | `record` | the layout of a record on disk |
//! | `segment`, `preparer` | the files, which are prepared before they are needed, and recycled when they are freed |
//! | `space`, `relocation` | decide which segments to free, and move the entries that are still needed out of them |
//! | `reader` | reads entries that are no longer in the cache |
//! | `recovery`, `replay` | read the log back when a node starts |

mod appender;
mod entry;
mod positions;
mod preparer;
mod queue;
mod reader;
mod record;
mod recovery;
mod relocation;
mod replay;
mod segment;
mod shard;
mod space;
mod sync_times;
mod tail;
mod writer;

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use appender::Appender;
use cirrus_platform::{Disk, SystemDisk};
use cirrus_proto::internal::v1::LogOwner;
pub use entry::EncodedEntry;
use parking_lot::{Mutex, RwLock};
use positions::OnDisk;
use preparer::Preparer;
pub use queue::Done;
use queue::{Operation, Queue};
use record::SECTOR_BYTES;
pub use record::fuzz_record;
use segment::SegmentFiles;
pub use shard::ShardLog;
use shard::{REMOVED, Shard};
use sync_times::SyncTimes;
pub use sync_times::SyncWatch;
pub use tail::LogState;
use tail::Tail;
use writer::Writer;

use crate::durable_files::create_directory;
use crate::{InspectedLog, LoggedReplica, StorageError};

/// Minimum and maximum size of a segment, in bytes. A configured size outside this range is
/// adjusted.
const SEGMENT_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=1 << 30;

/// An eviction frees one part in this many of the cache's limit, on top of what it must free.
const EXTRA_EVICTION_DIVISOR: usize = 32;

/// Limits of the node's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// Maximum memory for the cached entries of all shards, in bytes. Entries that are not on disk
    /// yet stay in memory even if they exceed this limit.
    pub cache_bytes: usize,
    /// Size of the waiting operations above which callers should not append, in bytes (see
    /// [`ShardLog::is_full`]). Nothing is refused.
    pub queue_bytes_max: usize,
    /// Approximate maximum size of the operations that share one fsync, in bytes.
    pub batch_bytes_max: usize,
    /// Maximum time for which a committed id, a truncation or a purge waits to share an fsync.
    pub lazy_delay_max: Duration,
    /// Size of each of the log's files, in bytes. The log takes up a few files, or four times the
    /// size of the entries that are still needed, whichever is more.
    pub segment_bytes: usize,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            cache_bytes: 96 << 20,
            queue_bytes_max: 64 << 20,
            batch_bytes_max: 4 << 20,
            lazy_delay_max: Duration::from_millis(200),
            segment_bytes: 16 << 20,
        }
    }
}

impl LogConfig {
    /// Returns the size of new segments: the configured one, within [`SEGMENT_BYTES`], and in whole
    /// sectors.
    fn adjusted_segment_bytes(&self) -> u64 {
        let min = *SEGMENT_BYTES.start();
        let max = *SEGMENT_BYTES.end();
        let bytes = self.segment_bytes.clamp(min, max);
        bytes.next_multiple_of(SECTOR_BYTES) as u64
    }
}

/// The log of all shards of a node.
///
/// After an I/O error, every later change fails with that error. Dropping the log writes the queued
/// operations first.
pub struct NodeLog {
    core: Arc<Core>,
    writer: Mutex<Option<Writer>>,
}

/// The data that the log's handles and the writer thread share.
struct Core {
    disk: Arc<dyn Disk>,
    queue: Queue,
    cache: CacheBudget,
    shards: RwLock<HashMap<u32, Arc<Shard>>>,
    files: SegmentFiles,
    /// The owner recorded on disk. It identifies the data directory to which the log belongs.
    owner: Mutex<Option<LogOwner>>,
    /// The sequence number of the last record that is on disk.
    last_record: AtomicU64,
    /// Whether the files are much larger than the entries that are still needed.
    is_sparse: AtomicBool,
    /// How long the last fsyncs took.
    sync_times: Mutex<SyncTimes>,
    /// Prevents other processes from opening the log.
    _lock: Box<dyn Any + Send + Sync>,
    #[cfg(test)]
    fsyncs: AtomicU64,
}

/// Limits the memory for the cached entries of all shards together.
struct CacheBudget {
    bytes: AtomicUsize,
    bytes_max: usize,
    /// Sequence number of the last operation that is on disk.
    written: AtomicU64,
}

impl CacheBudget {
    fn new(bytes_max: usize) -> Self {
        Self {
            bytes: AtomicUsize::new(0),
            bytes_max,
            written: AtomicU64::new(0),
        }
    }

    /// Notes that all operations up to this one are on disk, so that their entries may be evicted.
    fn written(&self, sequence: u64) {
        debug_assert!(
            sequence > self.written.load(Ordering::Relaxed),
            "operations reach the disk in the order in which they were queued"
        );
        self.written.store(sequence, Ordering::Release);
    }

    /// Returns by how much the cache exceeds its limit.
    fn excess_bytes(&self) -> usize {
        let bytes = self.bytes.load(Ordering::Relaxed);
        bytes.saturating_sub(self.bytes_max)
    }
}

impl NodeLog {
    /// Opens or creates the log in `directory`. Drops an incomplete record at the end of the log,
    /// and checks all other records.
    ///
    /// # Errors
    /// `Damaged` if acknowledged data is damaged or missing, with the shard and the index if they
    /// are known; `Refused` if the directory contains a log from an earlier version of Cirrus.
    pub fn open(directory: &Path, config: LogConfig) -> Result<Self, StorageError> {
        Self::open_on(Arc::new(SystemDisk), directory, config)
    }

    /// Like [`Self::open`], but on another disk than the system's.
    ///
    /// # Errors
    /// Like [`Self::open`].
    pub fn open_on(
        disk: Arc<dyn Disk>,
        directory: &Path,
        config: LogConfig,
    ) -> Result<Self, StorageError> {
        create_directory(&*disk, directory)?;
        refuse_earlier_format(&*disk, directory)?;
        let lock = lock(&*disk, directory)?;

        let segment_bytes = config.adjusted_segment_bytes();
        let recovered = recovery::recover(&*disk, directory, segment_bytes)?;

        let preparer = Preparer::start(
            disk.clone(),
            directory.to_owned(),
            segment_bytes,
            recovered.spares,
        )?;
        let last_record = AtomicU64::new(recovered.end.next_sequence - 1);
        let appender = Appender::new(
            directory.to_owned(),
            recovered.end,
            recovered.space,
            preparer,
            config.batch_bytes_max,
            segment_bytes,
        );
        describe_metrics();

        let queue = Queue::new(
            config.queue_bytes_max,
            config.batch_bytes_max,
            config.lazy_delay_max,
        );
        let shards = recovered
            .shards
            .into_iter()
            .map(|(shard_id, on_disk)| (shard_id, Arc::new(Shard::recovered(on_disk))))
            .collect();
        let core = Arc::new(Core {
            disk,
            queue,
            cache: CacheBudget::new(config.cache_bytes),
            shards: RwLock::new(shards),
            files: RwLock::new(recovered.files),
            owner: Mutex::new(recovered.owner),
            last_record,
            // Assume that the log needs compacting. The writer corrects this with its first batch.
            is_sparse: AtomicBool::new(true),
            sync_times: Mutex::default(),
            _lock: lock,
            #[cfg(test)]
            fsyncs: AtomicU64::new(0),
        });

        let writer = Writer::start(core.clone(), appender)?;
        Ok(Self {
            core,
            writer: Mutex::new(Some(writer)),
        })
    }

    /// Reads and checks a log without changing it.
    ///
    /// # Errors
    /// Like [`Self::open`]; `Refused` if a node is using the log.
    pub fn inspect(disk: &dyn Disk, directory: &Path) -> Result<InspectedLog, StorageError> {
        let _lock = lock(disk, directory)?;
        let replay = recovery::check(disk, directory)?.replay;
        let owner = replay.owner.clone();
        let (shards, _) = replay.finish()?;

        let mut replicas = BTreeMap::new();
        for (shard_id, on_disk) in shards {
            if let Some(replica) = logged_replica(&on_disk) {
                replicas.insert(shard_id, replica);
            }
        }
        Ok(InspectedLog { owner, replicas })
    }

    /// Returns one shard's log, which is empty if the node has not seen the shard before. All
    /// handles of a shard share the same data.
    pub fn shard(self: &Arc<Self>, shard_id: u32) -> ShardLog {
        let known = self.core.shards.read().get(&shard_id).cloned();
        let shard = match known {
            Some(shard) => shard,
            None => {
                // Another thread may have added the shard since the read lock was released.
                let mut shards = self.core.shards.write();
                shards.entry(shard_id).or_default().clone()
            }
        };
        ShardLog::new(shard_id, shard, self.clone())
    }

    /// Returns the owner recorded in the log, if there is one.
    pub fn owner(&self) -> Option<LogOwner> {
        self.core.owner.lock().clone()
    }

    /// Records the log's owner. Returns once the change is durable.
    ///
    /// # Errors
    /// The error that stopped the log, or `Closed`.
    pub fn set_owner(&self, owner: LogOwner) -> Result<(), StorageError> {
        let (sender, written) = std::sync::mpsc::channel();
        let done = Box::new(move |outcome| {
            // Sending cannot fail, since the receiver below waits for the outcome.
            let _ = sender.send(outcome);
        });
        self.core.queue.push(Operation::Owner { owner, done })?;

        // A simulation has one thread, so its writer could not run while this one waits.
        if let Some(writer) = &*self.writer.lock() {
            writer.write_if_task();
        }
        written.recv().map_err(|_| StorageError::Closed)?
    }

    /// Returns the sequence number of the last record that is on disk. It never decreases, so a
    /// lower number than before reveals an older copy of the log.
    pub fn last_record(&self) -> u64 {
        self.core.last_record.load(Ordering::Acquire)
    }

    /// Moves some entries out of the oldest file if the files are much larger than their entries,
    /// so that it can be freed. Every write does a little of that, so only a log that nobody writes
    /// needs this call. Does not wait.
    ///
    /// # Errors
    /// The error that stopped the log, or `Closed`.
    pub fn compact(&self) -> Result<(), StorageError> {
        let was_sparse = self.core.is_sparse.swap(false, Ordering::Relaxed);
        if was_sparse {
            self.core.queue.push(Operation::Relocate)?;
        }
        Ok(())
    }

    /// Returns the id of the replica to which a shard's log belongs; 0 if this node has not had a
    /// replica of the shard yet.
    pub fn replica_id(&self, shard_id: u32) -> u64 {
        self.stored_replica_id(shard_id) & !REMOVED
    }

    /// Whether this node's last replica of the shard was removed.
    pub fn is_removed(&self, shard_id: u32) -> bool {
        self.stored_replica_id(shard_id) & REMOVED != 0
    }

    /// Returns a shard's replica id together with its [`REMOVED`] bit; 0 for an unknown shard.
    fn stored_replica_id(&self, shard_id: u32) -> u64 {
        let shards = self.core.shards.read();
        match shards.get(&shard_id) {
            Some(shard) => shard.tail.lock().replica_id,
            None => 0,
        }
    }

    /// Returns the ids of all shards that the log knows, in ascending order. Some of them may have
    /// no data yet.
    pub fn shard_ids(&self) -> Vec<u32> {
        let mut shard_ids: Vec<u32> = self.core.shards.read().keys().copied().collect();
        shard_ids.sort_unstable();
        shard_ids
    }

    /// Returns the error that made the log fail, if it has failed.
    pub fn failure(&self) -> Option<StorageError> {
        match self.core.queue.refusal() {
            None | Some(StorageError::Closed) => None,
            Some(failure) => Some(failure),
        }
    }

    /// Returns how long the log has been waiting for its disk. This is more than a second only if
    /// the disk does not respond.
    pub fn waits_for(&self) -> Duration {
        self.core.queue.waits_for()
    }

    /// Returns how long it typically takes to write and fsync a record: the median of the last few.
    /// An fsync that has not ended does not count (see [`Self::waits_for`]), and the value stays as
    /// it is while nothing is written.
    pub fn sync_latency(&self) -> Duration {
        self.core.sync_times.lock().typical()
    }

    /// Begins to look for the longest fsync, which the median hides.
    pub fn watch_syncs(&self) -> SyncWatch {
        self.core.sync_times.lock().watch()
    }

    /// Returns the size of the entries that are cached for all shards.
    pub fn cached_bytes(&self) -> usize {
        self.core.cache.bytes.load(Ordering::Relaxed)
    }

    /// Writes a record even if nothing has changed, so that [`Self::sync_latency`] gets a new
    /// measurement. Does not wait.
    ///
    /// # Errors
    /// The error that stopped the log, or `Closed`.
    pub fn probe(&self) -> Result<(), StorageError> {
        self.core.queue.push(Operation::Probe)?;
        Ok(())
    }

    /// Writes the queued operations, and then refuses all further changes with `Closed`. Reads
    /// still work.
    pub fn close(&self) {
        self.core.queue.close(StorageError::Closed);
        let writer = self.writer.lock().take();
        if let Some(writer) = writer {
            writer.end();
        }
    }
}

impl Drop for NodeLog {
    fn drop(&mut self) {
        self.close();
    }
}

/// Describes the replica to which a shard's log belongs; `None` if there has been none yet, or if
/// it was removed.
fn logged_replica(on_disk: &OnDisk) -> Option<LoggedReplica> {
    let tail = Tail::recovered(on_disk);
    if tail.replica_id == 0 || tail.replica_id & REMOVED != 0 {
        return None;
    }

    let state = tail.state();
    Some(LoggedReplica {
        replica_id: tail.replica_id,
        last_purged: state.last_purged,
        last: state.last,
    })
}

fn refuse_earlier_format(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    // Every RocksDB directory has a file named CURRENT.
    if disk.exists(&directory.join("CURRENT")) {
        return Err(StorageError::Refused(format!(
            "{} holds a RocksDB log from an earlier version of Cirrus, which this version cannot \
             read",
            directory.display()
        )));
    }
    Ok(())
}

/// Keeps other processes out of the directory until the result is dropped.
fn lock(disk: &dyn Disk, directory: &Path) -> Result<Box<dyn Any + Send + Sync>, StorageError> {
    let path = directory.join("LOCK");
    disk.lock(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => StorageError::Refused(format!(
            "{} is in use by another process; stop that process, or use another data directory",
            directory.display()
        )),
        _ => StorageError::file("lock", &path)(error),
    })
}

fn describe_metrics() {
    use metrics::Unit;
    metrics::describe_histogram!(
        "cirrus_log_fsync_seconds",
        Unit::Seconds,
        "Time to write and fsync one batch of the Raft log. This time is the disk's share of write \
         latency."
    );
    metrics::describe_histogram!(
        "cirrus_log_batch_operations",
        "Number of operations on the Raft log that shared one fsync."
    );
    metrics::describe_counter!(
        "cirrus_log_append_bytes_total",
        Unit::Bytes,
        "Size of the entries that were appended to the Raft log."
    );
    metrics::describe_gauge!(
        "cirrus_log_cache_bytes",
        Unit::Bytes,
        "Size of the Raft log entries that are cached in memory."
    );
    metrics::describe_counter!(
        "cirrus_log_disk_reads_total",
        "Reads of Raft log entries that were not in memory. Slow followers and restarts cause such \
         reads."
    );
    metrics::describe_gauge!(
        "cirrus_log_segments",
        "Number of files that the Raft log has."
    );
    metrics::describe_gauge!(
        "cirrus_log_segment_bytes",
        Unit::Bytes,
        "Disk space that the files of the Raft log take."
    );
    metrics::describe_gauge!(
        "cirrus_log_live_bytes",
        Unit::Bytes,
        "Size of the Raft log entries that are still needed."
    );
    metrics::describe_counter!(
        "cirrus_log_failures_total",
        "I/O errors after which the node's Raft log refuses all writes."
    );
    metrics::counter!("cirrus_log_failures_total").increment(0);
}

impl Core {
    /// Returns the shard to which an operation belongs.
    fn known_shard(&self, shard_id: u32) -> Result<Arc<Shard>, StorageError> {
        let shard = self.shards.read().get(&shard_id).cloned();
        shard.ok_or_else(|| StorageError::Failed(format!("the log does not know shard {shard_id}")))
    }

    /// Evicts entries until the cache is within its limit, but only those of shards that use more
    /// than an equal share of it.
    fn evict(&self) {
        let cache = &self.cache;
        let mut excess_bytes = cache.excess_bytes();
        metrics::gauge!("cirrus_log_cache_bytes").set(cache.bytes.load(Ordering::Relaxed) as f64);
        if excess_bytes == 0 {
            return;
        }

        // Evict a little more than needed, so that the next batch does not have to evict entries
        // again.
        excess_bytes += cache.bytes_max / EXTRA_EVICTION_DIVISOR;

        let written = cache.written.load(Ordering::Acquire);
        let shards = self.shards.read();
        let share_bytes = cache.bytes_max / shards.len().max(1);
        for shard in shards.values() {
            let mut tail = shard.tail.lock();
            let target_bytes = share_bytes.max(tail.cached_bytes().saturating_sub(excess_bytes));
            let freed_bytes = tail.evict(written, target_bytes);
            cache.bytes.fetch_sub(freed_bytes, Ordering::Relaxed);

            excess_bytes = excess_bytes.saturating_sub(freed_bytes);
            if excess_bytes == 0 {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;
