//! Decides which values have expired.

use std::cell::Cell;

use crate::state::encoding::is_expired;

/// Decides whether values have expired, as of the time of a command or a read. Remembers the latest
/// expiry that has passed.
///
/// If the shard's stored clock has not reached that expiry, the answer must wait until it has.
/// Otherwise a later leader with a slower clock could return a value that an earlier answer treated
/// as expired.
#[derive(Clone, Debug)]
pub struct ExpiryCheck {
    now_ms: u64,
    latest_ms: Cell<u64>,
}

impl ExpiryCheck {
    /// Creates a check for this time, in Unix milliseconds.
    pub fn at(now_ms: u64) -> Self {
        ExpiryCheck {
            now_ms,
            latest_ms: Cell::new(0),
        }
    }

    /// Returns the latest expiry that has passed, among those that were checked; 0 if none has.
    pub fn latest_ms(&self) -> u64 {
        self.latest_ms.get()
    }

    /// Whether a value with this expiry (0: never) has expired.
    pub(crate) fn has_passed(&self, expires_at_ms: u64) -> bool {
        let has_passed = is_expired(expires_at_ms, self.now_ms);
        if has_passed {
            self.latest_ms.set(self.latest_ms.get().max(expires_at_ms));
        }
        has_passed
    }
}
