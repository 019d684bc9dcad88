//! Keeps the cluster in shape: admits nodes, decides where replicas belong, runs timers and
//! schedules, and reports the status.
//!
//! Each part is a type that owns its fields, and gets the parts that it uses when it is created.
//! `cirrus-node` puts them together
//! ([decision 63](../../../../docs/decisions/0063-a-node-is-made-of-parts.md)). All of them reach
//! shards and nodes through `cirrus-routing`. No part uses one in a row above it:
//!
//! | module | parts | what they do |
//! | --- | --- | --- |
//! | `recovery` | [`Recovery`], [`RestoreLock`] | go on with a minority; close the cluster for a restore |
//! | `membership` | [`Membership`], [`Registrar`] | found or join a cluster; admit others |
//! | `migration` | [`LevelMigration`], [`TagIndexBackfill`] | bring the data of earlier releases up to date |
//! | `placement` | [`Placement`], [`Planner`], [`Reconciler`] | move and split shards; settings and upgrades |
//! | `debugging` | [`Debugging`] | changes the log's filter; collects a debug bundle |
//! | `backstop` | [`Backstop`] | restarts a node whose users' code has crashed |
//! | `stops` | [`StopLeases`], [`StopOrders`] | decide when this node may stop; stop or restart it on request |
//! | `status`, `verification` | [`LocalStatus`], [`Surveyor`], [`Verifier`] | report on nodes; compare replicas |
//! | `definitions`, `rollouts` | [`Definitions`], [`ScheduleRunner`], [`Rollouts`] | libraries, schedules and schemas |
//! | `backfills` | [`BackfillRunner`] | calls a procedure for each user |
//! | `timers` | [`Timers`], [`TimerRunner`], [`TimerUpkeep`], [`TimerMonitor`] | timers and messages |
//! | `replicas`, `catalog_watcher` | the sweeps, [`CatalogWatcher`] | create, clean and remove this node's replicas |
//! | `health` | [`Condition`] | lists what can be wrong |
//! | `paced_jobs` | | what the runners of rollouts and backfills share |
//! | `planning` | | pure functions that choose moves and splits |
//!
//! Where a part needs something from `cirrus-history` or `cirrus-security-admin`, which are above
//! this crate, it declares a small trait: [`HealthSource`], [`CertifiedCluster`], [`ArchiveProbe`],
//! [`SecurityRecovery`].
//!
//! Invariants:
//! - After the upload of a procedure library is acknowledged, no call through any node runs an
//!   older version (`definitions/libraries.rs`).
//! - A data directory always belongs to the same node of the same cluster.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod backfills;
mod backstop;
mod catalog_watcher;
mod debugging;
mod definitions;
pub mod doctor;
mod forwarded_commands;
mod health;
mod identity;
mod membership;
mod migration;
mod paced_jobs;
mod placement;
mod planning;
mod recovery;
mod replicas;
mod rollouts;
mod status;
mod stops;
mod timers;
mod verification;
mod wording;

pub use backfills::BackfillRunner;
pub use backstop::{Backstop, QuarantineFile};
pub use catalog_watcher::CatalogWatcher;
pub use cirrus_replication::Timing;
pub use debugging::{Debugging, Telemetry, redaction};
pub use definitions::Definitions;
pub use definitions::canary_rollback::CanaryRollback;
pub use definitions::schedule_runner::ScheduleRunner;
pub use definitions::schema_catch_up::SchemaCatchUp;
pub use forwarded_commands::ForwardedCommands;
pub use health::{Condition, Fault, HealthSource};
pub use identity::{FORMAT_VERSION as DATA_FORMAT, IdentityFile, directory_owner};
pub use membership::registrar::{Registrar, check_may_start_alone};
pub use membership::{CertifiedCluster, Membership, MembershipConfig};
pub use migration::{LevelMigration, TagIndexBackfill};
pub use placement::Placement;
pub use placement::layout_editor::LayoutEditor;
pub use placement::planner::Planner;
pub use placement::reconciler::Reconciler;
pub use planning::check_zone;
pub use recovery::peers::RecoveryPeers;
pub use recovery::reconciliation::{Reconciliation, SecurityRecovery};
pub use recovery::restore_lock::{NO_TOKEN, RestoreChange, RestoreLock};
pub use recovery::{ArchiveProbe, Recovery};
pub use replicas::creation::ReplicaCreator;
pub use replicas::expiry::ExpirySweep;
pub use replicas::leftovers::LeftoverSweep;
pub use replicas::removal::ReplicaRemoval;
pub use replicas::split_reasons::SplitReasons;
pub use replicas::trends::{TrendSampler, Trends};
pub use rollouts::Rollouts;
pub use rollouts::runner::RolloutRunner;
pub use status::metrics::StatusMetrics;
pub use status::survey::{Survey, Surveyor};
pub use status::{LocalStatus, ReportedConfig};
pub use stops::lease::{StopLease, StopLeases};
pub use stops::orders::{InstalledProgram, ProgramVersion, StopOrder, StopOrders};
pub use stops::reports::NodeReports;
pub use timers::Timers;
pub use timers::controls::TimerUpkeep;
pub use timers::monitor::TimerMonitor;
pub use timers::runner::TimerRunner;
pub use verification::Verifier;
