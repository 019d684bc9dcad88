//! Reports the cluster's status from this node's point of view.
//!
//! `readiness` says whether the node can serve, `survey` combines the answers of all nodes,
//! `warnings` finds what is wrong in them, and `metrics` records that for alerts.

pub(crate) mod metrics;
mod readiness;
pub(crate) mod recent_metrics;
pub(crate) mod survey;
pub(crate) mod timer_warnings;
pub(crate) mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use cirrus_platform::cpu_clock;
use cirrus_proto::internal::v1::StoredLayout;
use cirrus_proto::v1::{
    HealthFinding, HotUser, NodeDetails, NodeStatus, ShardStatus, SlotRange, StatusResponse,
};
use cirrus_proto::{CATALOG_SHARD, feature_level};
use cirrus_replication::Shard;
use cirrus_routing::RequestPath;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::warnings::{findings, not_ready_message};
use crate::health::{Condition, HealthSource};
use crate::replicas::split_reasons::SplitReasons;
use crate::replicas::trends::Trends;
use crate::wording::named_shards;

/// Maximum number of hot users that the status names for each shard.
const HOT_USERS_MAX: usize = 5;

/// The settings that a node reports about itself.
pub struct ReportedConfig {
    /// The node's failure zone. May be empty.
    pub zone: String,
    /// Whether it would create a second cluster if it lost its disk.
    pub would_found_alone: bool,
    /// The configured values of the settings that should be the same on all nodes, by name.
    pub shared_settings: BTreeMap<String, u64>,
}

/// The status and the readiness, as far as this node knows them without asking another.
pub struct LocalStatus {
    config: ReportedConfig,
    sources: Vec<Arc<dyn HealthSource>>,
    path: RequestPath,
    trends: Arc<Trends>,
    split_reasons: Arc<SplitReasons>,
    /// Since when each check has found the node not ready; `None` if the last one found it ready.
    unready_since: Mutex<Option<Instant>>,
    is_stopping: AtomicBool,
    /// The number of claims to the stop lease. A node may have several reasons to stop at once.
    stop_claims: AtomicUsize,
}

impl LocalStatus {
    /// Creates a status that reads its sources whenever it is asked.
    pub fn new(
        config: ReportedConfig,
        sources: Vec<Arc<dyn HealthSource>>,
        path: &RequestPath,
        trends: &Arc<Trends>,
        split_reasons: &Arc<SplitReasons>,
    ) -> Arc<Self> {
        Arc::new(LocalStatus {
            config,
            sources,
            path: path.clone(),
            trends: trends.clone(),
            split_reasons: split_reasons.clone(),
            unready_since: Mutex::new(Some(Instant::now())),
            is_stopping: AtomicBool::new(false),
            stop_claims: AtomicUsize::new(0),
        })
    }

    /// Records that the node has begun to stop, so that nobody is told that another one may stop.
    /// Only the node's details say so: clients give up their requests at a node whose status calls
    /// it not ready, and this one still answers them.
    pub fn note_stopping(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
    }

    /// Whether the node has begun to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    pub(crate) fn add_stop_claim(&self) {
        self.stop_claims.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn remove_stop_claim(&self) {
        self.stop_claims.fetch_sub(1, Ordering::SeqCst);
    }

    /// Whether the node has claimed the stop lease, or has begun to stop.
    pub(crate) fn holds_stop_lease(&self) -> bool {
        // A claim ends after the stop has begun. In this order, no reader misses both.
        self.stop_claims.load(Ordering::SeqCst) > 0 || self.is_stopping()
    }

    /// Returns the cluster's nodes and shards. Both lists are empty until the node belongs to a
    /// cluster.
    pub fn status(&self) -> StatusResponse {
        let cluster = self.path.cluster.info();
        let lost_replicas = self.path.replication.lost_replicas();
        let layout = self.path.cluster.layout();
        let nodes = self.node_statuses(&layout);

        self.path.router.notice_splits(&layout);
        let mut shards = Vec::new();
        if let Ok(map) = self.path.router.shard_map() {
            shards.push(self.shard_status(CATALOG_SHARD, None, &layout, &lost_replicas));
            for (shard_id, slots) in map.shards() {
                shards.push(self.shard_status(shard_id, Some(slots), &layout, &lost_replicas));
            }
        }

        StatusResponse {
            cluster_id: cluster
                .map(|cluster| cluster.cluster_id.clone())
                .unwrap_or_default(),
            answering_node_id: self.path.cluster.node_id(),
            feature_level: self.path.replication.feature_level().number(),
            findings: Vec::new(),
            warnings: Vec::new(),
            notes: Vec::new(),
            nodes,
            shards,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            process_cpu_us: cpu_clock::process_time().as_micros() as u64,
            not_ready: self.not_ready().unwrap_or_default(),
        }
    }

