//! How long the log's fsyncs take: typically, and at most while somebody watches.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_limiter::RecentMedian;
use parking_lot::Mutex;

/// How many fsyncs are remembered. The median of five ignores two outliers, and follows a lasting
/// change after three fsyncs, which matters if each takes seconds.
const SYNC_SAMPLES: usize = 5;

/// Observes the log's fsyncs until it is dropped.
pub struct SyncWatch {
    longest: Arc<Mutex<Duration>>,
}

impl SyncWatch {
    /// Returns the longest fsync that has ended since the watch began; zero if none has.
    pub fn longest(&self) -> Duration {
        *self.longest.lock()
    }
}

#[derive(Default)]
pub(super) struct SyncTimes {
    recent: RecentMedian<SYNC_SAMPLES>,
    watches: Vec<Weak<Mutex<Duration>>>,
}

impl SyncTimes {
    pub(super) fn record(&mut self, sync_time: Duration) {
        self.recent.record(sync_time);
        if !self.watches.is_empty() {
            self.update_watches(sync_time);
        }
    }

    pub(super) fn typical(&self) -> Duration {
        // The elections after a start need the latency when there has been only one fsync.
        self.recent.early_estimate()
    }

    pub(super) fn watch(&mut self) -> SyncWatch {
        self.forget_dropped_watches();
        let longest = Arc::new(Mutex::new(Duration::ZERO));
        self.watches.push(Arc::downgrade(&longest));
        SyncWatch { longest }
    }

    #[cold]
    fn update_watches(&mut self, sync_time: Duration) {
        self.forget_dropped_watches();
        for watch in self.watches.iter().filter_map(Weak::upgrade) {
            let mut longest = watch.lock();
            *longest = sync_time.max(*longest);
        }
    }

    fn forget_dropped_watches(&mut self) {
        self.watches.retain(|watch| watch.strong_count() > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: Duration = Duration::from_millis(1);
    const STALL: Duration = Duration::from_millis(1500);

    #[test]
    fn each_watch_sees_the_longest_fsync_of_its_own_window() {
        let mut times = SyncTimes::default();
        let early = times.watch();
        times.record(STALL);
        let late = times.watch();
        times.record(QUICK);
        assert_eq!(early.longest(), STALL);
        assert_eq!(late.longest(), QUICK);

        drop(early);
        drop(late);
        times.record(QUICK);
        assert!(times.watches.is_empty());
    }
}
