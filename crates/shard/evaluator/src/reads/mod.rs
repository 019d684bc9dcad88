//! Reads a shard's data from this node's replica, outside the shard's executor.
//!
//! ```text
//! Get, Scan, lists ───────► query ── unless it is brief ─────┐
//! a read-only call ───────► query ───► calls ────────────────┤
//! Query, Describe, List ──► query ───► databases ────────────┴─► pool: threads for reads that block, each on one snapshot
//! QueryStream ────────────► streams, for as long as the client takes rows
//! ```
//!
//! A read that needs several shards runs in `across_shards`, with what the others' `fetch` answers.
//! Like the reads in `redis`, it arrives as a command, and `command` runs it.

mod across_shards;
mod calls;
mod command;
mod databases;
mod fetch;
mod fleet;
mod key_counts;
mod kill_on_drop;
mod outcome;
mod query;
pub(crate) mod redis;
mod streams;
mod timed;

pub use self::across_shards::SnapshotRead;
pub(crate) use self::calls::ReadCalls;
pub use self::command::ReadRun;
pub(crate) use self::databases::SqlReads;
pub use self::databases::{check_user, export_database};
pub(crate) use self::key_counts::KeyCounts;
pub use self::kill_on_drop::KillOnDrop;
pub use self::outcome::ReadOutcome;
pub use self::query::await_consistency;
pub(crate) use self::query::{Reader, ScanPageCounters};
pub(crate) use self::streams::QueryStream;
pub(crate) use command::check_rights;
