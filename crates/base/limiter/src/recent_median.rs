//! A typical duration, which a single stall does not change.

use std::time::Duration;

/// The median of the last `N` durations. Those that have not been recorded yet count as zero.
#[derive(Clone, Debug)]
pub(crate) struct RecentMedian<const N: usize> {
    samples: [Duration; N],
    /// The position of the oldest sample, which the next one replaces.
    oldest: usize,
    median: Duration,
}

impl<const N: usize> Default for RecentMedian<N> {
    fn default() -> Self {
        RecentMedian {
            samples: [Duration::ZERO; N],
            oldest: 0,
            median: Duration::ZERO,
        }
    }
}

impl<const N: usize> RecentMedian<N> {
    pub(crate) fn record(&mut self, sample: Duration) {
        self.samples[self.oldest] = sample;
        self.oldest = (self.oldest + 1) % N;

        let mut sorted = self.samples;
        sorted.sort_unstable();
        self.median = sorted[N / 2];
    }

    #[inline]
    pub(crate) fn get(&self) -> Duration {
        self.median
    }
}
