//! Limits the CPU time of a call.
//!
//! Luau calls back at every function call, return and loop iteration, and at every step of a
//! pattern search, to ask whether to continue; see
//! [`Lua::set_interrupt`](mlua::Lua::set_interrupt). This check must be cheap, but reading a
//! thread's CPU clock is a system call that can take as long as running a small procedure. Each
//! check therefore only reads the monotonic clock. A call is charged for elapsed time until it has
//! used a tenth of its budget ([`FREE_SHARE`]), and for CPU time from then on. The CPU clock is
//! only read when the budget *could* be used up. Waiting for the processor or the disk thus costs
//! no CPU budget, but [`WALL_FACTOR`] still limits how long a call may block its shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use cirrus_platform::cpu_clock;

/// A call is charged for elapsed time, instead of CPU time, until it has used one tenth of its
/// budget.
const FREE_SHARE: u32 = 10;

/// A call is killed once this many times its CPU limit has elapsed, however little CPU time it has
/// used.
const WALL_FACTOR: u32 = 10;

/// No call is killed for its elapsed time before this. How long a busy machine keeps a thread
/// waiting does not depend on the call's limit.
const WALL_MIN: Duration = Duration::from_secs(1);

/// The value of `cpu_started_ns` until the CPU clock is first read.
const UNREAD: u64 = u64::MAX;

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
    /// The thread's CPU clock at the start of the call, calculated when the clock is first read;
    /// until then [`UNREAD`].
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
            cpu_started_ns: AtomicU64::new(UNREAD),
            exhausted: AtomicBool::new(false),
            killed,
        }
    }

    /// Starts the budget of a new call, which must run on the calling thread. If `patience` is set,
    /// the budget also runs out after this much elapsed time.
    pub(crate) fn start(&self, limit: Duration, patience: Option<Duration>) {
        // The watchdog aborts code that never reaches an interrupt. It must act sooner if other
        // tasks are waiting for this thread, which is when `patience` is set.
        match patience {
            Some(_) => cirrus_guarded_stack::expect_brief_run(),
            None => cirrus_guarded_stack::start_time_limit(limit),
        }

        let mut wall_limit = limit.saturating_mul(WALL_FACTOR).max(WALL_MIN);
        if let Some(patience) = patience {
            wall_limit = wall_limit.min(patience);
        }
        // Reading the CPU clock is slow, so short calls end without ever reading it.
        let until_first_check = wall_limit.min(limit / FREE_SHARE);

        let now_ns = self.now_ns();
        let check_at_ns = now_ns.saturating_add(nanoseconds(until_first_check));
        let wall_end_ns = now_ns.saturating_add(nanoseconds(wall_limit));

        self.started_ns.store(now_ns, Relaxed);
        self.check_at_ns.store(check_at_ns, Relaxed);
        self.wall_end_ns.store(wall_end_ns, Relaxed);
        self.limit_ns.store(nanoseconds(limit), Relaxed);
        self.cpu_started_ns.store(UNREAD, Relaxed);
        self.exhausted.store(false, Relaxed);
    }

    /// Whether the budget is used up. Once this is true, it remains true until the next `start`, so
    /// that a script cannot escape by catching one interrupt's error with `pcall`.
    #[inline]
    pub fn is_exhausted(&self) -> bool {
        if self.exhausted.load(Relaxed) || self.killed.load(Relaxed) {
            return true;
        }

        // The CPU clock is slow to read, so wait until the budget could be used up.
        if self.now_ns() < self.check_at_ns.load(Relaxed) {
            return false;
        }
        self.check_cpu_clock()
    }

    /// Returns the remaining CPU time.
    pub(crate) fn left(&self) -> Duration {
        let limit = Duration::from_nanos(self.limit_ns.load(Relaxed));
        limit.saturating_sub(self.used())
    }

    /// Marks the budget as used up, so that the call ends at its next interrupt.
    pub(crate) fn exhaust(&self) {
        self.exhausted.store(true, Relaxed);
    }

    /// Adds back time that was not used for the call itself, by treating the call as if it had
    /// started that much later.
    pub(crate) fn give_back(&self, time: Duration) {
        let postpone = |instant_ns: &AtomicU64| {
            let later_ns = instant_ns.load(Relaxed).saturating_add(nanoseconds(time));
            instant_ns.store(later_ns, Relaxed);
        };

        // Move the start on the clock by which the call is being charged.
        if self.cpu_started_ns.load(Relaxed) == UNREAD {
            postpone(&self.started_ns);
        } else {
            postpone(&self.cpu_started_ns);
        }
        postpone(&self.check_at_ns);
        postpone(&self.wall_end_ns);
    }

    /// Returns the flag that ends the running call when it is set.
    pub(crate) fn killed(&self) -> &AtomicBool {
        &self.killed
    }

    /// Returns the CPU time that the call has used. Until the CPU clock is first read, this is the
    /// elapsed time.
    pub fn used(&self) -> Duration {
        let used_ns = match self.cpu_started_ns.load(Relaxed) {
            UNREAD => self.now_ns().saturating_sub(self.started_ns.load(Relaxed)),
            cpu_started_ns => thread_cpu_ns().saturating_sub(cpu_started_ns),
        };
        Duration::from_nanos(used_ns)
    }

    /// Reads the CPU clock, records whether the budget is used up, and schedules the next check.
    /// Returns whether it is used up.
    #[cold]
    fn check_cpu_clock(&self) -> bool {
        let now_ns = self.now_ns();
        let cpu_ns = thread_cpu_ns();
        if self.cpu_started_ns.load(Relaxed) == UNREAD {
            self.switch_to_cpu_clock(now_ns, cpu_ns);
        }

        let used_ns = cpu_ns.saturating_sub(self.cpu_started_ns.load(Relaxed));
        let left_ns = self.limit_ns.load(Relaxed).saturating_sub(used_ns);
        let wall_end_ns = self.wall_end_ns.load(Relaxed);
        let is_exhausted = left_ns == 0 || now_ns >= wall_end_ns;
        self.exhausted.store(is_exhausted, Relaxed);

        // A thread cannot use CPU time faster than time passes, so no earlier check is needed.
        let check_at_ns = now_ns.saturating_add(left_ns).min(wall_end_ns);
        self.check_at_ns.store(check_at_ns, Relaxed);
        is_exhausted
    }

    /// Estimates what the CPU clock showed when the call started, from its first reading, `cpu_ns`.
    fn switch_to_cpu_clock(&self, now_ns: u64, cpu_ns: u64) {
        // The thread may have been waiting instead of running, so only a share of the limit is
        // charged, however much time has elapsed.
        let elapsed_ns = now_ns.saturating_sub(self.started_ns.load(Relaxed));
        let charged_ns_max = self.limit_ns.load(Relaxed) / u64::from(FREE_SHARE);
        let charged_ns = elapsed_ns.min(charged_ns_max);

        let cpu_started_ns = cpu_ns.saturating_sub(charged_ns);
        self.cpu_started_ns.store(cpu_started_ns, Relaxed);
    }

    fn now_ns(&self) -> u64 {
        nanoseconds(self.origin.elapsed())
    }
}

/// Returns the CPU time that the calling thread has used since it started.
fn thread_cpu_ns() -> u64 {
    nanoseconds(cpu_clock::thread_time())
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
