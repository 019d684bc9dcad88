//! Counts the broken promises. The run goes on after a few, so that hours of measurements are not
//! lost to one of them.

use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Error, Result, ensure};

use crate::progress::say;

/// With so many, the run ends at once.
const VIOLATIONS_MAX: usize = 100;

#[derive(Default)]
pub(crate) struct Violations {
    count: AtomicUsize,
}

impl Violations {
    /// Prints and counts a violation. Fails if there are too many to go on.
    pub(crate) fn record(&self, violation: &Error) -> Result<()> {
        say(&format!("VIOLATION: {violation:#}"));
        let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        ensure!(count < VIOLATIONS_MAX, "gave up after {count} violations");
        Ok(())
    }

    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }
}
