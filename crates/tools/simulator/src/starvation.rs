//! Starves a node of processor time, as a quota does: its process runs only in the first tenth of
//! each period.

use std::cell::Cell;
use std::time::Duration;

/// The process runs for one part in this many of each period.
const SHARE_DIVISOR: u32 = 10;

/// What a process does in one step of the world.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    Runs,
    Waits,
    /// It has waited, so its clock must jump before it runs.
    Resumes,
}

/// When a machine's process gets a processor. By default, it always does.
#[derive(Default)]
pub(crate) struct Starvation {
    period: Cell<Option<Duration>>,
    has_waited: Cell<bool>,
}

impl Starvation {
    pub(crate) fn begin(&self, period: Duration) {
        self.period.set(Some(period));
    }

    pub(crate) fn end(&self) {
        self.period.set(None);
    }

    /// Returns for how long at a time the process does not run.
    pub(crate) fn longest_wait(&self) -> Duration {
        let period = self.period.get().unwrap_or_default();
        period - period / SHARE_DIVISOR
    }

    /// Decides about the step that ends at `until`, and remembers whether the process has waited.
    pub(crate) fn next_turn(&self, until: Duration) -> Turn {
        let waits = self.period.get().is_some_and(|period| {
            let share = period / SHARE_DIVISOR;
            until.as_millis() % period.as_millis() >= share.as_millis()
        });
        let has_waited = self.has_waited.replace(waits);

        if waits {
            Turn::Waits
        } else if has_waited {
            Turn::Resumes
        } else {
            Turn::Runs
        }
    }
}
