//! Makes the node a member of a cluster: finds the shards' leaders, and maintains the cluster.
//!
//! This crate routes requests to their shard's leader (`routing`, `forward`), serves requests that span shards or nodes (`requests`),
//! decides where replicas belong (`survey`, `planning`), joins or creates a cluster, and maintains the shards that the node leads
//! (`upkeep`). It writes backups (`backup`), and reads and restores the past (`history`), and keeps roles, certificates and keys
//! (`security`). `cirrus-evaluator` runs the shards' commands.
//! This crate does not depend on the gRPC handlers.
//!
//! Invariants:
//! - A command is retried only if its failure proves that nothing happened, or if its request id prevents a second effect.
//! - After the upload of a procedure library is acknowledged, no call through any node runs an older version (`requests/libraries.rs`).
//! - A data directory always belongs to the same node of the same cluster.
//!
//! Next stop on a request's path: `cirrus-replication`, whose executor calls `cirrus-evaluator`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod backup;
mod command_shard;
pub mod doctor;
mod forward;
mod history;
mod node;
mod planning;
mod readiness;
mod requests;
mod routing;
mod security;
mod shard_map;
mod start;
mod stop;
mod survey;
pub mod trace_context;
mod upkeep;

pub use cirrus_replication::Timing;
pub use history::{Follower, RestoreProgress, fuzz_position};
pub use node::{ClusterNode, NodeConfig};
pub use planning::check_zone;
pub use requests::MigrationProgress;
pub use routing::Queued;
pub use routing::{Route, Routed};
pub use security::{ClusterKeys, KeyService, SecurityConfig};
pub use upkeep::identity::FORMAT_VERSION as DATA_FORMAT;
