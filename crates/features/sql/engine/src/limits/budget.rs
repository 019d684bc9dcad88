//! Limits the CPU time of a request.
//!
//! SQLite calls back after every [`OPERATIONS_BETWEEN_CHECKS`] operations of its virtual machine,
//! to ask whether to continue. Reading a thread's CPU clock is a system call. Therefore, as for
//! procedures (`cirrus-lua`), a request is charged for the elapsed time until it has used a part of
//! its budget, and for its CPU time after that. Waiting for the disk thus costs no CPU budget, but
//! [`WALL_FACTOR`] still limits how long a request may block its shard.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use cirrus_platform::cpu_clock;

use super::depth;
use super::watch::StatementWatch;
use crate::DatabaseId;

/// Number of operations between two callbacks from SQLite. Each may process a few megabytes, in a
/// few milliseconds.
pub(crate) const OPERATIONS_BETWEEN_CHECKS: i32 = 50;

/// Until a request has used one tenth of its budget, it is charged for the elapsed time.
const FREE_SHARE: u32 = 10;

/// A request is stopped when its elapsed time reaches this many times its CPU limit, however little
/// CPU time it has used.
const WALL_FACTOR: u32 = 10;

/// The reason why a request was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Time,
    Killed,
    /// SQLite has used too much stack.
    Depth,
    /// The request's time slice has ended.
    Yielded,
}

pub(crate) struct Budget<'a> {
    killed: &'a AtomicBool,
    began: Cell<Instant>,
    limit: Cell<Duration>,
    /// When to read the CPU clock next.
    check_at: Cell<Instant>,
    /// The thread's CPU clock at the start, calculated when the clock is first read; until then
    /// `None`.
    cpu_began: Cell<Option<Duration>>,
    stopped: Cell<Option<Stop>>,
    /// When the request yields, whatever CPU time it has left.
    yields_at: Option<Instant>,
    pub(crate) watch: StatementWatch<'a>,
}

impl<'a> Budget<'a> {
    /// Starts a budget for work on the calling thread.
    pub(crate) fn new(limit: Duration, killed: &'a AtomicBool) -> Self {
        cirrus_guarded_stack::start_time_limit(limit);
        let now = Instant::now();
        Budget {
            killed,
            began: Cell::new(now),
            limit: Cell::new(limit),
            check_at: Cell::new(now + limit / FREE_SHARE),
            cpu_began: Cell::new(None),
            stopped: Cell::new(None),
            yields_at: None,
            watch: StatementWatch::default(),
        }
    }

    /// Makes the request yield once this much time has elapsed.
    pub(crate) fn with_slice(self, slice: Option<Duration>) -> Self {
        Budget {
            yields_at: slice.map(|slice| self.began.get() + slice),
            ..self
        }
    }

    /// Shows the request's statements to operators. Those of a run that is discarded, or may yield,
    /// cannot be killed, since they would run again.
    pub(crate) fn watched(mut self, database: &'a DatabaseId, is_discarded: bool) -> Self {
        let is_last_run = !is_discarded && self.yields_at.is_none();
        self.watch = StatementWatch::new(database, is_last_run);
        self
    }

    /// Starts the budget again with another limit. A request that was stopped remains stopped.
    pub(crate) fn restart(&self, limit: Duration) {
        cirrus_guarded_stack::start_time_limit(limit);
        let now = Instant::now();
        self.began.set(now);
        self.limit.set(limit);
        self.check_at.set(now + limit / FREE_SHARE);
        self.cpu_began.set(None);
    }

    /// Excludes the time `waited` from the elapsed time, since the request spent it waiting for its
    /// caller to take results.
    pub(crate) fn excuse(&self, waited: Duration) {
        self.began.set(self.began.get() + waited);
        self.check_at.set(self.check_at.get() + waited);
    }

    pub(crate) fn limit(&self) -> Duration {
        self.limit.get()
    }

    /// Returns the CPU time since the start. Until the CPU clock is first read, this is the elapsed
    /// time.
    pub(crate) fn used(&self) -> Duration {
        match self.cpu_began.get() {
            None => self.began.get().elapsed(),
            Some(began) => cpu_clock::thread_time().saturating_sub(began),
        }
    }

    /// Returns the reason why the request was stopped, if it was.
    pub(crate) fn stopped(&self) -> Option<Stop> {
        self.stopped.get()
    }

    /// Whether the request must end. Once this is true, it remains true.
    pub(crate) fn is_exhausted(&self) -> bool {
        if self.stopped.get().is_some() {
            return true;
        }

        let now = Instant::now();
        let stop = if self.killed.load(Relaxed) || self.watch.poll(now) {
            Stop::Killed
        } else if depth::is_exceeded() {
            Stop::Depth
        } else if now >= self.check_at.get() && self.is_out_of_time() {
            Stop::Time
        } else if self.yields_at.is_some_and(|yields_at| now >= yields_at) {
            Stop::Yielded
        } else {
            return false;
        };
        self.stopped.set(Some(stop));
        true
    }

    /// Reads the CPU clock, and returns whether the CPU time or the elapsed time is used up. Also
    /// sets `check_at` to the earliest moment at which either can be.
    #[cold]
    fn is_out_of_time(&self) -> bool {
        let now = Instant::now();
        let cpu_now = cpu_clock::thread_time();
        let limit = self.limit.get();
        let elapsed = now - self.began.get();

        // Before the first reading, the request is charged for the elapsed time, up to the free
        // share.
        let cpu_began = self.cpu_began.get().unwrap_or_else(|| {
            let charged = elapsed.min(limit / FREE_SHARE);
            cpu_now.saturating_sub(charged)
        });
        self.cpu_began.set(Some(cpu_began));

        let cpu_used = cpu_now.saturating_sub(cpu_began);
        let cpu_left = limit.saturating_sub(cpu_used);
        let wall_left = limit.saturating_mul(WALL_FACTOR).saturating_sub(elapsed);
        let time_left = cpu_left.min(wall_left);
        self.check_at.set(now + time_left);
        time_left.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_thread_uses_its_budget_up_and_stays_exhausted() {
        let killed = AtomicBool::new(false);
        let budget = Budget::new(Duration::from_millis(5), &killed);
        let start = Instant::now();
        while !budget.is_exhausted() {
            assert!(start.elapsed() < Duration::from_secs(10), "never exhausted");
        }
        assert!(start.elapsed() >= Duration::from_millis(5));
        assert_eq!(
            (budget.is_exhausted(), budget.stopped()),
            (true, Some(Stop::Time))
        );
    }

    #[test]
    fn a_waiting_thread_keeps_its_cpu_time() {
        let killed = AtomicBool::new(false);
        let budget = Budget::new(Duration::from_millis(200), &killed);
        std::thread::sleep(Duration::from_millis(250));
        assert!(!budget.is_exhausted(), "waiting is not CPU time");
        killed.store(true, Relaxed);
        assert_eq!(
            (budget.is_exhausted(), budget.stopped()),
            (true, Some(Stop::Killed))
        );
    }
}
