//! The histogram behind the fields `latency_counts` of `Cluster.GetMetrics`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The last one begins at 2^26 microseconds, which is above the longest deadline.
const BUCKETS: usize = 27;

/// Counts durations without a lock. Bucket n begins at 2^n microseconds.
#[derive(Default)]
pub struct LatencyCounts([AtomicU64; BUCKETS]);

impl LatencyCounts {
    /// Creates an empty histogram.
    pub const fn new() -> Self {
        LatencyCounts([const { AtomicU64::new(0) }; BUCKETS])
    }

    /// Counts a duration.
    #[inline]
    pub fn record(&self, took: Duration) {
        // Setting the lowest bit puts 0 into the first bucket.
        let power_of_two = (took.as_micros() | 1).ilog2() as usize;
        self.0[power_of_two.min(BUCKETS - 1)].fetch_add(1, Relaxed);
    }

    /// Returns the counts without the empty buckets at the end, and begins anew.
    pub fn take(&self) -> Vec<u64> {
        let counts = self.0.each_ref().map(|count| count.swap(0, Relaxed));
        let used = counts
            .iter()
            .rposition(|count| *count > 0)
            .map_or(0, |last| last + 1);
        counts[..used].to_vec()
    }
}
