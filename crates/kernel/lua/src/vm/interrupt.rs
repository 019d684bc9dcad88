//! Handles Luau's interrupts, which stop code whose time is up, and start the garbage collector.
//!
//! Luau calls back at function calls, returns and loop iterations, and at every step of a pattern
//! search. Our patches skip most of the former while only quick instructions run. A full check,
//! with mlua's wrapper and a reading of the time, would still cost too much. So [`filter`] stands
//! before it, and lets an interrupt pass only if
//! - the call is known to be over, so that no `pcall` can keep it alive;
//! - the heap's size has changed noticeably; or
//! - the time is up. That is checked after [`INTERRUPTS_PER_CHECK`] interrupts and, since any
//!   number of them may take long, also after each tick of the kernel's timer.
//!
//! Luau has no interrupts within most built-in functions. There, our patches ask [`must_stop`] from
//! the allocator, and from the loops that allocate nothing.
//!
//! No thread or timer arms the interrupt. A timer takes system calls, a thread could starve just
//! when a call must be stopped, and a simulation has no threads.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use cirrus_diagnosis::{Line, wants_sample, with_scope};
use cirrus_platform::cpu_clock;
use mlua::{Lua, VmState, WeakLua, ffi};

use crate::api::check_budget;
use crate::errors::PRELUDE;
use crate::stack::note_interrupt;
use crate::vm::budget::CpuBudget;
use crate::vm::heap::Heap;
use crate::vm::machine::is_protected;

/// The time is read at least once in this many interrupts.
const INTERRUPTS_PER_CHECK: u32 = 64;

/// How many native functions and preludes may be skipped in search of a line of users' code.
const SKIPPED_LEVELS_MAX: c_int = 8;

type Callback = unsafe extern "C-unwind" fn(*mut ffi::lua_State, c_int);

type TimeCheck = unsafe extern "C-unwind" fn(*mut ffi::lua_State) -> bool;

unsafe extern "C" {
    /// From `patches/`. If `check` returns true, Luau raises a memory error.
    fn cirrus_settimecheck(state: *mut ffi::lua_State, check: TimeCheck);
}

/// What the interrupts of one virtual machine use. Only the running thread touches the atomics.
struct Interrupts {
    lua: WeakLua,
    budget: Arc<CpuBudget>,
    heap: Arc<Heap>,
    /// The number of interrupts that may still skip the time.
    skips_left: AtomicU32,
    /// The kernel's tick in which the time was last read.
    checked_tick: AtomicU64,
    /// mlua's callback, which runs [`Self::check`] and raises its error.
    full_check: OnceLock<Callback>,
}

impl Interrupts {
    fn new(lua: &Lua, budget: Arc<CpuBudget>, heap: Arc<Heap>) -> Self {
        Interrupts {
            lua: lua.weak(),
            budget,
            heap,
            skips_left: AtomicU32::new(0),
            checked_tick: AtomicU64::new(0),
            full_check: OnceLock::new(),
        }
    }

    /// Counts an interrupt, and returns whether the call must be stopped.
    #[inline]
    fn poll_budget(&self, tick: u64) -> bool {
        let skips_left = self.skips_left.load(Relaxed);
        if skips_left > 0 && tick == self.checked_tick.load(Relaxed) {
            self.skips_left.store(skips_left - 1, Relaxed);
            return self.budget.is_known_to_be_exhausted();
        }

        self.skips_left.store(INTERRUPTS_PER_CHECK - 1, Relaxed);
        self.checked_tick.store(tick, Relaxed);
        self.budget.is_exhausted()
    }

    /// Returns whether the time is up, and mlua is prepared for a memory error.
    fn poll_in_builtin(&self) -> bool {
        if !self.poll_budget(cpu_clock::kernel_tick()) {
            return false;
        }
        let lua = self.lua.try_upgrade();
        lua.is_some_and(|lua| matches!(is_protected(&lua), Ok(true)))
    }

    fn check(&self, lua: &Lua) -> mlua::Result<VmState> {
        check_budget(&self.budget).inspect_err(|_| note_interrupt(lua))?;
        self.heap.watch(lua);
        Ok(VmState::Continue)
    }
}

/// Makes Luau's interrupts check the CPU time and measure the heap.
pub(super) fn install(lua: &Lua, budget: Arc<CpuBudget>, heap: Arc<Heap>) {
    let interrupts = Arc::new(Interrupts::new(lua, budget, heap));
    let owned_by_lua = Arc::clone(&interrupts);
    lua.set_interrupt(move |lua| owned_by_lua.check(lua));

    lua.exec_raw_lua(|raw| {
        // SAFETY: `lua` is borrowed, so the state is alive, and no code is running in it. mlua does
        // not use the data of threads. Nothing replaces the closure above, so it keeps
        // `interrupts` alive for as long as the state can run code.
        unsafe {
            let main_thread = ffi::lua_mainthread(raw.state());
            ffi::lua_setthreaddata(main_thread, Arc::as_ptr(&interrupts).cast_mut().cast());

            let callbacks = ffi::lua_callbacks(main_thread);
            let full_check = (*callbacks).interrupt.expect("mlua has set its callback");
            interrupts.full_check.get_or_init(|| full_check);
            (*callbacks).interrupt = Some(filter);
            cirrus_settimecheck(main_thread, must_stop);
        }
    });
}

