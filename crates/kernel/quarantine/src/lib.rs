//! Refuses to run users' code again after it has crashed or ignored its time limit.
//!
//! All users' Lua and SQL on a node runs through [`Quarantine::run`], with a [`Suspect`] that says
//! whose it is. If the code must be aborted, that is an *incident*. Until an operator lifts it, a
//! crash blocks the same kind of code:
//!
//! | crashes | are enough to block |
//! | --- | --- |
//! | one | the same caller, for the same user or with the same request |
//! | of one caller, for 3 users | that caller |
//! | without a caller, as in timers, for 8 users | all users |
//! | of 8 end users: subjects of JWTs, or one account's tokens for single users | all those end users |
//!
//! So one user's poisoned data costs the others little, and new keys or new identities cannot cause
//! restarts without end.
//!
//! Mere data can cause a stall, so the caller may be innocent. A stall blocks the same caller for
//! the same user, and expires. Only a caller who sends the code itself is blocked for all users,
//! after 3 stalls. Blocking a user for all callers would let a stranger aim a stall at others,
//! through a shared function.
//!
//! This crate has no I/O. `cirrus-control-plane` stores the incidents, exchanges them with the
//! other nodes, and decides when to restart.

mod incidents;
mod quarantine;
mod suspect;

pub use cirrus_guarded_stack::Cause;
pub use incidents::{Incidents, describe};
pub use quarantine::{Leak, Quarantine, QuarantineSettings, Taint, simulate_faults};
pub use suspect::{Code, Suspect};
