//! Makes the node a member of a cluster: finds the shards' leaders, admits nodes, and decides where replicas belong.
//!
//! Each part is a type that owns its fields, and gets the parts that it uses when it is created. `cirrus-node` puts them together
//! ([decision 63](../../../../docs/decisions/0063-a-node-is-made-of-parts.md)). No part uses one in a row above it:
//!
//! ```text
//! recovery/       Recovery, RestoreLock            forwarded_commands   ForwardedCommands
//! membership/     Membership, Registrar            placement/           Placement, Planner, Reconciler, LayoutEditor
//! status/         LocalStatus, Surveyor            verification         Verifier
//! definitions/    Definitions, ScheduleRunner      databases/, calls/   Databases, Calls
//! timers/         Timers, TimerRunner
//! replicas/       ReplicaReader, the sweeps        catalog_watcher      CatalogWatcher
//! routing/        Router                           planning/            pure functions that choose moves and splits
//! view            ClusterView                      peers, identity      PeerClient, IdentityFile
//! ```
//!
//! [`Tasks`] runs all background work. Where a part needs something from `cirrus-history` or `cirrus-security-admin`, which are above this
//! crate, it declares a small trait: [`HealthSource`], [`CertifiedCluster`], [`ArchiveProbe`], [`SecurityRecovery`].
//!
//! Invariants:
//! - A command is retried only if its failure proves that nothing happened, or if its request id prevents a second effect.
//! - After the upload of a procedure library is acknowledged, no call through any node runs an older version (`definitions/libraries.rs`).
//! - A data directory always belongs to the same node of the same cluster.
//!
//! Next stop on a request's path: `cirrus-replication`, whose executor calls `cirrus-evaluator`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod backstop;
mod calls;
mod catalog_watcher;
mod databases;
mod definitions;
pub mod doctor;
mod forwarded_commands;
mod health;
mod identity;
mod membership;
mod peers;
mod placement;
mod planning;
mod recovery;
mod replicas;
mod rollouts;
mod routing;
mod status;
mod tasks;
mod timers;
mod trace_context;
mod verification;
mod view;
mod wording;

pub use backstop::{Backstop, QuarantineFile};
pub use calls::Calls;
pub use catalog_watcher::CatalogWatcher;
pub use cirrus_replication::Timing;
pub use databases::Databases;
pub use definitions::Definitions;
pub use definitions::schedule_runner::ScheduleRunner;
pub use definitions::schemas::MigrationProgress;
pub use forwarded_commands::ForwardedCommands;
pub use health::HealthSource;
pub use identity::{FORMAT_VERSION as DATA_FORMAT, IdentityFile, directory_owner};
pub use membership::registrar::Registrar;
pub use membership::{CertifiedCluster, Membership, MembershipConfig};
pub use peers::PeerClient;
pub use placement::Placement;
pub use placement::layout_editor::LayoutEditor;
pub use placement::planner::Planner;
pub use placement::reconciler::Reconciler;
pub use planning::check_zone;
pub use recovery::peers::RecoveryPeers;
pub use recovery::reconciliation::{Reconciliation, SecurityRecovery};
pub use recovery::restore_lock::RestoreLock;
pub use recovery::{ArchiveProbe, Recovery};
pub use replicas::creation::ReplicaCreator;
pub use replicas::expiry::ExpirySweep;
pub use replicas::leftovers::LeftoverSweep;
pub use replicas::reader::{REQUEST_TIMEOUT, ReplicaReader, check_cursor, read_page};
pub use replicas::removal::ReplicaRemoval;
pub use replicas::split_reasons::SplitReasons;
pub use replicas::trends::Trends;
pub use rollouts::Rollouts;
pub use rollouts::runner::RolloutRunner;
pub use routing::{Queued, Route, Routed, Router, unexpected};
pub use status::metrics::StatusMetrics;
pub use status::survey::{Survey, Surveyor};
pub use status::{LocalStatus, ReportedConfig};
pub use tasks::{Cadence, Next, Task, Tasks, log_failure};
pub use timers::Timers;
pub use timers::runner::TimerRunner;
pub use verification::Verifier;
pub use view::{ClusterInfo, ClusterView};
