//! Keeps the cluster in shape: admits nodes, decides where replicas belong, runs schedules, and
//! reports the status.
//!
//! Each part is a type that owns its fields, and gets the parts that it uses when it is created.
//! [`ControlPlane`] puts them together, and `operations` has their methods. All parts reach shards
//! and nodes through `cirrus-routing`. No part uses one in a row above it:
//!
//! | module | parts | what they do |
//! | --- | --- | --- |
//! | `recovery` | [`Recovery`], [`RestoreLock`] | go on with a minority; close the cluster for a restore |
//! | `membership` | [`Membership`], [`Registrar`] | found or join a cluster; admit others |
//! | `migration` | `LevelMigration`, `TagIndexBackfill` | bring the data of earlier releases up to date |
//! | `placement` | [`Placement`], `Planner`, `Reconciler` | move and split shards; settings and upgrades |
//! | `debugging` | [`Debugging`] | changes the log's filter; collects a debug bundle |
//! | `backstop` | [`Backstop`] | restarts a node whose users' code has crashed |
//! | `stops` | [`StopLeases`], [`StopOrders`] | decide when this node may stop; stop or restart it on request |
//! | `status`, `verification` | [`LocalStatus`], [`Surveyor`], [`Verifier`] | report on nodes; compare replicas |
//! | `definitions` | [`Definitions`], `ScheduleRunner` | libraries and schedules |
//! | `replicas`, `catalog_watcher` | the sweeps, `CatalogWatcher` | create, clean and remove this node's replicas |
//! | `health` | [`Condition`] | lists what can be wrong |
//! | [`jobs`] | [`Jobs`](jobs::Jobs) | runs and lists long jobs |
//! | `planning` | | pure functions that choose moves and splits |
//!
//! Where a part needs something from a feature, it declares a small trait or takes a function:
//! [`HealthSource`], [`CertifiedCluster`], [`ArchiveProbe`], [`SecurityRecovery`], [`Linter`].
//!
//! Invariants:
//! - After the upload of a procedure library is acknowledged, no call through any node runs an
//!   older version (`definitions/libraries.rs`).
//! - A data directory always belongs to the same node of the same cluster.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod backstop;
mod catalog_watcher;
mod control_plane;
mod debugging;
mod definitions;
pub mod doctor;
mod forwarded_commands;
mod health;
mod identity;
pub mod jobs;
mod membership;
mod migration;
mod operations;
mod placement;
mod planning;
mod recovery;
mod replicas;
mod status;
mod stops;
mod verification;
mod wording;

pub use backstop::Backstop;
pub use cirrus_replication::Timing;
pub use control_plane::{ControlPlane, ControlPlaneConfig};
pub use debugging::{Debugging, Telemetry, redaction};
pub use definitions::{Definitions, Linter};
pub use forwarded_commands::ForwardedCommands;
pub use health::{Condition, Fault, HealthSource};
pub use identity::{IdentityFile, directory_owner};
pub use membership::registrar::{Registrar, check_may_start_alone};
pub use membership::{CertifiedCluster, Membership, MembershipConfig};
pub use placement::Placement;
pub use placement::layout_editor::LayoutEditor;
pub use planning::check_zone;
pub use recovery::peers::RecoveryPeers;
pub use recovery::reconciliation::SecurityRecovery;
pub use recovery::restore_lock::{NO_TOKEN, RestoreChange, RestoreLock};
pub use recovery::{ArchiveProbe, Recovery};
pub use replicas::leftovers::{LeftoverSweep, PageSweep};
pub use status::survey::{Freshness, Survey, Surveyor};
pub use status::timer_warnings::add_timer_counts;
pub use status::{LocalStatus, ReportedConfig};
pub use stops::lease::{StopLease, StopLeases};
pub use stops::orders::{InstalledProgram, ProgramVersion, StopOrder, StopOrders};
pub use verification::Verifier;
