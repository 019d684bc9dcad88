//! A node's storage: the [`NodeLog`] of all its shards, and one [`ShardState`] for each shard.
//!
//! ```text
//!   append, vote ─► NodeLog ─ one queue, one writer thread, one fsync per batch ─► segment files
//!                      └─ tail cache ─► replication and apply read recent entries from memory
//!   committed    ─► ShardState::apply ─► buffer ─ effects + applied id in one batch ─► RocksDB, write-ahead log off
//!                      └─ checkpoint (hard links) ─► a snapshot to send ─► ShardState::install on another node
//! ```
//!
//! The Raft log is also the state's write-ahead log, so the state needs no separate one. This
//! relies on three promises:
//!
//! - **Acknowledged changes are on disk.** The log calls the `done` callback of a change after the
//!   fsync that covers the change, and after the callbacks of all earlier changes to the node's
//!   log. So once a vote is durable, all earlier changes are durable, too.
//! - **The state always consists of exactly the effects of the entries up to its applied id** (the
//!   id of the last entry applied to it), even after a crash. Effects, applied id and membership
//!   are written to RocksDB in one batch, and RocksDB flushes all column families atomically.
//! - **The log is never purged past [`ShardState::flushed`]**, which the caller must ensure. After
//!   a power cut, everything that was only in the state's memory is restored from the log.
//!
//! This crate does not depend on Raft or the network. It treats an entry as an encoded
//! `internal.v1.Entry` message with a term and an index. All methods are synchronous, except for
//! those that use the pool for disk reads. The comment on a method says whether it accesses the
//! disk.
//!
//! This is the last stop on a request's path. Read [`log`](NodeLog) first, and its writer, which
//! every write passes through. Then read [`state`](ShardState), where writes end and reads begin.
//! `cirrus-replication` calls both, and `cirrus-kv` reads the state through its `View`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod durable_files;
mod error;
mod inspection;
mod log;
mod open_files;
mod resources;
mod sealed;
mod state;

pub use durable_files::{
    create_directory, create_scratch_directory, remove_directory, replace_file,
};
pub use error::StorageError;
pub use inspection::{InspectedLog, InspectedState, LoggedReplica};
pub use log::{Done, EncodedEntry, LogConfig, LogState, NodeLog, ShardLog, SyncWatch, fuzz_record};
pub use open_files::STATE_FILES_MIN;
pub use resources::{ScrubConfig, SharedResources, StorageConfig};
pub use sealed::{seal, unseal};
pub use state::{
    Applied, ApplyBatch, Checkpoint, Coverage, DiskWaitTimer, DropProgress, InMemory, Leftovers,
    Miss, PREFETCH_BYTES_TARGET, PinnedState, PrefetchBudget, ScanBudget, Scrub, ShardState,
    SimulatedDamage, StateHash, StateSnapshot, StateStatistics, Visit, WriteLoad,
};
