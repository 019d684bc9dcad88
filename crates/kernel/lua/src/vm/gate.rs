//! Connects the API's functions, which a virtual machine creates once, to the running call.
#![allow(unsafe_code)]

use std::ptr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicPtr};

use mlua::Lua;

use crate::api::{Access, Outcome, raise_text};
use crate::vm::value_stack::Passed;

/// The error of the API's functions while no procedure is running.
pub(super) const UNAVAILABLE: &str = "keys are not available while the library loads; move this \
                                      call from top-level code into a function";

/// Lends a call's [`Access`] to Lua. Only the thread that runs the virtual machine uses it, so its
/// fields are atomics only because the machine must be able to move between threads.
#[derive(Default)]
pub(super) struct Gate {
    /// Points to an [`Access`] during [`Self::lend`], and is null otherwise.
    access: AtomicPtr<()>,
    /// Whether an operation is using the access.
    is_busy: AtomicBool,
}

/// Takes the access back when it is dropped, also after a panic.
struct Loan<'a>(&'a Gate);

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        self.0.access.store(ptr::null_mut(), Relaxed);
    }
}

/// Marks the access as free again when it is dropped.
struct Use<'a>(&'a Gate);

impl Drop for Use<'_> {
    fn drop(&mut self) {
        self.0.is_busy.store(false, Relaxed);
    }
}

impl Gate {
    /// Lets the API's functions use `access` while `run` calls Lua on this thread.
    pub(super) fn lend<R>(&self, access: &mut Access<'_, '_>, run: impl FnOnce() -> R) -> R {
        assert!(self.access.load(Relaxed).is_null(), "calls do not nest");
        self.access.store(ptr::from_mut(access).cast(), Relaxed);
        let _loan = Loan(self);
        run()
    }

    /// Runs an operation with the access that is lent: see [`Access::enter`].
    pub(super) fn enter(&self, lua: &Lua, arguments: Passed) -> Outcome {
        let access = self.access.load(Relaxed).cast::<Access<'_, '_>>();
        if access.is_null() {
            return raise_text(lua, UNAVAILABLE);
        }
        // An operation might run a script's metamethod, which might begin another operation.
        if self.is_busy.load(Relaxed) {
            return Err(mlua::Error::RecursiveMutCallback);
        }

        self.is_busy.store(true, Relaxed);
        let _use = Use(self);
        // SAFETY: the pointer is set, so `lend` is running further up this thread's stack, and has
        // the access borrowed exclusively. No other operation is using it. `Access::enter` works
        // with any lifetimes, so it cannot store anything in the access that ends too soon.
        let access = unsafe { &mut *access };
        access.enter(lua, arguments)
    }
}
