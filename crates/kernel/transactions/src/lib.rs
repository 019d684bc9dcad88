//! Coordinates transactions across shards, and finishes those whose coordinator has failed.
//!
//! ```text
//! a shard's executor ── Handover ─► coordinator ─► home_queue ─► concurrency ─► attempt: Lock, run, Lock, run, … ─► the client's answer
//!                                                                                  │
//! stored locks and commit records ─► resolver ──────────────────────────────► completion: Resolve, Unlock, ForgetCommit
//! ```
//!
//! `cirrus-kv` owns what the shards store, and `cirrus-replication` decides who waits for a lock.
//! This crate only sends commands. `docs/internals/transactions.md` explains the protocol.
//!
//! Invariants:
//! - Locks are released without their writes only once their transaction cannot commit any more.
//! - A commit record is deleted only after every shard with one of its locks has answered a
//!   Unlock.
//! - Another shard's errors about leaders never reach the client, whose next attempt must still go
//!   to the home shard.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod attempt;
mod completion;
mod concurrency;
mod coordinator;
mod home_queue;
mod progress;
mod resolver;
mod spans;

pub use coordinator::Coordinator;
pub use resolver::Resolver;