    /// Returns what this node's links and the layout say about each member.
    fn node_statuses(&self, layout: &StoredLayout) -> Vec<NodeStatus> {
        let local_id = self.path.cluster.node_id();
        let refusals = self.path.replication.refusals();
        let low_on_space = self.path.replication.low_on_space();
        let disks = self.path.replication.disks();
        let speeds = self.path.replication.speeds();
        let clocks = self.path.replication.clock().peers_ahead_ms();
        let links = self.path.replication.connectivity();

        let mut statuses = Vec::new();
        for (node_id, node) in self.path.cluster.members() {
            let disk = disks.get(&node_id);
            let speed = speeds.get(&node_id).copied().flatten().unwrap_or_default();
            let laid_out = layout.nodes.get(&node_id).cloned().unwrap_or_default();
            let round_trip = self
                .path
                .replication
                .round_trip(node_id)
                .unwrap_or_default();
            statuses.push(NodeStatus {
                node_id,
                address: node.address,
                http_address: node.http_address,
                reachable: node_id == local_id || self.path.replication.is_connected(node_id),
                unreached_node_ids: links.unreached_by(node_id),
                refusal: refusals.get(&node_id).cloned().unwrap_or_default(),
                disk_low: low_on_space.contains(&node_id),
                disk_wait_ms: disk.map_or(0, |disk| disk.wait.as_millis() as u64),
                disk_failed: disk.is_some_and(|disk| disk.has_failed),
                disk_slow: speed.is_disk_slow,
                sync_latency_us: disk.map_or(0, |disk| disk.sync_latency.as_micros() as u64),
                processor_slow: speed.is_processor_slow,
                processor_delay_us: speed.processor_delay.as_micros() as u64,
                clock_ahead_ms: clocks.get(&node_id).copied().unwrap_or(0),
                state: laid_out.state,
                zone: laid_out.zone,
                round_trip_us: round_trip.as_micros() as u64,
                ..NodeStatus::default()
            });
        }
        statuses
    }

    /// Returns the status of this node's replica of a shard or, if none runs, what the node has
    /// heard about the shard. The catalog has no `slots`.
    fn shard_status(
        &self,
        shard_id: u32,
        slots: Option<SlotRange>,
        layout: &StoredLayout,
        lost_replicas: &BTreeMap<u32, String>,
    ) -> ShardStatus {
        if let Some(shard) = self.path.replication.shard(shard_id) {
            return self.replica_status(&shard, slots);
        }

        let problem = lost_replicas.get(&shard_id).cloned().unwrap_or_default();
        let role = if problem.is_empty() { "none" } else { "lost" };
        let view = self.path.router.leader_of(shard_id);
        let wanted = layout.shards.get(&shard_id);
        ShardStatus {
            shard_id,
            slots: Vec::from_iter(slots),
            role: role.to_owned(),
            problem,
            term: view.term,
            leader_node_id: view.leader.map_or(0, |node| node.node_id),
            voters: wanted.map(|shard| shard.voters.clone()).unwrap_or_default(),
            ..Default::default()
        }
    }

    /// Returns the status with this node's details, and the locks in the shards that it leads.
    pub(crate) fn detailed_status(&self) -> StatusResponse {
        let mut status = self.status();

        let local_id = self.path.cluster.node_id();
        let mut nodes = status.nodes.iter_mut();
        if let Some(local) = nodes.find(|node| node.node_id == local_id) {
            local.zone.clone_from(&self.config.zone);
            local.details = Some(self.details(&status.version, &status.not_ready));
        }

        for shard in &mut status.shards {
            if shard.role == "leader" {
                self.add_contention(shard);
            }
        }
        status
    }

    /// Returns what this node finds wrong without asking another one, so also without a quorum.
    pub fn own_findings(&self) -> Vec<HealthFinding> {
        let mut status = self.detailed_status();

        // The rules take a node without details for one that does not answer.
        for node in status.nodes.iter_mut().filter(|node| node.reachable) {
            node.details.get_or_insert_default();
        }
        // Only a voter can tell that a shard's leader is overdue.
        for shard in &mut status.shards {
            let has_replica = self.path.replication.shard(shard.shard_id).is_some();
            shard.electing |= !has_replica || !shard.voters.contains(&status.answering_node_id);
        }
        findings(&status, &self.path.cluster.layout())
    }

