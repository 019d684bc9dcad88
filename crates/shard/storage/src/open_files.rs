//! Divides file descriptors among the states, and waits for one if the process has none left.
//!
//! RocksDB takes its limit on open files when it opens a state, and nobody knows then how many
//! states the node will have. So each state gets a part of what the earlier ones have left.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::threads;
use nix::errno::Errno;

/// RocksDB accepts no lower limit on its open files.
pub(crate) const ROCKSDB_LIMIT_MIN: u16 = 20;
/// A state needs this many descriptors more than its limit. RocksDB allows ten for what is not a
/// table file, but also keeps its directory open once for each column family.
const BEYOND_LIMIT: usize = 3;
/// A state gets one part in this many of the descriptors that are left.
const PARTS: usize = 16;

/// The number of descriptors that a state reserves even if none are left.
pub const STATE_FILES_MIN: usize = ROCKSDB_LIMIT_MIN as usize + BEYOND_LIMIT;

const OPEN_RETRY: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(1), Duration::from_millis(100));

/// The descriptors of all states of a node. Clones share them.
#[derive(Clone)]
pub(crate) struct StateFiles {
    total: usize,
    limit_max: u16,
    reserved: Arc<AtomicUsize>,
}

/// The descriptors of one state, until this is dropped.
pub(crate) struct Allowance {
    /// The state's limit on open files, for RocksDB.
    pub(crate) limit: u16,
    reserved: Arc<AtomicUsize>,
}

impl StateFiles {
    /// Creates `total` descriptors. No state gets a limit above `limit_max`.
    pub(crate) fn new(total: usize, limit_max: u16) -> StateFiles {
        StateFiles {
            total,
            limit_max,
            reserved: Arc::default(),
        }
    }

    /// Returns how many descriptors the open states may use. With many states, this exceeds the
    /// total.
    pub(crate) fn reserved(&self) -> usize {
        self.reserved.load(Ordering::Relaxed)
    }

    pub(crate) fn reserve(&self) -> Allowance {
        let part = self.total.saturating_sub(self.reserved()) / PARTS;
        let limit = u16::try_from(part)
            .unwrap_or(u16::MAX)
            .min(self.limit_max)
            .max(ROCKSDB_LIMIT_MIN);

        let allowance = Allowance {
            limit,
            reserved: self.reserved.clone(),
        };
        self.reserved
            .fetch_add(allowance.descriptors(), Ordering::Relaxed);
        allowance
    }
}

impl Allowance {
    fn descriptors(&self) -> usize {
        usize::from(self.limit) + BEYOND_LIMIT
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        self.reserved
            .fetch_sub(self.descriptors(), Ordering::Relaxed);
    }
}

/// Repeats an operation for as long as it fails because the process or the system has no descriptor
/// left. That is safe, since such an operation has done nothing. Never call this on a thread of the
/// runtime, which must go on to close connections.
pub(crate) fn wait_for_descriptor<T>(
    mut operation: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut retries = OPEN_RETRY.start();
    loop {
        let error = match operation() {
            Err(error) if is_out_of_descriptors(&error) => error,
            outcome => return outcome,
        };
        if retries.attempt() == 1 {
            tracing::warn!(%error, "storage waits until a file can be opened");
        }
        threads::sleep(retries.next_pause());
    }
}

fn is_out_of_descriptors(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EMFILE | Errno::ENFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_states_get_less_but_always_enough() {
        let files = StateFiles::new(4000, 128);
        let allowances: Vec<_> = (0..100).map(|_| files.reserve()).collect();
        assert_eq!(allowances[0].limit, 128);
        assert_eq!(allowances[99].limit, ROCKSDB_LIMIT_MIN);
        assert!(files.reserved() < 4000 + 100 * STATE_FILES_MIN);

        drop(allowances);
        assert_eq!(files.reserved(), 0);
    }
}
