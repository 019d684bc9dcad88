//! A shard's side of transactions across shards.
//!
//! ```text
//!                       ┌─ met a lock ───────────► waits, until its Unlock
//! evaluate ─► scheduler ┤
//!    ▲                  └─ missed another shard ─► handover ─► the coordinator (cirrus-transactions)
//!    └──────────────────────────── run ◄────────────────────────────┘
//! ```

mod contention;
mod handover;
mod locked;
pub(crate) mod open;
pub(crate) mod run;
mod validation;

pub use self::contention::{Contention, ContentionMeter};
pub use self::handover::Handover;
pub use self::run::{OpenTransaction, RunOutcome};
