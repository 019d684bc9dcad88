//! Where Lua and SQLite compile, run and free what users have written: on a large stack, which can
//! be abandoned.
//!
//! | file | does |
//! | --- | --- |
//! | `large_stack` | [`run`] switches to a stack that no nesting overflows |
//! | `supervision` | [`supervise`] also returns if the code faults, or ignores its time limit |
//! | `worker` | what a supervised thread shares with the watchdog |
//! | `watchdog`, `signals`, `allocator` | notice such code, and interrupt it |

mod allocator;
mod large_stack;
mod signals;
mod supervision;
mod watchdog;
mod worker;

pub use allocator::SafepointAllocator;
pub use large_stack::{STACK_BYTES, run, used_bytes};
pub use signals::before_crash;
pub use supervision::{expect_brief_run, on_abort, safepoint, start_time_limit, supervise};
pub use watchdog::start_watchdog;
pub use worker::Cause;
