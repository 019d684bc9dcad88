//! The node's log. Its segment files contain the Raft logs of all shards.
//!
//! [`NodeLog`] owns the files, the queue and the writer thread; a [`ShardLog`] is one shard's view
//! of it. A call that changes the log updates it in memory and queues an operation, so readers see
//! the change as soon as the call returns. The [writer] makes the change durable later. It writes
//! the operations of all shards in the order in which they were queued.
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
mod tail;
mod writer;

use std::any::Any;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use cirrus_platform::{Disk, SystemDisk};
use cirrus_proto::internal::v1::LogOwner;
use parking_lot::{Mutex, RwLock};

pub use entry::EncodedEntry;
pub use queue::Done;
pub use record::fuzz_record;
pub use shard::ShardLog;
pub use tail::LogState;

use crate::durable_files::create_directory;
use crate::{InspectedLog, LoggedReplica, StorageError};
use appender::Appender;
use preparer::Preparer;
use queue::{Change, Operation, Queue};
use record::SECTOR_BYTES;
use segment::SegmentFiles;
use shard::Shard;
use writer::Writer;

/// Minimum and maximum size of a segment, in bytes. A configured size outside this range is
/// adjusted.
const SEGMENT_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=1 << 30;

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
    fn written(&self, sequence: u64) {
        self.written.store(sequence, Ordering::Release);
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
        let segment_bytes = config
            .segment_bytes
            .clamp(*SEGMENT_BYTES.start(), *SEGMENT_BYTES.end());
        let segment_bytes = segment_bytes.next_multiple_of(SECTOR_BYTES) as u64;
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

        let shards = recovered.shards.into_iter();
        let core = Arc::new(Core {
            disk,
            queue: Queue::new(
                config.queue_bytes_max,
                config.batch_bytes_max,
                config.lazy_delay_max,
            ),
            cache: CacheBudget {
                bytes: AtomicUsize::new(0),
                bytes_max: config.cache_bytes,
                written: AtomicU64::new(0),
            },
            shards: RwLock::new(
                shards
                    .map(|(shard_id, on_disk)| (shard_id, Arc::new(Shard::recovered(on_disk))))
                    .collect(),
            ),
            files: SegmentFiles::new(recovered.files),
            owner: Mutex::new(recovered.owner),
            last_record,
            // The writer finds out.
            is_sparse: AtomicBool::new(true),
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
        let replica = |(shard_id, on_disk)| {
            let tail = Shard::recovered(on_disk).tail.into_inner();
            let LogState { last_purged, last } = tail.state();
            let exists = tail.replica_id != 0 && tail.replica_id & shard::REMOVED == 0;
            exists.then_some((
                shard_id,
                LoggedReplica {
                    replica_id: tail.replica_id,
                    last_purged,
                    last,
                },
            ))
        };
        Ok(InspectedLog {
            owner,
            replicas: replay.finish()?.0.into_iter().filter_map(replica).collect(),
        })
    }

    /// Returns one shard's log, which is empty if the node has not seen the shard before. All
    /// handles of a shard share the same data.
    pub fn shard(self: &Arc<Self>, shard_id: u32) -> ShardLog {
        let known = self.core.shards.read().get(&shard_id).cloned();
        let shard = known.unwrap_or_else(|| {
            self.core
                .shards
                .write()
                .entry(shard_id)
                .or_default()
                .clone()
        });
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
        let queue = &self.core.queue;
        let (sender, written) = std::sync::mpsc::channel();
        // Sending cannot fail, since the receiver below waits for the outcome.
        let done = Box::new(move |outcome| drop(sender.send(outcome)));
        queue.push(Operation {
            shard_id: 0,
            change: Change::Owner { owner, done },
        })?;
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
        if self.core.is_sparse.swap(false, Ordering::Relaxed) {
            self.core.queue.push(Operation {
                shard_id: 0,
                change: Change::Relocate,
            })?;
        }
        Ok(())
    }

    /// Returns the id of the replica to which a shard's log belongs; 0 if this node has not had a
    /// replica of the shard yet.
    pub fn replica_id(&self, shard_id: u32) -> u64 {
        self.core
            .shards
            .read()
            .get(&shard_id)
            .map_or(0, |shard| shard.tail.lock().replica_id & !shard::REMOVED)
    }

    /// Whether this node's last replica of the shard was removed.
    pub fn is_removed(&self, shard_id: u32) -> bool {
        self.core
            .shards
            .read()
            .get(&shard_id)
            .is_some_and(|shard| shard.tail.lock().replica_id & shard::REMOVED != 0)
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
        self.core
            .queue
            .refusal()
            .filter(|refusal| *refusal != StorageError::Closed)
    }

    /// Returns how long the log has been waiting for its disk. This is more than a second only if
    /// the disk does not respond.
    pub fn waits_for(&self) -> Duration {
        self.core.queue.waits_for()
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

fn refuse_earlier_format(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    if disk.exists(&directory.join("CURRENT")) {
        return Err(StorageError::Refused(format!(
            "{} holds the log of an earlier version of Cirrus, in RocksDB, which this one does \
             not read",
            directory.display()
        )));
    }
    Ok(())
}

fn lock(disk: &dyn Disk, directory: &Path) -> Result<Box<dyn Any + Send + Sync>, StorageError> {
    let path = directory.join("LOCK");
    disk.lock(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => StorageError::Refused(format!(
            "{} is in use by another process",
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
        "Writing and fsyncing one batch of the log"
    );
    metrics::describe_histogram!(
        "cirrus_log_batch_operations",
        "Operations that shared one fsync"
    );
    metrics::describe_counter!(
        "cirrus_log_append_bytes_total",
        Unit::Bytes,
        "Bytes of entries appended"
    );
    metrics::describe_gauge!(
        "cirrus_log_cache_bytes",
        Unit::Bytes,
        "Log entries kept in memory"
    );
    metrics::describe_counter!(
        "cirrus_log_disk_reads_total",
        "Log reads that the cache could not serve alone"
    );
    metrics::describe_gauge!("cirrus_log_segments", "Segment files of the log");
    metrics::describe_gauge!(
        "cirrus_log_segment_bytes",
        Unit::Bytes,
        "Size of the log's segment files"
    );
    metrics::describe_gauge!(
        "cirrus_log_live_bytes",
        Unit::Bytes,
        "What of the log's segments is still needed"
    );
    metrics::describe_counter!(
        "cirrus_log_failures_total",
        "I/O errors that failed the node's log"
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
        let mut over = self
            .cache
            .bytes
            .load(Ordering::Relaxed)
            .saturating_sub(self.cache.bytes_max);
        metrics::gauge!("cirrus_log_cache_bytes")
            .set(self.cache.bytes.load(Ordering::Relaxed) as f64);
        if over == 0 {
            return;
        }
        // Evict a little more than needed, so that the next batch does not have to evict entries
        // again.
        over += self.cache.bytes_max / 32;
        let written = self.cache.written.load(Ordering::Acquire);
        let shards = self.shards.read();
        let share = self.cache.bytes_max / shards.len().max(1);
        for shard in shards.values() {
            let mut tail = shard.tail.lock();
            let target = share.max(tail.cached_bytes().saturating_sub(over));
            let freed = tail.evict(written, target);
            self.cache.bytes.fetch_sub(freed, Ordering::Relaxed);
            over = over.saturating_sub(freed);
            if over == 0 {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;
