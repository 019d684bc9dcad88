//! The large stack on which Lua and SQLite compile, run and free what users have written.
//!
//! Both recurse as deeply as their input is nested, and an overflow ends the process. [`run`]
//! therefore switches the calling thread to a second stack, so that it does not matter who has
//! started the thread. The work stays on its thread, with its thread-local variables and its CPU
//! clock. Limits for each kind of nesting would not do, since they multiply.
//!
//! ```text
//! base ─► │ kept for the next run │ canary │ given back if the canary was overwritten … │ guard page │
//! ```

use std::cell::Cell;

use corosensei::stack::{DefaultStack, Stack as _};
use nix::libc;

/// The size of the stack. It is address space: only the pages that work has reached take memory.
pub const STACK_BYTES: usize = 256 << 20;

/// This much of the stack keeps its memory between runs. It is a multiple of every page size.
const RESIDENT_BYTES: usize = 512 << 10;

/// The zeros that lie beyond the resident part until work has been there. Each frame writes its
/// return address, so only a frame that is larger than the canary can skip it.
static CANARY: [u8; 512] = [0; 512];

thread_local! {
    /// Mapped by the thread's first run, and unmapped when the thread ends. A run takes it out.
    static STACK: Cell<Option<DefaultStack>> = const { Cell::new(None) };
    /// The stack's highest address while the thread runs on it, and otherwise 0.
    static BASE: Cell<usize> = const { Cell::new(0) };
}

/// Runs `work` on this thread's large stack. If the caller is there already, it stays. A panic
/// reaches the caller as usual.
pub fn run<R>(work: impl FnOnce() -> R) -> R {
    if is_entered() {
        return work();
    }
    let mut entered = Entered::new();
    corosensei::on_stack(entered.stack(), work)
}

#[inline]
pub(crate) fn is_entered() -> bool {
    BASE.get() != 0
}

/// Returns how much of the large stack is in use; 0 outside of [`run`].
#[inline]
pub fn used_bytes() -> usize {
    // The stack grows downwards, and a local variable lies near its current end.
    let marker = 0_u8;
    BASE.get().saturating_sub((&raw const marker).addr())
}

/// Cleans up after a run, also if it panics. It lives on the thread's own stack.
pub(crate) struct Entered {
    /// `None` once it is abandoned.
    stack: Option<DefaultStack>,
}

impl Entered {
    /// Takes this thread's large stack, or maps one, and notes that the thread is about to run on
    /// it.
    pub(crate) fn new() -> Entered {
        let map_stack = || {
            DefaultStack::new(STACK_BYTES)
                .expect("there is address space for the stack of Lua and SQLite")
        };
        let stack = STACK.take().unwrap_or_else(map_stack);
        BASE.set(stack.base().get());
        Entered { stack: Some(stack) }
    }

    #[inline]
    pub(crate) fn stack(&mut self) -> &mut DefaultStack {
        self.stack
            .as_mut()
            .expect("only abandoning takes the stack")
    }

    /// Leaves the stack as it is for good, since there may still be pointers into its frames. The
    /// next run maps another one.
    pub(crate) fn abandon(mut self) {
        std::mem::forget(self.stack.take());
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        BASE.set(0);
        if let Some(mut stack) = self.stack.take() {
            release_deep_pages(&mut stack);
            STACK.set(Some(stack));
        }
    }
}

/// Gives the stack's memory beyond the resident part back to the system, if the last run went that
/// deep, which an overwritten canary shows.
#[allow(unsafe_code)]
#[inline]
fn release_deep_pages(stack: &mut DefaultStack) {
    let base = stack.base().get();
    let canary = (base - RESIDENT_BYTES - CANARY.len()) as *const libc::c_void;
    // SAFETY: the canary lies within the stack's mapping, on which nothing runs any more.
    let is_intact = unsafe { libc::memcmp(canary, CANARY.as_ptr().cast(), CANARY.len()) } == 0;
    if is_intact {
        return;
    }

    let lowest = (base - STACK_BYTES) as *mut libc::c_void;
    // SAFETY: this range lies within the mapping, too. Its pages read as zeros afterwards, which
    // renews the canary. The call only fails for memory that is locked, which is meant to stay.
    unsafe { libc::madvise(lowest, STACK_BYTES - RESIDENT_BYTES, libc::MADV_DONTNEED) };
}
