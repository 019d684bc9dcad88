//! Tracks the last applied index of a replica, for readers that wait until an entry is applied.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Condvar, Mutex};
use tokio::time::Instant;

/// The last applied index. The state machine sets it; readers check it or wait for it.
#[derive(Default)]
pub(crate) struct AppliedIndex {
    /// The last applied index plus one; 0 if nothing has been applied.
    next: AtomicU64,
    waiting: AtomicUsize,
    lock: Mutex<()>,
    advanced: Condvar,
}

impl AppliedIndex {
    /// Returns the last applied index plus one; 0 if nothing has been applied.
    pub(crate) fn next(&self) -> u64 {
        self.next.load(Ordering::Acquire)
    }

    pub(crate) fn set_next(&self, next: u64) {
        self.next.store(next, Ordering::SeqCst);
        // Usually nobody is waiting, so there is no need to take the lock.
        if self.waiting.load(Ordering::SeqCst) > 0 {
            // A reader holds the lock from its check of the index until it sleeps. Passing through
            // the lock keeps the notification from falling in between.
            drop(self.lock.lock());
            self.advanced.notify_all();
        }
    }

    /// Blocks until `index` is applied. Returns false if the deadline passes first.
    pub(crate) fn wait(&self, index: u64, deadline: Instant) -> bool {
        if self.next() > index {
            return true;
        }

        // The reader is counted before it checks the index again, so either it sees the new index,
        // or `set_next` sees the reader.
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let mut guard = self.lock.lock();
        while self.next.load(Ordering::SeqCst) <= index {
            let wait = self.advanced.wait_until(&mut guard, deadline.into_std());
            if wait.timed_out() {
                break;
            }
        }
        drop(guard);
        self.waiting.fetch_sub(1, Ordering::SeqCst);

        self.next() > index
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_waiting_reader_goes_on_as_soon_as_the_entry_is_applied() {
        let applied = AppliedIndex::default();
        let started = Instant::now();
        thread::scope(|scope| {
            let applied = &applied;
            let wait =
                |index| scope.spawn(move || applied.wait(index, started + Duration::from_secs(60)));
            let readers = [3, 3, 5].map(wait);
            for next in 1..=6 {
                thread::sleep(Duration::from_millis(2));
                applied.set_next(next);
            }
            assert!(
                readers
                    .into_iter()
                    .all(|reader| reader.join().is_ok_and(|in_time| in_time))
            );
        });
        assert!(
            started.elapsed() < Duration::from_secs(30),
            "a reader was never notified"
        );
    }

    #[test]
    fn an_entry_that_never_comes_ends_the_wait_at_its_deadline() {
        let applied = AppliedIndex::default();
        applied.set_next(4);
        assert!(applied.wait(3, Instant::now()));
        assert!(!applied.wait(4, Instant::now() + Duration::from_millis(5)));
    }
}
