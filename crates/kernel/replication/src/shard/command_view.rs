//! The applied state as one run of a command reads it. This decides what happens if a read needs
//! the disk:
//!
//! ```text
//!                              on a shared thread              on the shard's own thread
//! a prefetch is worth it       the run ends, and the command waits while the pool reads
//! otherwise                    the command moves               the thread reads, and waits
//! ```
//!
//! A command gets a limited number of prefetches, so it ends even if the cache keeps nothing.

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{View, ViewError, Visit};
use cirrus_platform::threads::CpuTimer;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_storage::{Coverage, InMemory, Miss, ScanBudget, ShardState};

use crate::shard::evaluator::ThreadKind;
use crate::state_view::{StateView, open_if_sealed, scan_opened, view_error};

/// A scan that passes more pairs and deleted keys counts as a miss. Its prefetch notes the runs of
/// deleted keys, so that later scans skip them.
const SCAN_STEPS_MAX: usize = 16_384;
/// Nobody knows how far a scan will go. Its prefetch reads this many pairs, and
/// [`READ_AHEAD_FACTOR`] for each that the scan has visited.
const READ_AHEAD_PAIRS_MIN: usize = 16;
const READ_AHEAD_FACTOR: usize = 4;

/// Why a read has ended its run.
pub(super) enum Obstacle {
    /// It may wait for the disk, which a shared thread must not.
    SharedThread,
    Miss(Miss),
}

/// The view of one run.
pub(super) struct CommandView<'a> {
    state: &'a ShardState,
    thread: ThreadKind,
    /// The run may end for a prefetch until it has used this much processor time.
    discardable_time: Cell<Option<Duration>>,
    /// Only set if the run has begun with such a time.
    timer: Option<CpuTimer>,
    obstacle: OnceCell<Obstacle>,
    /// How long a simulated disk has made the thread wait.
    simulated_wait: &'a Cell<Duration>,
}

impl<'a> CommandView<'a> {
    #[inline]
    pub(super) fn new(
        state: &'a ShardState,
        thread: ThreadKind,
        discardable_time: Option<Duration>,
        simulated_wait: &'a Cell<Duration>,
    ) -> Self {
        CommandView {
            state,
            thread,
            discardable_time: Cell::new(discardable_time),
            timer: discardable_time.map(|_| CpuTimer::start()),
            obstacle: OnceCell::new(),
            simulated_wait,
        }
    }

    /// Returns the first obstacle that a read has met.
    #[inline]
    pub(super) fn obstacle(&self) -> Option<&Obstacle> {
        self.obstacle.get()
    }

    /// Returns the processor time of a run that may end for a prefetch.
    pub(super) fn run_time(&self) -> Duration {
        self.timer.as_ref().map_or(Duration::ZERO, CpuTimer::used)
    }

    /// Returns how long the batch has waited for a simulated disk; zero on a real one.
    pub(super) fn simulated_wait(&self) -> Duration {
        self.simulated_wait.get()
    }

    pub(super) fn forbid_prefetches(&self) {
        self.discardable_time.set(None);
    }

    /// See [`cirrus_kv::Scheduling::expect_value`].
    pub(super) fn expect_value(&self, key: &[u8]) -> Result<(), ViewError> {
        if self.would_prefetch(Table::Data, key)? {
            return Err(self.stop(Obstacle::Miss(Miss::key(Table::Data, key))));
        }
        Ok(())
    }

    /// See [`cirrus_kv::Scheduling::read_ahead`].
    pub(super) fn read_ahead(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<(), ViewError> {
        if !self.would_prefetch(table, start)? {
            return Ok(());
        }
        Err(self.stop(Obstacle::Miss(Miss::Range {
            table,
            direction: Direction::Ascending,
            start: Bytes::copy_from_slice(start),
            end: Some(Bytes::copy_from_slice(end)),
            pairs: usize::MAX,
        })))
    }

    fn would_prefetch(&self, table: Table, key: &[u8]) -> Result<bool, ViewError> {
        if !self.may_prefetch() {
            return Ok(false);
        }
        let found = self.state.get_in_memory(table, key).map_err(view_error)?;
        Ok(found == InMemory::Unknown)
    }

    pub(super) fn may_prefetch(&self) -> bool {
        // A run that is over must not wait for the disk while it unwinds.
        let is_over = self.obstacle().is_some();
        let limit = self.discardable_time.get();
        is_over || limit.is_some_and(|limit| self.run_time() < limit)
    }

    /// Ends the run, and returns the error that unwinds it.
    fn stop(&self, obstacle: Obstacle) -> ViewError {
        self.obstacle.get_or_init(|| obstacle);
        ViewError("not in memory".to_owned())
    }

    #[cold]
    fn get_missed(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if self.may_prefetch() {
            return Err(self.stop(Obstacle::Miss(Miss::key(table, key))));
        }
        self.require_own_thread()?;

        let read_time = self.state.disk().simulated_read_time();
        self.simulated_wait
            .set(self.simulated_wait.get() + read_time);
        self.state.get_from_disk(table, key).map_err(view_error)
    }

    /// A runtime thread must not wait for the disk, which may hang.
    fn require_own_thread(&self) -> Result<(), ViewError> {
        match self.thread {
            ThreadKind::Shared => Err(self.stop(Obstacle::SharedThread)),
            ThreadKind::Own => Ok(()),
        }
    }

    /// Scans what is in memory, and ends the run if that is not enough. Entries may be applied
    /// meanwhile, but the overlay has all their effects, and so hides which of them the scan saw.
    fn scan_in_memory(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        let budget = ScanBudget::new(SCAN_STEPS_MAX, usize::MAX);
        let mut visited = 0;
        let mut coverage = Coverage::Complete;
        scan_opened(self.state.cipher(), table, visit, |visit| {
            let mut count = |key: &[u8], value: &[u8]| {
                visited += 1;
                visit(key, value)
            };
            coverage = self
                .state
                .scan_briefly(direction, table, start, end, &budget, &mut count)?;
            Ok(())
        })?;

        if coverage == Coverage::Complete {
            return Ok(());
        }
        Err(self.stop(Obstacle::Miss(Miss::Range {
            table,
            direction,
            start: Bytes::copy_from_slice(start),
            end: end.map(Bytes::copy_from_slice),
            pairs: READ_AHEAD_PAIRS_MIN + READ_AHEAD_FACTOR * visited,
        })))
    }
}

impl View for CommandView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        let stored = match self.state.get_in_memory(table, key).map_err(view_error)? {
            InMemory::Found(stored) => stored,
            InMemory::Unknown => self.get_missed(table, key)?,
        };
        open_if_sealed(self.state.cipher(), table, key, stored)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.require_own_thread()?;
        if self.may_prefetch() {
            return self.scan_in_memory(direction, table, start, end, visit);
        }
        StateView(self.state).scan_in(direction, table, start, end, visit)
    }

    fn scan_with_erased(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.require_own_thread()?;
        StateView(self.state).scan_with_erased(table, start, end, visit)
    }
}
