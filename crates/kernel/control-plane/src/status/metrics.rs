//! Metrics for the health conditions, for this node's replicas, and for their disk.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::v1::HealthFinding;
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::ShardReport;
use cirrus_routing::RequestPath;
use metrics::Unit;

use super::LocalStatus;
use super::survey::Surveyor;
use crate::backstop::Backstop;
use crate::health::Condition;

/// How often a node records its metrics while it is not ready. After a restart, it would otherwise
/// still count as down when the next node stops, and an alert would take that for a lost majority.
const NOT_READY_INTERVAL: Duration = Duration::from_millis(250);

/// Describes the metrics of this module.
fn describe() {
    metrics::describe_gauge!(
        "cirrus_health_condition",
        "1 if this node sees the health condition, and otherwise 0. The severity is `critical` or \
         `warning`. Labels: `condition`, `severity`."
    );
    metrics::describe_gauge!(
        "cirrus_disk_size_bytes",
        Unit::Bytes,
        "Size of the disk that holds the data directory."
    );
    metrics::describe_gauge!(
        "cirrus_build_info",
        "Always 1. The label shows the node's version. Label: `version`."
    );
    metrics::describe_gauge!(
        "cirrus_feature_level",
        "The cluster's feature level, which rises when an upgrade is finalized. A new node reports \
         0 until it knows the level."
    );
    metrics::describe_gauge!(
        "cirrus_moves_paused",
        "1 after `cirrus cluster pause` has paused moves and splits, and otherwise 0."
    );
    metrics::describe_gauge!(
        "cirrus_moves_running",
        "Replicas that are being moved between nodes, in the whole cluster."
    );
    metrics::describe_gauge!(
        "cirrus_shard_is_leader",
        "1 if this node is the shard's leader, and otherwise 0. Label: `shard`."
    );
    metrics::describe_gauge!(
        "cirrus_shard_term",
        "The shard's Raft term, which grows with every leader election. Label: `shard`."
    );
    metrics::describe_gauge!(
        "cirrus_shard_has_leader",
        "1 if this node knows a leader of the shard, and otherwise 0. Label: `shard`."
    );
    metrics::describe_gauge!(
        "cirrus_replica_lag_entries",
        "Replication lag: log entries that the slowest reachable voting replica lacks. Only the \
         shard's leader reports the lag. Label: `shard`."
    );
    metrics::describe_gauge!(
        "cirrus_shard_missing_replicas",
        "Voting replicas that are unreachable, have lost their data, or have not been created yet. \
         Only the shard's leader reports the count. Label: `shard`."
    );
    metrics::describe_counter!(
        "cirrus_requests_rerouted_total",
        "Requests that were routed again because they reached a shard just after its split."
    );
    metrics::describe_counter!(
        "cirrus_expired_total",
        "Keys, client sessions and internal records that were removed because their TTL had \
         passed. Label: `shard`."
    );
    metrics::describe_gauge!(
        "cirrus_disk_wait_seconds",
        Unit::Seconds,
        "How long the Raft log has been waiting for a write to complete. Several seconds mean that \
         the disk has failed or is overloaded."
    );
    metrics::describe_gauge!(
        "cirrus_state_disk_bytes",
        Unit::Bytes,
        "Disk space that a replica's data takes, without the Raft log. Label: `shard`."
    );
    metrics::describe_gauge!(
        "cirrus_state_memory_bytes",
        Unit::Bytes,
        "Size of the changes to a replica's data that are still in write buffers in memory. Label: \
         `shard`."
    );
}

fn record_size(shard_id: u32, disk_bytes: u64, memory_bytes: u64) {
    metrics::gauge!("cirrus_state_disk_bytes", "shard" => shard_id.to_string())
        .set(disk_bytes as f64);
    metrics::gauge!("cirrus_state_memory_bytes", "shard" => shard_id.to_string())
        .set(memory_bytes as f64);
}

/// The task that records the metrics.
pub(crate) struct StatusMetrics {
    path: RequestPath,
    status: Arc<LocalStatus>,
    surveyor: Arc<Surveyor>,
    backstop: Arc<Backstop>,
    /// The shards that had a replica here in the last round.
    recorded: HashSet<u32>,
}

