//! Remembers places in a replica's log from which a reader can begin.
//!
//! A reader must skip the same proposals as the state machine, so it needs the fence at its first entry. Only the state machine knows it.

use std::collections::VecDeque;

use cirrus_proto::internal::v1::LogCursor;
use parking_lot::Mutex;

/// The distance between two earlier positions, in entries, and their maximum number.
const STEP: u64 = 256;
const EARLIER_MAX: usize = 512;

#[derive(Default)]
pub(crate) struct Positions(Mutex<Known>);

#[derive(Default)]
struct Known {
    applied: LogCursor,
    earlier: VecDeque<LogCursor>,
}

impl Positions {
    /// Records the position of a state that was opened or installed.
    pub(crate) fn reset(&self, applied: LogCursor) {
        *self.0.lock() = Known { applied, earlier: VecDeque::from([applied]) };
    }

    pub(crate) fn advance(&self, applied: LogCursor) {
        let mut known = self.0.lock();
        known.applied = applied;
        if known.earlier.back().is_none_or(|last| last.index + STEP <= applied.index) {
            if known.earlier.len() == EARLIER_MAX {
                known.earlier.pop_front();
            }
            known.earlier.push_back(applied);
        }
    }

    /// Returns the position after the last applied entry.
    pub(crate) fn applied(&self) -> LogCursor {
        self.0.lock().applied
    }

    /// Returns the first known position at or after an index.
    pub(crate) fn first_from(&self, index: u64) -> LogCursor {
        let known = self.0.lock();
        known.earlier.iter().find(|position| position.index >= index).copied().unwrap_or(known.applied)
    }
}
