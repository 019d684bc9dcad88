//! Stops commands by the clock. Counted work is an estimate, which data of an unusual shape can
//! make wrong by orders of magnitude.

use std::cell::Cell;
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_proto::{Failure, Reason};

/// Reading the CPU clock is a system call. It is first made after this much work, so a small
/// request makes none.
const WORK_BETWEEN_READINGS: usize = 32 << 10;
/// A step counts at least this much towards the next reading, whatever its estimate.
const STEP_WORK_MIN: usize = 256;

/// Decides how long commands may run.
pub trait TimeLimit {
    /// Is called at each step of a command, with the step's estimated work.
    ///
    /// # Errors
    /// If the time is up. All later steps then fail, too.
    fn check(&self, work: usize) -> Result<(), Failure>;
}

/// Measures a request with its thread's CPU clock, so that neither the disk nor a busy machine
/// makes it fail.
#[derive(Default)]
pub(crate) struct RequestClock {
    work_since_reading: Cell<usize>,
    first_reading: Cell<Option<Duration>>,
    /// The time between the first reading and the last.
    used: Cell<Duration>,
    /// The part of `used` to which the limit does not apply.
    excused: Cell<Duration>,
    limit: Cell<Duration>,
    is_exceeded: Cell<bool>,
}

impl RequestClock {
    /// Lets the request use this much time from now on.
    pub(crate) fn allow(&self, limit: Duration) {
        self.excused.set(self.used.get());
        self.limit.set(limit);
        self.is_exceeded.set(false);
    }

    /// Changes the limit before a script. Also starts the clock, since a script can run for long
    /// without a step.
    pub(crate) fn raise_limit(&self, limit: Duration) {
        self.limit.set(limit);
        if self.first_reading.get().is_none() {
            self.read_cpu_clock();
        }
    }

    /// Returns the time that the request had used at the last reading.
    pub(crate) fn used(&self) -> Duration {
        self.used.get()
    }

    #[cold]
    fn read_cpu_clock(&self) {
        let now = threads::cpu_time();
        let first = self.first_reading.get().unwrap_or(now);
        self.first_reading.set(Some(first));
        self.work_since_reading.set(0);

        let used = now.saturating_sub(first);
        let allowed = self.excused.get() + self.limit.get();
        self.used.set(used);
        self.is_exceeded.set(used > allowed);
    }

    #[cold]
    fn failure(&self) -> Failure {
        let counted = self.used.get().saturating_sub(self.excused.get());
        let actual_ms = counted.as_millis();
        let limit_ms = self.limit.get().as_millis();

        let message = format!(
            "the request was stopped after {actual_ms} ms of CPU time, at the limit of {limit_ms} \
             ms (see limits.call_cpu_ms); process less data in each command"
        );
        Failure::new(Reason::ResultTooLarge, message)
            .with("field", "cpu_ms")
            .with("actual", actual_ms)
            .with("limit", limit_ms)
    }
}

impl TimeLimit for RequestClock {
    fn check(&self, work: usize) -> Result<(), Failure> {
        let step_work = work.max(STEP_WORK_MIN);
        let work_since_reading = self.work_since_reading.get().saturating_add(step_work);
        self.work_since_reading.set(work_since_reading);
        if work_since_reading >= WORK_BETWEEN_READINGS {
            self.read_cpu_clock();
        }

        if self.is_exceeded.get() {
            return Err(self.failure());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_is_estimated_as_nothing_is_stopped_and_the_next_unit_is_not() {
        let limit = Duration::from_millis(2);
        let clock = RequestClock::default();
        clock.allow(limit);

        let began = threads::cpu_time();
        while clock.check(0).is_ok() {
            assert!(
                threads::cpu_time() - began < Duration::from_secs(10),
                "never stopped"
            );
        }
        assert!(threads::cpu_time() - began >= limit);
        assert!(clock.check(0).is_err());

        clock.allow(limit);
        assert!(clock.check(0).is_ok());
    }
}
