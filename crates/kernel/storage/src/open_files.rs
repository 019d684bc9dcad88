//! Divides file descriptors among the states, and waits for one if the process has none left.
//!
//! RocksDB takes its limit on open files when it opens a state, and nobody knows then how many
//! states the node will have. So each state gets the least that RocksDB accepts, and a part of what
//! the earlier ones have left of the node's spare descriptors.
//!
//! That limit does not hold for a scan, which opens all of a table's files that were not compacted
//! yet. They pile up in a damaged state, so such a state must borrow descriptors for them.
//!
//! What a state has not opened yet is not lent to clients: RocksDB does not wait for a descriptor,
//! and a replica fails if it gets none.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::threads;
use nix::errno::Errno;
use parking_lot::Mutex;

/// RocksDB accepts no lower limit on its open files.
pub(crate) const ROCKSDB_LIMIT_MIN: u16 = 20;
/// A state needs this many descriptors more than its limit. RocksDB allows ten for what is not a
/// table file, but also keeps its directory open once for each column family.
const BEYOND_LIMIT: usize = 3;
/// A state gets one part in this many of the spare descriptors that are left.
const PARTS: usize = 8;
/// Even the lowest limit has room for this many table files, so a scan need not borrow for them.
const SCANNED_FILES_FREE: usize = 10;
/// All loans together may have half as many descriptors as are spare. A loan is taken at once,
/// before clients have made room for it, so it must be small.
const LENT_PARTS: usize = 2;

/// The number of descriptors that a state reserves even if no spare ones are left.
pub const STATE_FILES_MIN: usize = ROCKSDB_LIMIT_MIN as usize + BEYOND_LIMIT;

const OPEN_RETRY: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(1), Duration::from_millis(100));

/// The descriptors of all states of a node. Clones share them.
#[derive(Clone)]
pub(crate) struct StateFiles {
    /// The number that all states together may have beyond [`STATE_FILES_MIN`] for each.
    spare: usize,
    limit_max: u16,
    taken: Arc<Mutex<Taken>>,
}

#[derive(Default)]
struct Taken {
    /// The number of open states.
    states: usize,
    /// The spare descriptors that these states have.
    spare: usize,
    /// The sum of all loans.
    lent: usize,
}

/// The descriptors of one state, until this is dropped.
pub(crate) struct Allowance {
    /// The state's limit on open files, for RocksDB.
    pub(crate) limit: u16,
    taken: Arc<Mutex<Taken>>,
}

/// The descriptors that one state has borrowed for its scans, until this is dropped.
pub(crate) struct Loan {
    files: StateFiles,
    /// By table, since all scans of a table share its open files.
    borrowed: Mutex<BTreeMap<String, usize>>,
}

impl StateFiles {
    /// Creates `spare` descriptors. No state gets a limit above `limit_max`.
    pub(crate) fn new(spare: usize, limit_max: u16) -> StateFiles {
        StateFiles {
            spare,
            limit_max,
            taken: Arc::default(),
        }
    }

    /// Returns how many descriptors the open states may use.
    pub(crate) fn reserved(&self) -> usize {
        let taken = self.taken.lock();
        taken.states * STATE_FILES_MIN + taken.spare + taken.lent
    }

    /// Returns a loan that has no descriptors yet.
    pub(crate) fn loan(&self) -> Loan {
        Loan {
            files: self.clone(),
            borrowed: Mutex::default(),
        }
    }

    pub(crate) fn reserve(&self) -> Allowance {
        let mut taken = self.taken.lock();
        let part = (self.spare - taken.spare) / PARTS;
        let wanted = self.limit_max.saturating_sub(ROCKSDB_LIMIT_MIN);
        let granted = u16::try_from(part).unwrap_or(u16::MAX).min(wanted);

        taken.states += 1;
        taken.spare += usize::from(granted);
        Allowance {
            limit: ROCKSDB_LIMIT_MIN + granted,
            taken: self.taken.clone(),
        }
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        taken.states -= 1;
        taken.spare -= usize::from(self.limit - ROCKSDB_LIMIT_MIN);
    }
}

impl Loan {
    /// Borrows what is missing for scans that open this many files of a table. Returns false, and
    /// borrows nothing, if that is more than can be lent.
    #[must_use]
    pub(crate) fn try_cover(&self, table: &str, open_files: usize) -> bool {
        let needed = open_files.saturating_sub(SCANNED_FILES_FREE);
        let mut borrowed = self.borrowed.lock();
        let missing = needed.saturating_sub(borrowed.get(table).copied().unwrap_or(0));
        if missing == 0 {
            return true;
        }

        let mut taken = self.files.taken.lock();
        if taken.lent + missing > self.files.spare / LENT_PARTS {
            return false;
        }
        taken.lent += missing;
        borrowed.insert(table.to_owned(), needed);
        true
    }

    /// Gives all borrowed descriptors back.
    pub(crate) fn repay(&self) {
        let mut borrowed = self.borrowed.lock();
        self.files.taken.lock().lent -= borrowed.values().sum::<usize>();
        borrowed.clear();
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.repay();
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
            tracing::warn!(
                %error,
                "storage is blocked until a file can be opened; raise the limit on open files \
                 (ulimit -n)"
            );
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
    fn later_states_get_less_and_all_together_stay_within_the_spare_descriptors() {
        let files = StateFiles::new(2500, 128);
        let allowances: Vec<_> = (0..257).map(|_| files.reserve()).collect();
        assert_eq!(allowances[0].limit, 128);
        assert_eq!(allowances[256].limit, ROCKSDB_LIMIT_MIN);

        let usable = allowances
            .iter()
            .map(|allowance| usize::from(allowance.limit) + BEYOND_LIMIT);
        assert_eq!(files.reserved(), usable.sum::<usize>());
        assert!(files.reserved() <= 2500 + 257 * STATE_FILES_MIN);

        drop(allowances);
        assert_eq!(files.reserved(), 0);
    }

    #[test]
    fn all_loans_share_one_bound_and_count_as_reserved() {
        let files = StateFiles::new(100 * LENT_PARTS, 128);
        let first = files.loan();
        assert!(first.try_cover("data", SCANNED_FILES_FREE + 50));
        assert!(first.try_cover("data", SCANNED_FILES_FREE + 60));
        assert!(first.try_cover("sql", SCANNED_FILES_FREE + 40));
        assert_eq!(files.reserved(), 100);

        let second = files.loan();
        assert!(second.try_cover("data", SCANNED_FILES_FREE));
        assert!(!second.try_cover("data", SCANNED_FILES_FREE + 1));
        assert!(first.try_cover("data", SCANNED_FILES_FREE + 60));

        drop(first);
        assert!(second.try_cover("data", SCANNED_FILES_FREE + 1));
        assert_eq!(files.reserved(), 1);
    }
}
