//! What a supervised thread shares with the watchdog. Signal handlers use it, so it consists of
//! atomics.
#![allow(unsafe_code)]

use std::fmt;
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::Thread;
use std::time::{Duration, Instant};

use nix::libc;
use nix::sys::signal::Signal;
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;

/// Interrupts a thread that has stalled. Nothing else in a node uses this signal.
pub(crate) const STALL_SIGNAL: Signal = Signal::SIGVTALRM;

/// If a report takes longer, the watchdog probably needs a lock that the interrupted thread holds.
/// The process then ends.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// `EX_SOFTWARE` from sysexits.h.
const EXIT_STATUS: i32 = 70;

pub(crate) static WATCHDOG: OnceLock<Thread> = OnceLock::new();
/// Set once any thread has stalled. Until then, a safepoint only reads this.
pub(crate) static HAS_ANY_STALLED: AtomicBool = AtomicBool::new(false);
static WORKERS: Mutex<Vec<Weak<Worker>>> = Mutex::new(Vec::new());

/// Why supervised work was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It has raised a signal that would have ended the process.
    Fault {
        /// For example "SIGSEGV".
        signal: &'static str,
    },
    /// It has kept the processor busy far beyond its time limit.
    Stall,
}

impl fmt::Display for Cause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cause::Fault { signal } => write!(formatter, "crashed with {signal}"),
            Cause::Stall => formatter.write_str("ignored its time limit"),
        }
    }
}

/// What an interrupted thread asks the watchdog to do.
pub(crate) struct Trap<'a> {
    pub(crate) cause: Cause,
    pub(crate) report: &'a (dyn Fn(Cause) + Sync),
}

/// A thread that has run supervised work.
pub(crate) struct Worker {
    pub(crate) thread_id: libc::pid_t,
    cpu_clock: ClockId,
    /// Counts the time limits that the thread has started, from 1.
    epoch: AtomicU64,
    /// The processor time that the current epoch may take; 0 outside of supervised work.
    allowance_ms: AtomicU64,
    /// The last epoch that has exceeded its allowance.
    stalled_epoch: AtomicU64,
    /// Points to a [`Trap`] while the thread waits for the watchdog.
    trap: AtomicPtr<()>,
}

impl Worker {
    /// Makes the calling thread known to the watchdog, until the result is dropped.
    pub(crate) fn register() -> Arc<Worker> {
        let mut cpu_clock = 0;
        // SAFETY: the thread exists, and the pointer is valid.
        let status =
            unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut cpu_clock) };
        assert_eq!(status, 0, "every thread has a CPU clock");

        let worker = Arc::new(Worker {
            thread_id: nix::unistd::gettid().as_raw(),
            cpu_clock: ClockId::from_raw(cpu_clock),
            epoch: AtomicU64::new(0),
            allowance_ms: AtomicU64::new(0),
            stalled_epoch: AtomicU64::new(0),
            trap: AtomicPtr::default(),
        });
        let mut workers = WORKERS.lock();
        workers.retain(|other| other.strong_count() > 0);
        workers.push(Arc::downgrade(&worker));
        if let Some(watchdog) = WATCHDOG.get() {
            watchdog.unpark();
        }
        worker
    }

    /// Returns the workers whose threads still run.
    pub(crate) fn all() -> Vec<Arc<Worker>> {
        WORKERS.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Starts a new time limit, in processor time. 0 means that no supervised work runs. Only the
    /// worker's own thread may call this.
    pub(crate) fn begin_epoch(&self, allowance_ms: u64) {
        self.epoch.store(self.epoch() + 1, Ordering::Relaxed);
        self.allowance_ms.store(allowance_ms, Ordering::Relaxed);
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    pub(crate) fn allowance_ms(&self) -> u64 {
        self.allowance_ms.load(Ordering::Relaxed)
    }

    /// Returns the processor time that the thread has used; `None` if it has ended.
    pub(crate) fn cpu_time(&self) -> Option<Duration> {
        clock_gettime(self.cpu_clock).ok().map(Duration::from)
    }

    /// Makes the thread's next safepoint abort its work, unless the epoch ends first.
    pub(crate) fn mark_stalled(&self, epoch: u64) {
        self.stalled_epoch.store(epoch, Ordering::Relaxed);
        HAS_ANY_STALLED.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_stalled(&self) -> bool {
        self.stalled_epoch.load(Ordering::Relaxed) == self.epoch()
    }

    /// Makes the thread run a safepoint, wherever it is.
    pub(crate) fn interrupt(&self) {
        // SAFETY: the call takes only numbers. It fails if the thread has ended, and then there is
        // nothing to interrupt.
        unsafe {
            libc::syscall(
                libc::SYS_tgkill,
                libc::getpid(),
                self.thread_id,
                STALL_SIGNAL as libc::c_int,
            )
        };
    }

    /// Asks the watchdog to report an abort, and waits until it has. Ends the process if that takes
    /// too long. Runs on the worker's thread, possibly in a signal handler, so it takes no lock,
    /// and allocates nothing.
    pub(crate) fn await_report(&self, trap: &Trap<'_>) {
        self.trap
            .store(ptr::from_ref(trap).cast_mut().cast(), Ordering::Release);
        if let Some(watchdog) = WATCHDOG.get() {
            watchdog.unpark();
        }

        // The watchdog clears the pointer once it has made the report.
        let began = Instant::now();
        while !self.trap.load(Ordering::Acquire).is_null() {
            if began.elapsed() > REPORT_TIMEOUT {
                exit_at_once(b"cirrus: users' code has crashed or stalled, and the watchdog does not answer\n");
            }
            std::thread::sleep(REPORT_POLL_INTERVAL);
        }
    }

    /// On the watchdog's thread: makes the report for which the worker waits, if there is one.
    pub(crate) fn report_if_trapped(&self) {
        let trap = self.trap.load(Ordering::Acquire).cast::<Trap<'_>>();
        // SAFETY: the worker stays in `await_report`, which borrows the trap, until the pointer is
        // null again.
        let Some(trap) = (unsafe { trap.as_ref() }) else {
            return;
        };
        (trap.report)(trap.cause);
        self.trap.store(ptr::null_mut(), Ordering::Release);
    }
}

/// Writes a message to standard error, and ends the process without running any more of its code.
fn exit_at_once(message: &[u8]) -> ! {
    crate::signals::begin_crash();
    // SAFETY: the pointer and the length belong to a slice. A signal handler may make both calls.
    unsafe {
        libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message.len());
        libc::_exit(EXIT_STATUS)
    }
}
