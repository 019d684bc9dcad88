//! Lets a read outside the executor find out what it needs from the disk, without waiting for it.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{Scheduling, View, ViewError, Visit};
use cirrus_platform::threads::CpuTimer;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_storage::Miss;

use crate::state_view::SnapshotView;

/// Maximum number of misses that one run notes.
const MISSES_MAX: usize = 512;
/// A run that has used more processor time waits for the disk, instead of being repeated.
const REPEATED_CPU_MAX: Duration = Duration::from_millis(1);

/// The keys that one run of a read has not found in memory. As the scheduling of the read's
/// transaction, it discards the run at the first of them.
#[derive(Default)]
pub struct MissedKeys(RefCell<Vec<Miss>>);

impl MissedKeys {
    /// Whether the run has found all its keys.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Removes the misses, and returns up to 512 of them, in the order of the reads.
    pub fn take(&self) -> Vec<Miss> {
        self.0.take()
    }

    /// Notes a miss, and returns the error of its read.
    #[cold]
    pub(crate) fn add(&self, table: Table, key: &[u8]) -> ViewError {
        let mut misses = self.0.borrow_mut();
        let miss = Miss::key(table, key);
        // A reader that goes on after a miss begins with the same key.
        if misses.len() < MISSES_MAX && misses.last() != Some(&miss) {
            misses.push(miss);
        }
        ViewError("not in memory".to_owned())
    }
}

impl Scheduling for MissedKeys {
    fn needs_prefetch(&self) -> bool {
        !self.is_empty()
    }
}

/// A snapshot, for a reader that holds something scarce. While the run is cheap to repeat, the read
/// of a key's value fails instead of waiting for a slow disk. Scans and pages always wait.
pub struct ImpatientView<'a> {
    snapshot: &'a SnapshotView<'a>,
    timer: CpuTimer,
    missed: MissedKeys,
}

impl<'a> ImpatientView<'a> {
    /// Wraps a snapshot, for a run that begins now, on this thread.
    pub fn new(snapshot: &'a SnapshotView<'a>) -> Self {
        ImpatientView {
            snapshot,
            timer: CpuTimer::start(),
            missed: MissedKeys::default(),
        }
    }

    /// Returns the keys whose reads have failed. If there are any, the run must be dropped.
    pub fn missed(&self) -> &MissedKeys {
        &self.missed
    }
}

impl View for ImpatientView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.snapshot.get_checked(table, key, || {
            let gives_up = table == Table::Data
                && self.snapshot.is_disk_slow()
                && self.timer.used() <= REPEATED_CPU_MAX;
            if gives_up {
                return Err(self.missed.add(table, key));
            }
            Ok(())
        })
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.snapshot.scan_in(direction, table, start, end, visit)
    }
}