impl StatusMetrics {
    /// Creates the task. It does nothing until it is started.
    pub(crate) fn new(
        path: &RequestPath,
        status: &Arc<LocalStatus>,
        surveyor: &Arc<Surveyor>,
        backstop: &Arc<Backstop>,
    ) -> Self {
        describe();
        metrics::gauge!("cirrus_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1);
        StatusMetrics {
            path: path.clone(),
            status: status.clone(),
            surveyor: surveyor.clone(),
            backstop: backstop.clone(),
            recorded: HashSet::new(),
        }
    }

    /// Returns what this node finds wrong. Some conditions only show in the answers of all nodes,
    /// for which the catalog's leader alone asks.
    async fn findings(&self) -> Vec<HealthFinding> {
        let mut found = Vec::new();
        if self.path.cluster.leads_catalog() {
            found = self.surveyor.judge(&self.surveyor.survey().await).findings;
            // An alert counts the nodes that are not ready, so each one speaks only for itself.
            found.retain(|finding| finding.condition != Condition::NotReady.name());
        }
        found.extend(self.status.own_findings());
        found.extend(self.backstop.findings());
        found
    }

    fn record_layout(&self) {
        let layout = self.path.cluster.layout();
        metrics::gauge!("cirrus_feature_level").set(self.path.replication.feature_level().number());
        metrics::gauge!("cirrus_moves_paused").set(u8::from(layout.paused));
        let moves = layout.shards.values().flat_map(|shard| &shard.moving);
        metrics::gauge!("cirrus_moves_running").set(moves.count() as f64);
    }

    /// Records the size of each replica, and zero for those that have left since the last round.
    fn record_sizes(&mut self) {
        let mut present = HashSet::new();
        for (shard_id, shard) in self.path.replication.shards() {
            let sizes = shard.state().statistics();
            record_size(shard_id, sizes.disk_bytes, sizes.memory_bytes);
            present.insert(shard_id);
        }
        for shard_id in self.recorded.difference(&present) {
            record_size(*shard_id, 0, 0);
        }
        self.recorded = present;
    }

    fn record_health(&self, shard_id: u32) {
        let set = |name: &'static str, value: u64| {
            metrics::gauge!(name, "shard" => shard_id.to_string()).set(value as f64)
        };

        // Only the leader knows about the replicas. Other nodes record zero, from an empty report.
        let report = match self.path.replication.shard(shard_id) {
            Some(shard) if shard.leads() => shard.report(),
            _ => ShardReport::default(),
        };
        let (reached, down): (Vec<u64>, Vec<u64>) = report.voters.iter().partition(|id| {
            **id == self.path.cluster.node_id() || self.path.replication.is_connected(**id)
        });

        let view = self.path.router.leader_of(shard_id);
        set("cirrus_shard_has_leader", view.leader.is_some().into());
        set("cirrus_shard_is_leader", view.is_here.into());
        set("cirrus_shard_term", view.term);

        let lag = reached.into_iter().map(|id| report.lag(id)).max();
        set("cirrus_replica_lag_entries", lag.unwrap_or(0));

        let not_created = self.replicas_not_created(shard_id, &report);
        let missing = down.len() + report.lost_voters.len() + not_created;
        set("cirrus_shard_missing_replicas", missing as u64);
    }

    /// Returns how many more voters a data shard should have; 0 if the report is empty.
    fn replicas_not_created(&self, shard_id: u32, report: &ShardReport) -> usize {
        let voters = report.voters.len() + report.lost_voters.len();
        if voters == 0 || shard_id == CATALOG_SHARD {
            return 0;
        }
        let wanted = self.path.cluster.layout().replicas_wanted();
        wanted.saturating_sub(voters)
    }
}

impl Task for StatusMetrics {
    const NAME: &str = "recording metrics";
    const CADENCE: Cadence = Cadence::every_ms(5000).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        self.record_layout();
        metrics::gauge!("cirrus_disk_wait_seconds")
            .set(self.path.replication.disk().wait.as_secs_f64());
        self.record_sizes();

        let is_in_cluster = self.path.cluster.info().is_some();
        if is_in_cluster {
            for shard_id in CATALOG_SHARD..=self.path.router.shard_count() {
                self.record_health(shard_id);
            }
        }

        let findings = self.findings().await;
        let is_found = |condition: &Condition| {
            let mut found = findings.iter();
            found.any(|finding| finding.condition == condition.name())
        };
        for condition in Condition::ALL {
            condition.record(is_found(condition));
        }

        if is_found(&Condition::NotReady) {
            return Ok(Next::After(NOT_READY_INTERVAL));
        }
        Ok(Next::Period)
    }
}
