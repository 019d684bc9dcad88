//! The time that request ids state.
//!
//! A shard refuses a new request if the time in its id is too far from the shard's clock. This
//! machine's clock may be wrong, so the client remembers how far the shard's clock was ahead of it,
//! and adds this difference from then on.

use std::sync::atomic::{AtomicI64, Ordering};

use cirrus_platform::SystemClock;

/// The cluster's time, as far as this client knows. Initially, this is the time on the system's
/// clock.
pub(crate) struct ClusterTime {
    system: SystemClock,
    /// How far the cluster's clock is ahead of the system's clock, in milliseconds.
    ahead_ms: AtomicI64,
}

impl ClusterTime {
    pub(crate) fn new(system: SystemClock) -> Self {
        ClusterTime {
            system,
            ahead_ms: AtomicI64::new(0),
        }
    }

    /// Returns the current time in Unix milliseconds. It is at least 1, since 0 in a request id
    /// means that the time is not stated.
    pub(crate) fn now_ms(&self) -> u64 {
        self.system
            .now_ms()
            .saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed))
            .max(1)
    }

    /// Sets the current time.
    pub(crate) fn set(&self, unix_ms: u64) {
        // The difference wraps to a negative number if the cluster's clock is behind.
        let ahead_ms = unix_ms.wrapping_sub(self.system.now_ms()).cast_signed();
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_continues_from_where_it_was_set() {
        let time = ClusterTime::new(SystemClock::default());
        let real_ms = time.now_ms();
        for set_ms in [real_ms + 86_400_000, real_ms - 86_400_000, 1_000] {
            time.set(set_ms);
            let now_ms = time.now_ms();
            assert!(
                (set_ms..set_ms + 60_000).contains(&now_ms),
                "{now_ms} after {set_ms}"
            );
        }
    }

    #[test]
    fn the_time_is_always_stated() {
        let time = ClusterTime::new(SystemClock::default());
        time.ahead_ms.store(i64::MIN, Ordering::Relaxed);
        assert_eq!(time.now_ms(), 1);
    }
}
