//! Reads from the disk for those who must not wait for it, with many reads in flight.
//!
//! A prefetch only fills the block cache, and returns no data. So nothing that was prefetched can
//! be out of date, and it takes no memory of its own. But the next read may miss again.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cirrus_limiter::FairSemaphore;
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use super::{InMemory, ShardState};
use crate::StorageError;

/// Maximum number of reads in flight on a node's pool.
const NODE_READS_MAX: usize = 64;
/// Maximum number of reads in flight for one prefetch.
const PREFETCH_READS_MAX: usize = NODE_READS_MAX / 2;
/// A prefetch begins no further read once it has loaded this much. More might evict its first
/// blocks.
pub const PREFETCH_BYTES_TARGET: usize = 16 << 20;
/// The prefetch of a range ends once its keys and values have reached this size.
const RANGE_BYTES_TARGET: usize = 1 << 20;

/// A request that has missed this often waits for the disk instead, so that it does not starve.
const REQUEST_PREFETCHES_MAX: usize = 16;

/// A quicker read costs less than handing it to another thread, and repeating its reader's work.
const SLOW_READ_US: u64 = 150;
/// No read counts for more than this, so that one preempted thread does not make the disk slow.
const SAMPLE_MAX: Duration = Duration::from_millis(1);
/// Each read makes up one part in this many of the mean.
const MEAN_PARTS: u64 = 16;
/// A node that has missed nothing for this long no longer prepares for misses.
const WARM_AFTER_MS: u64 = 10_000;
/// No read adds more than this to a [`DiskWaitTimer`]. A longer one shows a sick disk, for which
/// its reader is not to blame.
const COUNTED_WAIT_MAX: Duration = Duration::from_millis(20);

thread_local! {
    /// How long this thread has waited for a slow disk since it began, in microseconds.
    static WAITED_US: Cell<u64> = const { Cell::new(0) };
}

/// Measures how long this thread waits for a slow disk, in [`ShardState::time_disk_read`]. Each
/// read counts for at most 20 ms. Scans do not count, and neither does the kernel's page cache.
pub struct DiskWaitTimer {
    start_us: u64,
}

impl DiskWaitTimer {
    /// Begins to measure.
    #[inline]
    pub fn start() -> DiskWaitTimer {
        DiskWaitTimer {
            start_us: WAITED_US.get(),
        }
    }

    /// Returns the time waited so far. Call this on the thread that has started the timer.
    #[inline]
    pub fn waited(&self) -> Duration {
        Duration::from_micros(WAITED_US.get() - self.start_us)
    }
}

/// What a reader has not found in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Miss {
    /// A key's value, or the fact that it has none.
    Key {
        /// The key's table.
        table: Table,
        /// The key.
        key: Bytes,
    },
    /// The pairs with which a scan begins.
    Range {
        /// The scanned table.
        table: Table,
        /// The scan's direction.
        direction: Direction,
        /// The range's lowest key.
        start: Bytes,
        /// The first key above the range, if it has an end.
        end: Option<Bytes>,
        /// How many pairs to read. Fewer are read if they exceed 1 MiB.
        pairs: usize,
    },
}

impl Miss {
    /// Returns the miss of a single key.
    pub fn key(table: Table, key: &[u8]) -> Miss {
        let key = Bytes::copy_from_slice(key);
        Miss::Key { table, key }
    }
}

/// Limits the prefetches of one request, whose run is repeated after each of them. A key may lead
/// to further ones, and a small cache may lose what was prefetched.
#[derive(Default)]
pub struct PrefetchBudget {
    prefetches: usize,
    /// The first miss of the last run.
    last_miss: Option<Miss>,
    /// Whether a prefetch has not helped: the cache has not kept the data, or the read has failed.
    was_futile: bool,
}

impl PrefetchBudget {
    /// Whether the next run must wait for the disk. That is so after 16 prefetches, or after a
    /// prefetch that has not helped.
    pub fn is_exhausted(&self) -> bool {
        self.was_futile || self.prefetches >= REQUEST_PREFETCHES_MAX
    }

    /// Counts a prefetch for a run whose first miss was `miss`. Returns `false` if the run before
    /// had the same miss, so that another prefetch would not help either.
    #[must_use]
    pub fn try_spend(&mut self, miss: &Miss) -> bool {
        if self.last_miss.as_ref() == Some(miss) {
            self.was_futile = true;
            return false;
        }
        self.last_miss = Some(miss.clone());
        self.prefetches += 1;
        true
    }

    /// Returns how many prefetches have been counted.
    pub fn prefetches(&self) -> usize {
        self.prefetches
    }
}

/// What a prefetch has done on its first thread.
struct QuickLoad {
    loaded_bytes: usize,
    /// The misses that are left.
    slow: Vec<Miss>,
}