    /// Returns what only this node knows about itself.
    fn details(&self, version: &str, not_ready: &str) -> NodeDetails {
        let mut details = NodeDetails {
            version: version.to_owned(),
            feature_level_max: feature_level::MAX,
            starts: self.path.replication.node().starts,
            holds_stop_lease: self.holds_stop_lease(),
            would_found_alone: self.config.would_found_alone,
            not_ready: not_ready.to_owned(),
            damaged_shards: self.path.replication.damaged_shards(),
            idle_processor_percent: self.split_reasons.idle_processor_percent(),
            foreign_node: self.path.replication.foreigner().unwrap_or_default(),
            ..NodeDetails::default()
        };
        if self.is_stopping() {
            "stopping".clone_into(&mut details.not_ready);
        }

        // A value that is set for the cluster overrides the node's configuration.
        let layout = self.path.cluster.layout();
        for (name, configured) in &self.config.shared_settings {
            let in_force = layout.set_value(name).unwrap_or(*configured);
            details.shared_settings.insert(name.clone(), in_force);
        }

        let id = self.path.cluster.node_id();
        if let Some(fault) = self.fault() {
            let message = not_ready_message(id, &fault.reason);
            details.findings.push(fault.condition.finding(message));
        }
        let failed_ids = self.path.replication.recently_failed_shards();
        if !failed_ids.is_empty() {
            let shards = named_shards(&failed_ids);
            let message = format!(
                "{shards} failed on node {id} in the last 30 minutes. The node's log has the reason"
            );
            details
                .findings
                .push(Condition::ReplicaFailed.finding(message));
        }

        for source in &self.sources {
            source.describe(&mut details);
        }
        details
    }

    /// Fills in the locks of a shard that this node leads, and the users who wait most for them.
    fn add_contention(&self, status: &mut ShardStatus) {
        let Some(shard) = self.path.replication.shard(status.shard_id) else {
            return;
        };
        let contention = shard.contention();
        status.locks = contention.locks;
        status.oldest_lock_ms = contention.oldest_lock_ms;
        status.hot_users = contention
            .hot_users
            .into_iter()
            .take(HOT_USERS_MAX)
            .map(|(user, waits)| HotUser { user, waits })
            .collect();
    }

    /// Returns the status of a replica on this node. The catalog has no `slots`.
    pub(crate) fn replica_status(&self, shard: &Shard, slots: Option<SlotRange>) -> ShardStatus {
        let layout = self.path.cluster.layout();
        let report = shard.report();
        let sizes = shard.state().statistics();
        let view = shard.leader().borrow().clone();

        // A leader that has lost its quorum still considers itself the leader. Report it as a
        // candidate, since it does not work.
        let role = if view.is_overdue && report.role == "leader" {
            "candidate"
        } else {
            report.role
        };
        let split_reason = slots
            .and_then(|slots| self.split_reasons.of(slots, &layout))
            .unwrap_or_default();
        let has_leftovers = matches!(shard.stores_leftovers(), Ok(true));
        // A change of members is only certain once its entry is applied.
        let is_changing = report.is_changing || report.membership_index > report.applied_index;
        let lag_entries = report
            .matched
            .keys()
            .map(|node_id| (*node_id, report.lag(*node_id)))
            .collect();

        ShardStatus {
            shard_id: shard.id(),
            slots: Vec::from_iter(slots),
            split_reason: split_reason.text,
            split_is_for_load: split_reason.is_load,
            has_leftovers,
            electing: view.leader.is_none() && !view.is_overdue,
            leader_node_id: view.leader.map_or(0, |node| node.node_id),
            term: report.term,
            changing: is_changing,
            lag_entries,
            entries_per_second: self.trends.entries_per_second(shard.id()),
            voters: report.voters.into_iter().collect(),
            learners: report.learners.into_iter().collect(),
            lost_voters: report.lost_voters.into_iter().collect(),
            voters_awaiting_snapshot: report.voters_awaiting_snapshot.into_iter().collect(),
            last_log_index: report.last_log_index,
            applied_index: report.applied_index,
            role: role.to_owned(),
            problem: String::new(),
            state_disk_bytes: sizes.disk_bytes,
            state_memory_bytes: sizes.memory_bytes,
            ..ShardStatus::default()
        }
    }
}
