//! Runs the timers and messages of the shards that this node leads (`runner`, `worker`, `batches`),
//! and serves operators' requests about them: here, and in `controls` those that change the
//! catalog. `monitor` counts the ones that need an operator. `evaluation` is what the shards'
//! executors do for all of these.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod batches;
mod controls;
mod evaluation;
mod jobs;
mod monitor;
mod operations;
mod runner;
mod service;
mod time_slices;
mod worker;

use std::sync::Arc;

use cirrus_auth::Action;
use cirrus_control_plane::jobs::Jobs;
use cirrus_gateway::Gateway;
use cirrus_platform::tasks::Tasks;
use cirrus_proto::v1::JobKind;
use cirrus_routing::RequestPath;

pub use self::evaluation::TimerFeature;
use self::monitor::Census;
use self::runner::TimerRunner;
pub use self::service::Timers;

impl Timers {
    /// Starts the tasks that run the due timers and messages, change many, and count the failed.
    pub fn start(self: &Arc<Self>, path: &RequestPath, jobs: &Jobs, tasks: &Tasks) {
        tasks.start(TimerRunner::new(path));
        jobs.run(self, tasks);
        jobs.show(self, Action::Upload, &[JobKind::Timers]);
        tasks.start(Census(self.clone()));
    }

    /// Registers the methods about timers and messages.
    pub fn register(self: &Arc<Self>, gateway: &mut Gateway) {
        operations::register(gateway, self);
    }
}
