//! The cluster's history: backups and the archive, the stream of changes, reads of the past, and
//! restores.
//!
//! The log is the history. This crate reads it through the `ReplicaReader` of `cirrus-routing`, and
//! writes through its `Router`. `cirrus-archive` owns the files.
//!
//! ```text
//! replicas' logs and states ─► backup/ ─► the archive ─► restore/ ─► an empty cluster
//!            │                                 │
//!            └─────────► log_reader ◄──────────┘
//!                           ├─► changes/    the stream of changes
//!                           └─► past/       a key or a database at a moment ─► user_restore/
//! ```
//!
//! `transactions/` has what all of them must know about transactions across shards. [`History`]
//! builds the parts, and `operations/` has their methods.
//!
//! It does not depend on `cirrus-security-admin`: a restore says what it needs from there in
//! [`SecurityRestore`].
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a request contains those of the gateway.
#![recursion_limit = "256"]

mod backup;
mod changes;
mod history;
mod listing;
mod log_reader;
mod operations;
mod past;
mod restore;
mod token;
mod transactions;
mod user_restore;

pub use backup::BackupSupervisor;
pub use backup::archiver::Archivers;
pub use backup::requests::Backups;
pub use changes::ChangeFeed;
pub use changes::position::fuzz_position;
pub use changes::subscription::{HasRoom, Subscription};
pub use changes::watchers::{MeteredMessage, metered};
pub use history::{History, SecurityHooks};
pub use past::Past;
pub use restore::{ClusterRestore, SecurityRestore};
pub use user_restore::UserRestore;
