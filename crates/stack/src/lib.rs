//! The large stack on which Lua and SQLite compile, run and free what users have written (docs/decisions/0089).
//!
//! Both recurse as deeply as their input is nested, and an overflow ends the process. [`run`] therefore switches the calling thread to a
//! second stack, so that it does not matter who has started the thread. The work stays on its thread, with its thread-local variables and
//! its CPU clock.
//!
//! ```text
//! base ─► │ kept for the next run │ canary │ given back if the canary was overwritten … │ guard page │
//! ```

use std::cell::{Cell, RefCell};

use corosensei::stack::{DefaultStack, Stack as _};
use nix::libc;

/// The size of the stack. It is address space: only the pages that work has reached take memory.
pub const STACK_BYTES: usize = 256 << 20;

/// This much of the stack keeps its memory between runs. It is a multiple of every page size.
const KEPT_BYTES: usize = 512 << 10;

/// What lies beyond the kept part until work has been there. Each frame writes its return address, so only a larger frame can skip it.
static CANARY: [u8; 512] = [0; 512];

thread_local! {
    /// Mapped by the thread's first run, and unmapped when the thread ends.
    static STACK: RefCell<DefaultStack> =
        RefCell::new(DefaultStack::new(STACK_BYTES).expect("there is address space for the stack of Lua and SQLite"));
    /// The stack's highest address while the thread runs on it, and otherwise 0.
    static BASE: Cell<usize> = const { Cell::new(0) };
}

/// Runs `work` on this thread's large stack. If the caller is there already, it stays. A panic reaches the caller as usual.
pub fn run<R>(work: impl FnOnce() -> R) -> R {
    if BASE.get() != 0 {
        return work();
    }
    STACK.with_borrow_mut(|stack| {
        BASE.set(stack.base().get());
        let entered = Entered { stack };
        corosensei::on_stack(&mut *entered.stack, work)
    })
}

/// Returns how much of the large stack is in use; 0 outside of [`run`].
#[inline]
pub fn used_bytes() -> usize {
    let marker = 0_u8;
    BASE.get().saturating_sub((&raw const marker).addr())
}

/// Cleans up after a run, also if it panics. It lives on the thread's own stack.
struct Entered<'s> {
    stack: &'s mut DefaultStack,
}

impl Drop for Entered<'_> {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        BASE.set(0);

        let base = self.stack.base().get();
        let canary = (base - KEPT_BYTES - CANARY.len()) as *const libc::c_void;
        // SAFETY: the canary lies within the stack's mapping, on which nothing runs any more.
        let is_intact = unsafe { libc::memcmp(canary, CANARY.as_ptr().cast(), CANARY.len()) } == 0;
        if is_intact {
            return;
        }

        let lowest = (base - STACK_BYTES) as *mut libc::c_void;
        // SAFETY: so does this range. Its pages read as zeros afterwards, which renews the canary. The call only fails for memory that is
        // locked, which is meant to stay.
        unsafe { libc::madvise(lowest, STACK_BYTES - KEPT_BYTES, libc::MADV_DONTNEED) };
    }
}
