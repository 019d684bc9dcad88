//! SQL that runs on a private copy of its database, on the shard's leader but off its executor:
//! clients' connections, large changes and large upgrades.
//!
//! ```text
//! connections ─► request ─► transaction ─┐                 ┌─ small ─────────────────┐
//! large: Execute, upgrades ──────────────┴─► target: lock, ┤                         ├─► SqlCommit
//!                                            copy, run     └─ large ─► staged parts ─┘
//! one-shot transactions ─► the executor, unless that declines
//! the executor's own writes ─► gate ─► the shard's scheduler, which has the locks
//! ```
//!
//! # A transaction that spans requests
//!
//! The client carries its connection's state: each request has the state from the previous
//! response. Here are that state's handle and sequence in a transaction that loses two responses.
//!
//! ```text
//!    statement  request   the leader                                              response
//! 1  BEGIN      none, 0   locks the database, sends Step::Begin, makes a copy,    7f3a, 1
//!                         and keeps all that under a new random handle
//! 2  INSERT     7f3a, 1   runs it on the copy, and sends nothing to the shard     7f3a, 2 (lost)
//! 3  INSERT     7f3a, 1   sees that it repeats the last request, runs nothing     7f3a, 2
//! 4  COMMIT     7f3a, 2   sends Step::Change with the pages, the response and     none, 3 (lost)
//!                         the request id 7f3a; unlocks, and forgets 7f3a
//! 5  COMMIT     7f3a, 2   does not know 7f3a, sends Step::Abort with the request  none, 3
//!                         id 7f3a, and gets the response that 4 has stored
//! ```
//!
//! Had another node become the leader after request 3, request 4 would have gone the way of 5. Its
//! `Step::Abort` would have been the first to use the id, and the client would have got
//! TRANSACTION_ABORTED.
//!
//! A planned hand-over or split therefore first lets open transactions end, and makes new ones wait
//! (`Shard::quiesce`).
//!
//! Invariants:
//! - A statement that belongs to a transaction never runs outside it. If the leader does not have
//!   the transaction, all its statements fail until the client ends it.
//! - A transaction only goes on for a client that has the state from its last response.
//! - A transaction's handle is the request id of its commit. Before a client is told that nothing
//!   was written, that id is used up.
//! - A request that is dropped takes its transaction with it, and so leaves nothing half done.
//! - A change is stored by one command, and only if the database is still as it was when the copy
//!   was made. Correctness therefore does not rest on the lock, which is only in the leader's
//!   memory.
//!
//! The lock is not put off until the first write. Earlier reads could then be outdated, and ORMs do
//! not retry.

mod connections;
mod gate;
mod idle_connections;
mod large;
mod last_exchange;
mod request;
mod server_connection;
mod staged_set;
mod target;
mod transaction;

pub(crate) use self::connections::SqlConnections;
pub(crate) use self::gate::Gate;
pub(crate) use self::idle_connections::IdleConnections;
pub(crate) use self::large::{RunningUpgrade, Upgrade};
pub use self::request::only_refuses_one_shot;
