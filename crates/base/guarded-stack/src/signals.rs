//! The signal handlers that abort supervised work. A fault anywhere else ends the process, as it
//! would without them.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;

use nix::libc::siginfo_t;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};
use nix::unistd::alarm;

use crate::supervision::{abort_if_supervised, safepoint};
use crate::worker::{Cause, STALL_SIGNAL};

const FAULTS: [Signal; 6] = [
    Signal::SIGSEGV,
    Signal::SIGBUS,
    Signal::SIGILL,
    Signal::SIGFPE,
    Signal::SIGABRT,
    Signal::SIGTRAP,
];

/// Rust's own handler, which says so if a thread's stack has overflowed.
static PREVIOUS_SEGV_HANDLER: OnceLock<SigHandler> = OnceLock::new();

/// A process that has crashed is ended after this time, even if it waits for standard error.
const CRASH_SECONDS_MAX: u32 = 10;

static BEFORE_CRASH: OnceLock<fn()> = OnceLock::new();

/// Sets the function that runs before a fault or an abort ends the process. It runs in a signal
/// handler, so it must take no lock, and allocate nothing. Further calls do nothing.
pub fn before_crash(hook: fn()) {
    BEFORE_CRASH.get_or_init(|| hook);
}

/// Makes sure that the process ends soon, and runs the hook of [`before_crash`].
pub(crate) fn begin_crash() {
    // SIGALRM has no handler, so it ends the process.
    alarm::set(CRASH_SECONDS_MAX);
    if let Some(hook) = BEFORE_CRASH.get() {
        hook();
    }
}

/// Installs the handlers for faults, and for the signal that interrupts stalled work.
pub(crate) fn install() -> nix::Result<()> {
    for signal in FAULTS {
        let previous = set_handler(signal, SigHandler::SigAction(on_fault))?;
        if signal == Signal::SIGSEGV {
            PREVIOUS_SEGV_HANDLER.get_or_init(|| previous);
        }
    }
    set_handler(STALL_SIGNAL, SigHandler::Handler(on_stall))?;
    Ok(())
}

/// Installs a signal's handler, and returns the previous one.
fn set_handler(signal: Signal, handler: SigHandler) -> nix::Result<SigHandler> {
    // The stack may have overflowed, so handlers use the alternate one that Rust gives each thread.
    // And since they may never return, the signal must not be blocked while they run.
    let flags = SaFlags::SA_ONSTACK | SaFlags::SA_NODEFER | SaFlags::SA_RESTART;
    // SAFETY: the handlers take no locks, and allocate nothing.
    let previous = unsafe { sigaction(signal, &SigAction::new(handler, flags, SigSet::empty())) }?;
    Ok(previous.handler())
}

extern "C" fn on_stall(_: c_int) {
    safepoint();
}

/// Aborts the thread's supervised work. If there is none, lets the signal end the process.
extern "C" fn on_fault(number: c_int, info: *mut siginfo_t, context: *mut c_void) {
    let signal = Signal::try_from(number).expect("the handler is installed for known signals");
    abort_if_supervised(Cause::Fault {
        signal: signal.as_str(),
    });

    // The fault was outside of supervised work.
    begin_crash();

    // Let Rust report a stack overflow first.
    if signal == Signal::SIGSEGV
        && let Some(SigHandler::SigAction(previous)) = PREVIOUS_SEGV_HANDLER.get()
    {
        previous(number, info, context);
    }
    set_handler(signal, SigHandler::SigDfl)
        .expect("a signal that had a handler can have the default one");
    raise(signal).expect("a thread can signal itself");
}
