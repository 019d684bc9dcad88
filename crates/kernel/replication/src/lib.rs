//! Runs Raft for every shard of a node. Contains everything that uses openraft, and the shard
//! executor.
//!
//! This crate owns the groups ([`Replication`], [`Shard`]), the links between nodes, the executor
//! that turns commands into proposals, and the state machine that applies them. It contains no Lua,
//! SQL or public API: an [`Evaluator`] runs commands, using the engine's `Transaction`.
//!
//! | folder | contents |
//! | --- | --- |
//! | `replication` | all replicas of the node: starts, restarts and removes them, and answers peers' requests to them |
//! | `shard` | one replica: its mailbox, executor, reads and members |
//! | `raft` | openraft's types and traits: log, state machine and network |
//! | `snapshot` | takes and sends snapshots, and decides how much log to keep |
//! | `transport` | links and gRPC connections to other nodes, and what is known about these peers |
//! | `health` | the condition of clocks, disks, processors and links |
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
//! - A proposal takes effect only in the term in which it was evaluated, and only if everything
//!   that it was based on took effect.
//! - openraft's own types are never sent to other nodes or stored on disk: `convert` translates
//!   them.
//!
//! docs/internals/replication.md explains the design.
//!
//! Next, read `cirrus-evaluator`, which this crate calls through the trait [`Evaluator`], and then
//! `cirrus-storage`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod cold_reads;
mod errors;
mod health;
mod node;
mod raft;
mod replication;
mod shard;
mod snapshot;
mod state_view;
mod timing;
mod transport;

pub use cold_reads::{ImpatientView, MissedKeys};
pub use errors::Malformed;
pub use health::clock::{NodeClock, ShardClock, wall_clock};
pub use health::connectivity::Connectivity;
pub use health::disk_health::DiskHealth;
pub use health::disk_space::ReadDiskUsage;
pub use health::speed::NodeSpeed;
pub use node::{Incarnation, Node};
pub use replication::{
    EXTENDED_HAND_OVER_MAX, MakeEvaluator, Replication, ReplicationConfig, WantedReplica,
};
pub use shard::batcher::is_final;
pub use shard::evaluator::{Attempt, Evaluated, Evaluator, Outcome};
pub use shard::executor::TIMER_NOTICE_MS;
pub use shard::load::{BusyTime, Load};
pub use shard::mailbox::{CommandResult, Executed, PipelineId};
pub use shard::scheduler::LocalLock;
pub use shard::transactions::{Contention, ContentionMeter, Handover, OpenTransaction, RunOutcome};
pub use shard::{
    ArrivalMark, LeaderView, LockOutcome, LogTail, Quiesced, Quiescence, Shard, ShardReport,
    Submitted, TransactionPermit,
};
pub use state_view::{BriefView, MemoryView, OwnedSnapshot, SealedView, SnapshotView, StateView};
pub use timing::Timing;
pub use transport::channel::{Windows, channel};
pub use transport::node_channels::{Destination, NodeChannel, NodeChannels, Recipient};
pub use transport::peer_records::knows_of_other_nodes;
pub use transport::wire::{MESSAGE_BYTES_MAX, fuzz_link};
