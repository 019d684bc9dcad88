//! Reads a shard's data from this node's replica, outside the shard's executor.
//!
//! ```text
//! Get, Scan, lists ──► query ── unless it is brief ─┐
//! a read-only call ──► query ───► calls ────────────┴─► pool: threads for reads that block
//! any other query ───► query ───► a feature
//! ```
//!
//! Single keys that are not in memory are read through `disk`, many at a time.
//!
//! A read that needs several shards runs in `across_shards`, with what the others' `fetch` answers.
//! Like the reads in `brief`, it arrives as a command, and `command` runs it.

mod across_shards;
mod brief;
mod calls;
mod command;
mod disk;
mod fetch;
mod kill_on_drop;
mod outcome;
mod query;
mod timed;

pub use self::across_shards::SnapshotRead;
pub(crate) use self::calls::{Reader, call_reply};
pub use self::command::{CommandRead, ReadRun, check_rights};
pub use self::kill_on_drop::KillOnDrop;
pub use self::outcome::ReadOutcome;
pub(crate) use self::query::ScanPageCounters;
pub use self::query::await_consistency;
