//! Limits the CPU time of a call.
//!
//! Reading a thread's CPU clock is a system call that can take as long as running a small
//! procedure. So calls share a [recent reading](cpu_clock::recent_thread_time) for their start, and
//! the clock is only read again when the budget *could* be used up, or to report on a call that was
//! not brief. Waiting for the processor or the disk costs no CPU budget, but [`WALL_FACTOR`] still
//! limits how long a call may block its shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use cirrus_platform::cpu_clock;

/// A call is killed once this many times its CPU limit has elapsed, however little CPU time it has
/// used.
const WALL_FACTOR: u32 = 10;

/// No call is killed for its elapsed time before this. How long a busy machine keeps a thread
/// waiting does not depend on the call's limit.
const WALL_MIN: Duration = Duration::from_secs(1);

/// The CPU budget of the call that a virtual machine is running. The function that handles Luau's
/// interrupts checks it on the call's own thread. Except for `killed`, the fields are atomics only
/// because a virtual machine must be able to move between threads. Times are in nanoseconds.
pub struct CpuBudget {
    origin: Instant,
    /// When the call started, counted from `origin`.
    started_ns: AtomicU64,
    /// When to read the CPU clock next, counted from `origin`.
    check_at_ns: AtomicU64,
    /// When the call is killed even if it has CPU time left, counted from `origin`.
    wall_end_ns: AtomicU64,
    limit_ns: AtomicU64,
    /// The thread's CPU clock just before the call started.
    cpu_started_ns: AtomicU64,
    exhausted: AtomicBool,
    /// Whether another thread has killed the call.
    killed: Arc<AtomicBool>,
}

impl CpuBudget {
    /// Creates a budget. Setting `killed` ends the running call, just as an exhausted budget does.
    pub(crate) fn new(killed: Arc<AtomicBool>) -> Self {
        CpuBudget {
            origin: Instant::now(),
            started_ns: AtomicU64::new(0),
            check_at_ns: AtomicU64::new(u64::MAX),
            wall_end_ns: AtomicU64::new(u64::MAX),
            limit_ns: AtomicU64::new(u64::MAX),
            cpu_started_ns: AtomicU64::new(0),
            exhausted: AtomicBool::new(false),
            killed,
        }
    }

    /// Starts the budget of a new call, which must run on the calling thread. If `patience` is set,
    /// the budget also runs out after this much CPU time, or [`WALL_FACTOR`] times as much elapsed
    /// time.
    pub(crate) fn start(&self, mut limit: Duration, patience: Option<Duration>) {
        // The watchdog aborts code that never reaches an interrupt. It must act sooner if other
        // tasks are waiting for this thread, which is when `patience` is set.
        match patience {
            Some(_) => cirrus_guarded_stack::expect_brief_run(),
            None => cirrus_guarded_stack::start_time_limit(limit),
        }

        let mut wall_limit = limit.saturating_mul(WALL_FACTOR).max(WALL_MIN);
        if let Some(patience) = patience {
            limit = limit.min(patience);
            wall_limit = wall_limit.min(patience.saturating_mul(WALL_FACTOR));
        }

        let now = Instant::now();
        let cpu_started = cpu_clock::recent_thread_time(now);
        let now_ns = nanoseconds(now.duration_since(self.origin));
        let check_at_ns = now_ns.saturating_add(nanoseconds(limit));
        let wall_end_ns = now_ns.saturating_add(nanoseconds(wall_limit));

        self.started_ns.store(now_ns, Relaxed);
        self.check_at_ns.store(check_at_ns, Relaxed);
        self.wall_end_ns.store(wall_end_ns, Relaxed);
        self.limit_ns.store(nanoseconds(limit), Relaxed);
        self.cpu_started_ns.store(nanoseconds(cpu_started), Relaxed);
        self.exhausted.store(false, Relaxed);
    }

    /// Whether the budget is used up. Once this is true, it remains true until the next `start`, so
    /// that a script cannot escape by catching one interrupt's error with `pcall`.
    #[inline]
    pub fn is_exhausted(&self) -> bool {
        if self.is_known_to_be_exhausted() {
            return true;
        }

        // The CPU clock is slow to read, so wait until the budget could be used up.
        if self.now_ns() < self.check_at_ns.load(Relaxed) {
            return false;
        }
        self.check_cpu_clock()
    }

    /// Like [`Self::is_exhausted`], as far as that is known without reading a clock.
    #[inline]
    pub(super) fn is_known_to_be_exhausted(&self) -> bool {
        self.exhausted.load(Relaxed) || self.killed.load(Relaxed)
    }

    /// Returns the remaining CPU time.
    pub(crate) fn left(&self) -> Duration {
        let limit = Duration::from_nanos(self.limit_ns.load(Relaxed));
        limit.saturating_sub(self.used())
    }

    /// Marks the budget as used up, so that the call ends at its next interrupt.
    pub fn exhaust(&self) {
        self.exhausted.store(true, Relaxed);
    }

