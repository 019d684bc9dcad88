//! Builds, starts and stops a node's kernel. A start has these steps, between which `features`
//! attaches its parts: [`DataDirectory::check`], [`DataDirectory::open`], [`ClusterNode::new`],
//! [`ClusterNode::start`].

mod config;
mod open;
mod services;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use cirrus_control_plane::{ControlPlane, ControlPlaneConfig, HealthSource, Linter};
use cirrus_evaluator::Evaluators;
use cirrus_gateway::{Records, RightsCatchUp};
use cirrus_platform::tasks::Tasks;
use cirrus_proto::Failure;
use cirrus_replication::Replication;
use cirrus_routing::{ClusterView, RequestPath, Router};
use cirrus_transactions::{Coordinator, Resolver};

pub use self::config::NodeConfig;
pub(crate) use self::open::DataDirectory;
use self::open::{Opened, Startup, disk_usage_of};
pub(crate) use self::services::Services;

/// A node's kernel. It only holds the parts, and none of them depends on it.
pub struct ClusterNode {
    pub(crate) path: RequestPath,
    pub(crate) records: Arc<Records>,
    pub(crate) tasks: Arc<Tasks>,
    /// The tasks that requests need, and that therefore go on while the node hands over its shards.
    pub(crate) serving: Tasks,
    control: Arc<ControlPlane>,
}

impl ClusterNode {
    /// Builds the control plane, whose status also includes the reports of `health_sources`.
    pub(crate) fn new(
        config: &NodeConfig,
        opened: Opened,
        health_sources: Vec<Arc<dyn HealthSource>>,
        linter: Linter,
    ) -> (Arc<ClusterNode>, Startup) {
        let path = opened.path;
        let tasks = Arc::new(Tasks::default());
        let serving = Tasks::default();
        Coordinator::start(&path, path.evaluators.monitor(), &serving);

        let disk = &config.machine.disk;
        let control_config = ControlPlaneConfig {
            membership: config.membership(),
            reported: config.reported(),
            identity_file: opened.identity_file,
            disk: disk.clone(),
            data_dir: config.data_dir.clone(),
            disk_usage: disk_usage_of(disk.clone(), config.data_dir.clone()),
            health_sources: [health_sources, config.health_sources.clone()].concat(),
            linter,
        };
        let node = ClusterNode {
            control: ControlPlane::new(&path, control_config, &tasks, &serving),
            records: opened.records,
            path,
            tasks,
            serving,
        };
        (Arc::new(node), opened.startup)
    }

    /// Starts the replicas. A new node then creates or joins a cluster in the background. Until
    /// that is done, its status says what the node is waiting for.
    ///
    /// # Errors
    /// NODE_CONFLICT if the settings do not fit the node's cluster, INTERNAL if storage fails.
    pub(crate) async fn start(&self, startup: Startup) -> Result<(), Failure> {
        let ClusterNode { path, tasks, .. } = self;
        self.control
            .start(path, startup.identity, startup.wanted_replicas, tasks)
            .await?;

        tasks.start(RightsCatchUp(self.records.clone()));
        tasks.start(Resolver::new(path));
        tasks.spawn(
            "cleaning up after calls and queries",
            path.evaluators.clone().evict_periodically(),
        );
        Ok(())
    }

    /// The first of three steps that stop the node: ends its tasks, and hands over the leadership
    /// of every shard that has another reachable voter. The node continues as a follower, and
    /// forwards requests to the new leaders.
    pub async fn hand_over(&self, timeout: Duration) {
        self.tasks.stop();
        self.control.placement.hand_over(timeout).await;
    }

    /// From now on, immediately refuses requests to shards without a leader. Also ends requests
    /// whose commit is waiting for a quorum that cannot be reached.
    pub async fn turn_away_leaderless(&self) {
        self.router().stop_waiting_for_leaders();
        self.replication().stop_stranded().await;
    }

    /// Stops the Raft groups, and flushes their state to disk. Later requests are refused.
    pub async fn shutdown(&self) {
        self.router().stop_waiting_for_leaders();
        self.replication().shutdown().await;
        self.serving.stop();
    }

    /// Returns the node's Raft groups.
    #[inline]
    pub fn replication(&self) -> &Arc<Replication> {
        &self.path.replication
    }

    /// Returns the evaluators of the node's shards.
    #[inline]
    pub fn evaluators(&self) -> &Arc<Evaluators> {
        &self.path.evaluators
    }

    /// Returns what the node knows about its cluster: nodes, limits, the time.
    #[inline]
    pub fn cluster(&self) -> &Arc<ClusterView> {
        &self.path.cluster
    }

    /// Returns the part that takes commands and queries to the shards' leaders.
    #[inline]
    pub fn router(&self) -> &Arc<Router> {
        &self.path.router
    }

    /// Returns the parts that keep the cluster in shape, and report its status.
    #[inline]
    pub fn control(&self) -> &Arc<ControlPlane> {
        &self.control
    }
}
