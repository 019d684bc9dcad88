//! A typical duration, which a single stall does not change.

use std::time::Duration;

/// The median of the last `N` durations.
#[derive(Clone, Debug)]
pub struct RecentMedian<const N: usize> {
    /// A ring, in which each new sample replaces the oldest.
    samples: [Duration; N],
    /// How many samples have ever been recorded.
    recorded: usize,
    median: Duration,
}

impl<const N: usize> Default for RecentMedian<N> {
    fn default() -> Self {
        RecentMedian {
            samples: [Duration::ZERO; N],
            recorded: 0,
            median: Duration::ZERO,
        }
    }
}

impl<const N: usize> RecentMedian<N> {
    /// Adds a duration, and forgets the oldest one if there are `N` already.
    pub fn record(&mut self, sample: Duration) {
        self.samples[self.recorded % N] = sample;
        self.recorded += 1;

        let mut sorted = self.samples;
        sorted.sort_unstable();
        self.median = sorted[N / 2];
    }

    /// Returns the median. Durations that have not been recorded yet count as zero, so that a
    /// stall at the very beginning does not change it either.
    #[inline]
    pub fn get(&self) -> Duration {
        self.median
    }

    /// Returns the median of only those durations that have been recorded; zero before the first.
    /// It suits a caller for whom an early estimate is better than none.
    pub fn early_estimate(&self) -> Duration {
        let mut samples = self.samples;
        let known = &mut samples[..self.recorded.min(N)];
        known.sort_unstable();
        known.get(known.len() / 2).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: Duration = Duration::from_millis(2);
    const SLOW: Duration = Duration::from_secs(1);

    #[test]
    fn the_median_ignores_outliers_and_follows_a_lasting_change() {
        let mut median = RecentMedian::<5>::default();
        for duration in [QUICK, QUICK, QUICK, QUICK, SLOW, SLOW] {
            median.record(duration);
            assert_eq!(median.early_estimate(), QUICK);
        }
        assert_eq!(median.get(), QUICK);

        median.record(SLOW);
        assert_eq!(median.get(), SLOW);
        assert_eq!(median.early_estimate(), SLOW);
    }

    #[test]
    fn only_the_early_estimate_follows_the_first_duration() {
        let mut median = RecentMedian::<5>::default();
        assert_eq!(median.early_estimate(), Duration::ZERO);

        median.record(SLOW);
        assert_eq!(median.get(), Duration::ZERO);
        assert_eq!(median.early_estimate(), SLOW);
    }
}