/// Limits and times the reads of all states of a node.
pub(crate) struct DiskPool {
    permits: FairSemaphore,
    /// The moving mean of the time for a key that is not in the block cache.
    mean_read_us: AtomicU64,
    created: Instant,
    /// The pool's age at the last such read.
    last_read_ms: AtomicU64,
}

impl DiskPool {
    pub(crate) fn new() -> DiskPool {
        DiskPool {
            permits: FairSemaphore::new(NODE_READS_MAX),
            mean_read_us: AtomicU64::new(0),
            created: Instant::now(),
            last_read_ms: AtomicU64::new(0),
        }
    }

    /// Adds a read to the mean, and to this thread's waits. Of two reads that end at the same
    /// moment, the mean may leave one out.
    fn record(&self, took: Duration) {
        let sample_us = took.min(SAMPLE_MAX).as_micros() as u64;
        let old_us = self.mean_read_us.load(Ordering::Relaxed);
        let new_us = (old_us * (MEAN_PARTS - 1) + sample_us) / MEAN_PARTS;
        self.mean_read_us.store(new_us, Ordering::Relaxed);
        self.last_read_ms.store(self.age_ms(), Ordering::Relaxed);

        // On a quick disk, a long read only means that the thread was preempted.
        if new_us >= SLOW_READ_US {
            let waited_us = took.min(COUNTED_WAIT_MAX).as_micros() as u64;
            WAITED_US.set(WAITED_US.get() + waited_us);
        }
    }

    fn age_ms(&self) -> u64 {
        self.created.elapsed().as_millis() as u64
    }

    fn is_slow(&self) -> bool {
        self.mean_read_us.load(Ordering::Relaxed) >= SLOW_READ_US
            && self.age_ms() < self.last_read_ms.load(Ordering::Relaxed) + WARM_AFTER_MS
    }
}

impl ShardState {
    /// Whether this node's recent misses have waited for a device. False as long as the kernel's
    /// page cache serves them, and if there has been none for ten seconds.
    pub fn is_disk_slow(&self) -> bool {
        self.resources.disk_pool.is_slow()
    }

    /// Like [`Self::get`], for a key that [`Self::get_in_memory`] has missed. Its time counts
    /// towards [`Self::is_disk_slow`].
    ///
    /// # Errors
    /// Like [`Self::get`].
    pub fn get_from_disk(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.time_disk_read(|| self.get(table, key))
    }

    /// Runs `read`, which gets one key that is not in memory, from this state or from one of its
    /// snapshots. Its time counts towards [`Self::is_disk_slow`], and for a [`DiskWaitTimer`].
    pub fn time_disk_read<R>(&self, read: impl FnOnce() -> R) -> R {
        let started = Instant::now();
        let result = read();
        let took = started.elapsed() + self.disk().simulated_read_time();
        self.resources.disk_pool.record(took);
        result
    }