    /// Adds back time that was not used for the call itself, by treating the call as if it had
    /// started that much later.
    pub(crate) fn give_back(&self, time: Duration) {
        let postpone = |instant_ns: &AtomicU64| {
            let later_ns = instant_ns.load(Relaxed).saturating_add(nanoseconds(time));
            instant_ns.store(later_ns, Relaxed);
        };

        postpone(&self.started_ns);
        postpone(&self.cpu_started_ns);
        postpone(&self.check_at_ns);
        postpone(&self.wall_end_ns);
    }

    /// Returns the flag that ends the running call when it is set.
    pub(crate) fn killed(&self) -> &AtomicBool {
        &self.killed
    }

    /// Returns the CPU time that the call has used, or up to [`cpu_clock::RECENT`] more.
    pub fn used(&self) -> Duration {
        self.used_at(self.now_ns())
    }

    fn used_at(&self, now_ns: u64) -> Duration {
        let elapsed_ns = now_ns.saturating_sub(self.started_ns.load(Relaxed));
        let cpu_started = Duration::from_nanos(self.cpu_started_ns.load(Relaxed));
        cpu_clock::used_since(cpu_started, Duration::from_nanos(elapsed_ns))
    }

    /// Reads the CPU clock, records whether the budget is used up, and schedules the next check.
    /// Returns whether it is used up.
    #[cold]
    fn check_cpu_clock(&self) -> bool {
        let now_ns = self.now_ns();
        let used_ns = nanoseconds(self.used_at(now_ns));
        let left_ns = self.limit_ns.load(Relaxed).saturating_sub(used_ns);
        let wall_end_ns = self.wall_end_ns.load(Relaxed);
        let is_exhausted = left_ns == 0 || now_ns >= wall_end_ns;
        self.exhausted.store(is_exhausted, Relaxed);

        // A thread cannot use CPU time faster than time passes, so no earlier check is needed.
        let check_at_ns = now_ns.saturating_add(left_ns).min(wall_end_ns);
        self.check_at_ns.store(check_at_ns, Relaxed);
        is_exhausted
    }

    fn now_ns(&self) -> u64 {
        nanoseconds(self.origin.elapsed())
    }
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_thread_uses_its_budget_up_and_stays_exhausted() {
        let budget = CpuBudget::new(Arc::default());
        let start = Instant::now();
        budget.start(Duration::from_millis(5), None);
        while !budget.is_exhausted() {
            assert!(start.elapsed() < Duration::from_secs(10), "never exhausted");
        }
        assert!(start.elapsed() >= Duration::from_millis(5));
        assert!(budget.is_exhausted());
        budget.start(Duration::from_secs(60), None);
        assert!(!budget.is_exhausted());
    }

    #[test]
    fn patience_ends_before_the_budget() {
        let budget = CpuBudget::new(Arc::default());
        let start = Instant::now();
        budget.start(Duration::from_secs(60), Some(Duration::from_millis(2)));
        while !budget.is_exhausted() {
            assert!(start.elapsed() < Duration::from_secs(10), "never exhausted");
        }
        assert!(start.elapsed() >= Duration::from_millis(2));
    }

    #[test]
    fn waiting_for_the_processor_does_not_use_patience_up() {
        let budget = CpuBudget::new(Arc::default());
        let patience = Duration::from_millis(50);
        let start = Instant::now();
        budget.start(Duration::from_secs(60), Some(patience));
        std::thread::sleep(patience * 2);
        assert!(!budget.is_exhausted() || start.elapsed() >= patience * WALL_FACTOR);
        assert!(budget.used() < patience, "{:?}", budget.used());
    }

    #[test]
    fn a_step_without_a_check_is_charged_in_full() {
        let budget = CpuBudget::new(Arc::default());
        let step = Duration::from_millis(20);
        budget.start(step * 5, None);
        let before = cpu_clock::thread_time();
        while cpu_clock::thread_time() - before < step {}
        assert!(budget.used() >= step * 9 / 10, "{:?}", budget.used());
    }

    #[test]
    fn a_waiting_thread_keeps_its_cpu_time_but_not_for_ever() {
        let budget = CpuBudget::new(Arc::default());
        let limit = Duration::from_millis(200);
        let start = Instant::now();
        budget.start(limit, None);
        std::thread::sleep(limit + limit / 4);
        assert!(!budget.is_exhausted(), "waiting is not CPU time");
        while !budget.is_exhausted() {
            assert!(start.elapsed() < Duration::from_secs(30), "never exhausted");
            std::thread::sleep(limit / 10);
        }
        assert!(start.elapsed() >= limit * WALL_FACTOR);
    }

    #[test]
    fn a_call_with_a_low_limit_survives_a_busy_machine() {
        let budget = CpuBudget::new(Arc::default());
        let limit = Duration::from_millis(10);
        let start = Instant::now();
        budget.start(limit, None);
        std::thread::sleep(limit * WALL_FACTOR);
        assert!(!budget.is_exhausted() || start.elapsed() >= WALL_MIN);
    }
}