/// # Safety
/// `state` must be a thread of a virtual machine that [`install`] has prepared, and outlive `'a`.
#[inline]
unsafe fn interrupts_of<'a>(state: *mut ffi::lua_State) -> &'a Interrupts {
    // SAFETY: `install` has stored the pointer, and explains why it is valid.
    unsafe {
        let data = ffi::lua_getthreaddata(ffi::lua_mainthread(state));
        &*data.cast::<Interrupts>()
    }
}

/// The patches' callback. It must leave Luau's stack and heap alone.
///
/// # Safety
/// `state` must be a thread of a virtual machine that [`install`] has prepared.
unsafe extern "C-unwind" fn must_stop(state: *mut ffi::lua_State) -> bool {
    // SAFETY: the caller guarantees the same.
    let interrupts = unsafe { interrupts_of(state) };
    interrupts.poll_in_builtin()
}

/// Luau's callback. `gc_state` is negative unless the garbage collector calls, during which no
/// error may be raised.
///
/// # Safety
/// `state` must be a thread of a virtual machine that [`install`] has prepared.
unsafe extern "C-unwind" fn filter(state: *mut ffi::lua_State, gc_state: c_int) {
    if gc_state >= 0 {
        return;
    }

    // SAFETY: the caller guarantees the same.
    let interrupts = unsafe { interrupts_of(state) };
    // SAFETY: this only reads a counter. A negative category means all categories.
    let object_bytes = unsafe { ffi::lua_totalbytes(state, -1) };

    let tick = cpu_clock::kernel_tick();
    if wants_sample(tick) {
        // SAFETY: Luau has passed the thread that it is running.
        unsafe { sample(state, tick) };
    }

    let is_exhausted = interrupts.poll_budget(tick);
    if (is_exhausted || interrupts.heap.needs_watching(object_bytes))
        && let Some(full_check) = interrupts.full_check.get()
    {
        // SAFETY: it gets what Luau would have given it. Its error unwinds through this frame,
        // which owns nothing.
        unsafe { full_check(state, gc_state) };
    }
}

/// Tells `cirrus top` where the call is.
///
/// # Safety
/// `state` must be the running thread.
#[cold]
unsafe fn sample(state: *mut ffi::lua_State, tick: u64) {
    let locate = |line: &mut Line| {
        // SAFETY: the caller guarantees the same.
        unsafe { find_line(state, line) }
    };
    with_scope(|scope| scope.sample(tick, locate));
}

/// Sets `line` to the innermost one of users' code, if there is one. mlua's way of reading the
/// stack would make short calls much slower.
///
/// # Safety
/// `state` must be the running thread.
unsafe fn find_line(state: *mut ffi::lua_State, line: &mut Line) {
    // SAFETY: the record has only numbers and raw pointers.
    let mut frame: ffi::lua_Debug = unsafe { std::mem::zeroed() };
    for level in 0..=SKIPPED_LEVELS_MAX {
        // SAFETY: with these options, it only reads the stack, and raises no error.
        let found = unsafe { ffi::lua_getinfo(state, level, c"sl".as_ptr(), &raw mut frame) };
        if found == 0 {
            return;
        }

        // SAFETY: the option `s` has set this to a string, which lives while its function runs.
        let source = unsafe { CStr::from_ptr(frame.short_src) }.to_bytes();
        if frame.currentline > 0 && source != PRELUDE.as_bytes() {
            source.clone_into(&mut line.source);
            line.number = frame.currentline.cast_unsigned();
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const TICK: u64 = 7;

    /// Returns interrupts whose time has run out just after they have read it.
    fn overdue() -> Interrupts {
        let budget = Arc::new(CpuBudget::new(Arc::default()));
        let interrupts = Interrupts::new(&Lua::new(), Arc::clone(&budget), Arc::new(Heap::new()));
        budget.start(Duration::from_secs(60), None);
        assert!(!interrupts.poll_budget(TICK));

        budget.start(Duration::ZERO, None);
        interrupts
    }

    #[test]
    fn quick_steps_read_the_time_once_in_many() {
        let interrupts = overdue();
        let first_stop = (1..1000).find(|_| interrupts.poll_budget(TICK));
        assert_eq!(first_stop, Some(INTERRUPTS_PER_CHECK));
        assert!(interrupts.poll_budget(TICK), "it stays stopped");
    }

    #[test]
    fn a_slow_step_is_followed_by_a_check() {
        assert!(overdue().poll_budget(TICK + 1));
    }

    #[test]
    fn a_kill_is_noticed_at_once() {
        let interrupts = overdue();
        interrupts.budget.killed().store(true, Relaxed);
        assert!(interrupts.poll_budget(TICK));
    }
}