    /// Runs a read that may wait for the disk, but needs little processor time, on the node's pool.
    /// The pool runs 64 at once, and about half of these for one `user`. Dropping the future
    /// cancels a read that has not begun.
    ///
    /// # Errors
    /// INTERNAL if `read` panics.
    pub async fn read_on_pool<R: Send + 'static>(
        self: &Arc<Self>,
        user: &[u8],
        read: impl FnOnce(&ShardState) -> R + Send + 'static,
    ) -> Result<R, Failure> {
        let simulated_time = self.disk().simulated_read_time();
        self.run_on_pool(user, simulated_time, read).await
    }

    async fn run_on_pool<R: Send + 'static>(
        self: &Arc<Self>,
        user: &[u8],
        simulated_time: Duration,
        read: impl FnOnce(&ShardState) -> R + Send + 'static,
    ) -> Result<R, Failure> {
        let permit = self.resources.disk_pool.permits.acquire(user).await?;
        if !simulated_time.is_zero() {
            tokio::time::sleep(simulated_time).await;
        }

        let state = self.clone();
        let task = threads::spawn_blocking(move || {
            // The thread holds the permit, since it goes on if this future is dropped.
            let _permit = permit;
            read(&state)
        });
        task.await
            .map_err(|error| Failure::internal(format!("a read from the disk has failed: {error}")))
    }

    /// Brings what was missed into the block cache, through the node's pool. Begins with the first
    /// miss, and leaves out the rest after 16 MiB of values from memory or a quick disk, or as much
    /// from a slow one. Dropping the future cancels the reads that have not begun.
    ///
    /// Returns the size of the values, in bytes.
    ///
    /// # Errors
    /// INTERNAL if a read fails. A damaged block marks the state, as with any other read.
    pub async fn prefetch(
        self: &Arc<Self>,
        user: &[u8],
        misses: Vec<Miss>,
    ) -> Result<usize, Failure> {
        let mut left = misses;
        let mut loaded_bytes = 0;
        if left.len() > 1 {
            let loading = self.run_on_pool(user, Duration::ZERO, |state| state.load_quick(left));
            let quick = loading.await??;
            left = quick.slow;
            loaded_bytes = quick.loaded_bytes;
        }

        let mut left = left.into_iter();
        let bytes_target = loaded_bytes + PREFETCH_BYTES_TARGET;
        let mut in_flight = FuturesUnordered::new();
        loop {
            while in_flight.len() < PREFETCH_READS_MAX
                && loaded_bytes < bytes_target
                && let Some(miss) = left.next()
            {
                in_flight.push(self.read_on_pool(user, move |state| state.load(&miss)));
            }
            let Some(loaded) = in_flight.next().await else {
                return Ok(loaded_bytes);
            };
            loaded_bytes += loaded??;
        }
    }

    /// Loads the misses that are not worth a thread of their own, and returns the others.
    fn load_quick(&self, misses: Vec<Miss>) -> Result<QuickLoad, StorageError> {
        let mut slow = Vec::new();
        let mut loaded_bytes = 0;
        for miss in misses {
            if loaded_bytes >= PREFETCH_BYTES_TARGET {
                break;
            }
            if !self.is_disk_slow() {
                loaded_bytes += self.load(&miss)?;
            } else if let Miss::Key { table, key } = &miss
                && let InMemory::Found(value) = self.get_in_memory(*table, key)?
            {
                loaded_bytes += value.map_or(0, |value| value.len());
            } else {
                slow.push(miss);
            }
        }
        Ok(QuickLoad { loaded_bytes, slow })
    }

    /// Reads what was missed, on this thread. Returns its size in bytes.
    fn load(&self, miss: &Miss) -> Result<usize, StorageError> {
        match miss {
            Miss::Key { table, key } => {
                // If another read has brought the key, timing it would make the disk seem quick.
                let value = match self.get_in_memory(*table, key)? {
                    InMemory::Found(value) => value,
                    InMemory::Unknown => self.get_from_disk(*table, key)?,
                };
                Ok(value.map_or(0, |value| value.len()))
            }
            Miss::Range {
                table,
                direction,
                start,
                end,
                pairs,
            } => {
                let mut read_pairs = 0;
                let mut read_bytes = 0;
                let mut count = |key: &[u8], value: &[u8]| {
                    read_pairs += 1;
                    read_bytes += key.len() + value.len();
                    if read_pairs >= *pairs || read_bytes >= RANGE_BYTES_TARGET {
                        return ControlFlow::Break(());
                    }
                    ControlFlow::Continue(())
                };
                self.scan(*direction, *table, start, end.as_deref(), &mut count)?;
                Ok(read_bytes)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many prefetches a request gets whose runs miss these keys.
    fn granted_prefetches(key_of_run: impl Fn(u8) -> u8) -> usize {
        let mut budget = PrefetchBudget::default();
        let mut granted = 0;
        let mut run = 0;
        while !budget.is_exhausted() {
            let miss = Miss::key(Table::Data, &[key_of_run(run)]);
            if budget.try_spend(&miss) {
                granted += 1;
            }
            run += 1;
        }
        granted
    }

    #[test]
    fn prefetches_end_if_they_do_not_help_or_are_many() {
        assert_eq!(granted_prefetches(|_| 0), 1);
        assert_eq!(granted_prefetches(|run| run % 2), REQUEST_PREFETCHES_MAX);
    }

    #[test]
    fn neither_one_long_read_nor_a_hung_disk_counts_as_a_long_wait() {
        let pool = DiskPool::new();
        let timer = DiskWaitTimer::start();
        pool.record(Duration::from_millis(5));
        assert_eq!(timer.waited(), Duration::ZERO);

        while !pool.is_slow() {
            pool.record(Duration::from_millis(5));
        }
        let timer = DiskWaitTimer::start();
        pool.record(Duration::from_millis(5));
        pool.record(Duration::from_secs(60));
        assert_eq!(timer.waited(), Duration::from_millis(5) + COUNTED_WAIT_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_is_slow_after_several_long_reads_until_reads_are_short_or_cease() {
        let long = Duration::from_secs(60);
        let pool = DiskPool::new();
        for _ in 0..3 {
            assert!(!pool.is_slow());
            pool.record(long);
        }
        assert!(pool.is_slow());

        tokio::time::advance(Duration::from_millis(WARM_AFTER_MS)).await;
        assert!(!pool.is_slow());
        pool.record(long);
        assert!(pool.is_slow());

        for _ in 0..MEAN_PARTS {
            pool.record(Duration::from_micros(20));
        }
        assert!(!pool.is_slow());
    }
}
