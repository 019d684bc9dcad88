//! Backfills: jobs that call a procedure for each user. The catalog has each job with its progress,
//! and the catalog's leader runs them. `turn` is what a shard does for one user.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod listing;
mod operations;
mod runner;
mod turn;

use std::sync::Arc;

use cirrus_auth::Action;
use cirrus_control_plane::jobs::Jobs;
use cirrus_gateway::Gateway;
use cirrus_platform::tasks::Tasks;
use cirrus_proto::v1::JobKind;
use cirrus_routing::RequestPath;

use self::runner::Backfills;
pub use self::turn::BackfillFeature;

/// Runs and lists the cluster's backfills.
pub fn start(path: &RequestPath, jobs: &Jobs, tasks: &Tasks) {
    let backfills = Arc::new(Backfills { path: path.clone() });
    jobs.run(&backfills, tasks);
    jobs.show(&backfills, Action::Upload, &[JobKind::Backfill]);
}

/// Registers the methods that start, list and change backfills.
pub fn register(gateway: &mut Gateway) {
    operations::register(gateway, &Arc::new(()));
}
