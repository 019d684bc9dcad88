//! How long the log's last fsyncs took.

use std::collections::VecDeque;
use std::time::Duration;

/// How many fsyncs are remembered. The median of five ignores two outliers, and follows a lasting
/// change after three fsyncs, which matters if each takes seconds.
const REMEMBERED: usize = 5;

/// The durations of the last fsyncs, the oldest first.
#[derive(Default)]
pub(super) struct SyncTimes(VecDeque<Duration>);

impl SyncTimes {
    pub(super) fn record(&mut self, duration: Duration) {
        if self.0.len() == REMEMBERED {
            self.0.pop_front();
        }
        self.0.push_back(duration);
    }

    /// Returns the median; zero before the first fsync.
    pub(super) fn median(&self) -> Duration {
        let mut sorted: Vec<Duration> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_ignores_outliers_and_follows_a_lasting_change() {
        let quick = Duration::from_millis(2);
        let slow = Duration::from_secs(1);
        let mut times = SyncTimes::default();
        assert_eq!(times.median(), Duration::ZERO);

        for duration in [quick, quick, quick, quick, slow, slow] {
            times.record(duration);
            assert_eq!(times.median(), quick);
        }

        times.record(slow);
        assert_eq!(times.median(), slow);
    }
}
