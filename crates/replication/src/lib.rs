//! Runs Raft for every shard of a node. Contains everything that uses openraft, and the shard executor.
//!
//! This crate owns the groups ([`Replication`], [`Shard`]), the links between nodes, the executor that turns commands into proposals, and
//! the state machine that applies them. It contains no Lua, SQL or public API: an [`Evaluator`] runs commands, using the engine's
//! `Transaction`.
//!
//! The path of a write through this crate:
//!
//! ```text
//! Shard::execute ─► mailbox ─► executor: evaluate, propose ─► openraft: append + fsync here (log),
//!   replicate (network, link ─► serve on the peers) ─► committed ─► state_machine: apply ─► reply
//! ```
//!
//! Invariants:
//! - A reply is only sent after its proposal has been fsynced by a quorum and applied on this node.
//! - Followers never evaluate commands. What they apply depends only on the log and the state.
//! - A proposal takes effect only in the term in which it was evaluated, and only if everything that it was based on took effect.
//! - openraft's own types are never sent to other nodes or stored on disk: `convert` translates them.
//!
//! Next, read `cirrus-evaluator`, which this crate calls through the trait [`Evaluator`], and then `cirrus-storage`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod append_window;
mod applied_index;
mod backoff;
mod channel;
mod clock;
mod completions;
mod connectivity;
mod contacts;
mod convert;
mod disk_health;
mod disk_space;
mod evaluation;
mod evaluator;
mod executor;
mod failover;
mod followers;
mod groups;
mod leader_contact;
mod leaders;
mod lease;
mod link;
mod links;
mod load;
mod log;
mod mailbox;
mod membership;
mod network;
mod node;
mod node_channels;
mod outbox;
mod ownership;
mod peer_records;
mod peers;
mod positions;
mod read_index;
mod replication;
mod retention;
mod serve;
mod shard;
mod sleep;
mod snapshot;
mod snapshot_transfer;
mod split;
mod state_hash;
mod state_machine;
mod state_view;
#[cfg(test)]
mod storage_suite;
mod timing;
mod transfer_budget;
mod trimming;
mod types;
mod wire;

pub use backoff::Backoff;
pub use channel::{Windows, channel};
pub use clock::{NodeClock, ShardClock, wall_clock};
pub use connectivity::Connectivity;
pub use convert::Malformed;
pub use disk_health::DiskHealth;
pub use disk_space::ReadDiskUsage;
pub use evaluation::is_final;
pub use evaluator::{Evaluated, Evaluator, Place, Stopped};
pub use load::Load;
pub use mailbox::{CommandResult, Executed};
pub use node::{Incarnation, Node};
pub use node_channels::{NodeChannel, NodeChannels, Recipient};
pub use replication::{MakeEvaluator, Replication, ReplicationConfig, WantedReplica};
pub use shard::{LeaderView, Shard, ShardReport, Submitted};
pub use state_view::{MemoryView, SnapshotView, StateView};
pub use timing::Timing;
pub use wire::{LINK_FIRST_BYTE, MESSAGE_BYTES_MAX, fuzz_link};
