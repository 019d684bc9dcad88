//! SQL that runs on a private copy of its database, on the shard's leader but off its executor:
//! clients' connections, large changes and large upgrades
//! ([decision 79](../../../../../docs/decisions/0079-transactions-run-on-private-copies.md)).
//!
//! ```text
//! connections ─► transaction ─┐                 ┌─ small ─────────────────┐
//! large: Execute, upgrades ───┴─► target: lock, ┤                         ├─► one SqlCommit, if the database is unchanged
//!                                 copy, run     └─ large ─► staged parts ─┘
//! the executor's own writes ─► gate ─► the shard's scheduler, which has the locks
//! ```

mod connections;
mod gate;
mod large;
mod last_exchange;
mod target;
mod transaction;

pub use self::connections::SqlConnections;
pub(crate) use self::gate::Gate;
pub(crate) use self::large::LargeChanges;
pub(crate) use self::target::{CopyContext, erasures_of};
