//! Runs work as a coroutine that is never resumed if it faults or stalls.
//!
//! ```text
//! worker    supervise ─► work … ─► signal or safepoint ─► waits ──────► leaves the large stack ─► supervise returns the cause
//! watchdog                                                  └─► report ─┘
//! ```
//!
//! Abandoning a stack is outside what Rust guarantees. But the thread cannot simply be parked: it
//! may be the runtime's only one, or hold the waiting commands of a whole shard.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{Ordering, compiler_fence};
use std::time::Duration;
use std::{mem, ptr};

use corosensei::{Coroutine, CoroutineResult, Yielder};
use parking_lot::Mutex;

use crate::large_stack::{self, Entered};
use crate::worker::{Cause, HAS_ANY_STALLED, Trap, Worker};

/// Work has stalled once it has used this much processor time beyond its limit.
const GRACE_MS: u64 = 2000;
/// The same on a thread that also sends heartbeats. It must be free again before another node is
/// elected, and gets the same request.
const BRIEF_GRACE_MS: u64 = 500;

static ABORT_HOOKS: Mutex<Vec<fn()>> = Mutex::new(Vec::new());

thread_local! {
    static WORKER: Arc<Worker> = Worker::register();
    /// Points to a [`Supervision`] while the thread runs supervised work.
    static CURRENT: Cell<*const ()> = const { Cell::new(ptr::null()) };
}

/// What is needed to abort the running work. It lives at the base of the large stack.
struct Supervision<'a> {
    worker: &'a Worker,
    yielder: &'a Yielder<(), Cause>,
    report: &'a (dyn Fn(Cause) + Sync),
}

/// Like [`run`](crate::run), but aborts `work` if it faults or stalls, provided that the
/// [watchdog](crate::start_watchdog) runs. Before that, the watchdog calls `report`, which must
/// return within a second. Work that is on the large stack already simply runs.
///
/// An abort only buys the time for an orderly restart of the process. No destructor runs, so
/// whatever `work` owns is leaked, and its locks stay locked. Whatever it has borrowed may be half
/// changed: leak a virtual machine or a connection instead of using or dropping it.
///
/// # Errors
/// The cause of the abort.
#[inline]
pub fn supervise<R>(report: &(dyn Fn(Cause) + Sync), work: impl FnOnce() -> R) -> Result<R, Cause> {
    // `run_coroutine` is not generic and takes an `FnMut`, so the work and its result pass through
    // options.
    let mut work = Some(work);
    let mut result = None;
    match run_coroutine(report, &mut || result = work.take().map(|work| work())) {
        Ok(()) => Ok(result.expect("the work has returned")),
        Err(cause) => {
            // The result may be half written, so it must not be dropped.
            mem::forget(result);
            Err(cause)
        }
    }
}

/// Runs `work` as a coroutine on the large stack. The coroutine only yields if it is aborted, and
/// this function then returns the cause.
fn run_coroutine(report: &(dyn Fn(Cause) + Sync), work: &mut dyn FnMut()) -> Result<(), Cause> {
    if large_stack::is_entered() {
        work();
        return Ok(());
    }

    let mut entered = Entered::new();
    let body = |yielder: &Yielder<(), Cause>, ()| {
        WORKER.with(|worker| {
            let supervision = Supervision {
                worker,
                yielder,
                report,
            };
            // The supervision ends when it is dropped.
            supervision.begin();
            work();
        });
    };
    // SAFETY: the coroutine does not run after this function has returned, so it does not outlive
    // what it borrows.
    let mut coroutine = unsafe { Coroutine::with_stack_unchecked(entered.stack(), body) };
    let CoroutineResult::Yield(cause) = coroutine.resume(()) else {
        return Ok(());
    };

    // Dropping the coroutine would resume it, to unwind it.
    mem::forget(coroutine);
    entered.abandon();
    for hook in ABORT_HOOKS.lock().iter() {
        hook();
    }
    Err(cause)
}

impl Supervision<'_> {
    /// Starts the watchdog's count, and lets signal handlers find this supervision. The fence keeps
    /// the compiler from swapping these steps, since a signal may come between them.
    fn begin(&self) {
        self.worker.begin_epoch(GRACE_MS);
        compiler_fence(Ordering::SeqCst);
        CURRENT.set(ptr::from_ref(self).cast());
    }

    /// Undoes [`Self::begin`] in reverse order. An allowance of 0 tells the watchdog that no
    /// supervised work is running.
    fn end(&self) {
        CURRENT.set(ptr::null());
        compiler_fence(Ordering::SeqCst);
        self.worker.begin_epoch(0);
    }

    /// Waits until the watchdog has reported the cause, and then leaves the coroutine for good.
    fn abort(&self, cause: Cause) -> ! {
        self.end();
        self.worker.await_report(&Trap {
            cause,
            report: self.report,
        });
        self.yielder.suspend(cause);
        unreachable!("aborted work is never resumed")
    }
}

impl Drop for Supervision<'_> {
    fn drop(&mut self) {
        self.end();
    }
}

/// Calls `act` with this thread's supervision. Does nothing outside of supervised work.
fn with_current(act: impl FnOnce(&Supervision<'_>)) {
    // SAFETY: a supervision does not move after it has set the pointer, and clears it before it
    // ends.
    if let Some(supervision) = unsafe { CURRENT.get().cast::<Supervision<'_>>().as_ref() } {
        act(supervision);
    }
}

/// Aborts this thread's supervised work. Returns only if there is none.
pub(crate) fn abort_if_supervised(cause: Cause) {
    with_current(|supervision| supervision.abort(cause));
}

/// Tells the watchdog that the supervised work may use this much processor time from now on. Limits
/// can be nested, so the longest counts.
pub fn start_time_limit(limit: Duration) {
    with_current(|Supervision { worker, .. }| {
        let limit_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        worker.begin_epoch(worker.allowance_ms().max(limit_ms.saturating_add(GRACE_MS)));
    });
}

/// Tells the watchdog that the supervised work is on one of the runtime's threads, which it should
/// leave within milliseconds.
pub fn expect_brief_run() {
    with_current(|supervision| supervision.worker.begin_epoch(BRIEF_GRACE_MS));
}

/// Aborts the supervised work if it has stalled. Allocators call this first, so that no signal has
/// to interrupt them.
#[inline]
pub fn safepoint() {
    if HAS_ANY_STALLED.load(Ordering::Relaxed) {
        abort_if_stalled();
    }
}

#[cold]
fn abort_if_stalled() {
    with_current(|supervision| {
        if supervision.worker.has_stalled() {
            supervision.abort(Cause::Stall);
        }
    });
}

/// Registers a function that resets thread-local variables, as destructors would have. It runs on
/// each thread whose work was aborted.
pub fn on_abort(hook: fn()) {
    ABORT_HOOKS.lock().push(hook);
}
