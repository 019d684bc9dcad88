//! Builds, starts and stops a node: its kernel, and the [`Features`] on it.

mod config;
mod open;

use std::sync::Arc;
use std::time::Duration;

use cirrus_control_plane::{ControlPlane, ControlPlaneConfig};
use cirrus_evaluator::Evaluators;
use cirrus_gateway::{Records, RightsCatchUp};
use cirrus_platform::tasks::Tasks;
use cirrus_proto::Failure;
use cirrus_replication::Replication;
use cirrus_routing::{ClusterView, RequestPath, Router};
use cirrus_transactions::{Coordinator, Resolver};

pub use self::config::NodeConfig;
use self::open::{Opened, disk_usage_of, open};
use crate::features::{self, Features, HealthReporters};

/// A running node. It only holds the parts, and none of them depends on it.
pub struct ClusterNode {
    pub(crate) path: RequestPath,
    pub(crate) records: Arc<Records>,
    pub(crate) features: Features,
    control: Arc<ControlPlane>,
    tasks: Arc<Tasks>,
    /// The tasks that requests need, and that therefore go on while the node hands over its shards.
    serving: Tasks,
}

impl ClusterNode {
    /// Opens the node's storage and starts its replicas. A new node then creates or joins a cluster
    /// in the background. Until that is done, its status says what the node is waiting for.
    ///
    /// # Errors
    /// INVALID_FIELD for an invalid setting, NODE_CONFLICT for a data directory that is incomplete
    /// or belongs to another node, INTERNAL if storage cannot be opened.
    pub async fn start(mut config: NodeConfig) -> Result<Arc<ClusterNode>, Failure> {
        let Opened {
            replication,
            evaluators,
            feature_evaluators,
            limits,
            identity_file,
            identity,
            wanted_replicas,
        } = open(&mut config)?;
        let tasks = Arc::new(Tasks::default());
        let serving = Tasks::default();

        let connector = config.machine.connector.clone();
        let path = RequestPath::new(replication, evaluators, connector, limits, config.sql);
        let records = Records::new(&path);
        let monitor = path.evaluators.monitor();
        Coordinator::start(
            &path.cluster,
            &path.router,
            &path.replication,
            monitor,
            &serving,
        );

        let reporters = HealthReporters::new(&config, &path, &records);
        let disk = &config.machine.disk;
        let control_config = ControlPlaneConfig {
            membership: config.membership(),
            reported: config.reported(),
            identity_file,
            disk: disk.clone(),
            data_dir: config.data_dir.clone(),
            disk_usage: disk_usage_of(disk.clone(), config.data_dir.clone()),
            health_sources: [reporters.sources(), config.health_sources.clone()].concat(),
            linter: features::LINTER,
        };
        let control = ControlPlane::new(&path, control_config, &tasks, &serving);
        let features = Features::new(&config, &path, &control, feature_evaluators, reporters);

        control
            .start(&path, identity, wanted_replicas, &tasks)
            .await?;
        tasks.start(RightsCatchUp(records.clone()));
        tasks.start(Resolver::new(&path.router, &path.replication));
        tasks.spawn(
            "cleaning up after calls and queries",
            path.evaluators.clone().evict_periodically(),
        );
        features.start(&path, &tasks, &serving);

        Ok(Arc::new(ClusterNode {
            path,
            records,
            features,
            control,
            tasks,
            serving,
        }))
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
