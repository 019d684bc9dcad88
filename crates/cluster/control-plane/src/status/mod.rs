//! Reports the cluster's status from this node's point of view.
//!
//! `readiness` says whether the node can serve, `survey` combines the answers of all nodes,
//! `warnings` finds what is wrong in them, and `metrics` records the health of the shards.

pub(crate) mod metrics;
mod readiness;
pub(crate) mod survey;
mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_platform::cpu_clock;
use cirrus_proto::v1::{HotUser, NodeDetails, NodeStatus, ShardStatus, SlotRange, StatusResponse};
use cirrus_proto::{CATALOG_SHARD, feature_level};
use cirrus_replication::{Replication, Shard};
use cirrus_routing::{ClusterView, Router};

use crate::health::HealthSource;
use crate::replicas::split_reasons::SplitReasons;
use crate::replicas::trends::Trends;

/// Maximum number of hot users that the status names for each shard.
const HOT_USERS_MAX: usize = 5;

/// The settings that a node reports about itself.
pub struct ReportedConfig {
    /// The node's failure zone. May be empty.
    pub zone: String,
    /// Whether the node keeps the feature level from rising.
    pub preserve_downgrade: bool,
    /// Whether it would create a second cluster if it lost its disk.
    pub would_found_alone: bool,
    /// The configured values of the settings that should be the same on all nodes, by name.
    pub shared_settings: BTreeMap<String, u64>,
}

/// The status and the readiness, as far as this node knows them without asking another.
pub struct LocalStatus {
    config: ReportedConfig,
    sources: Vec<Arc<dyn HealthSource>>,
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    trends: Arc<Trends>,
    split_reasons: Arc<SplitReasons>,
}

impl LocalStatus {
    /// Creates a status that reads its sources whenever it is asked.
    pub fn new(
        config: ReportedConfig,
        sources: Vec<Arc<dyn HealthSource>>,
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
        trends: &Arc<Trends>,
        split_reasons: &Arc<SplitReasons>,
    ) -> Arc<Self> {
        Arc::new(LocalStatus {
            config,
            sources,
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            trends: trends.clone(),
            split_reasons: split_reasons.clone(),
        })
    }

    /// Returns the cluster's nodes and shards. Both lists are empty until the node belongs to a
    /// cluster.
    pub fn status(&self) -> StatusResponse {
        let own_id = self.cluster.node_id();
        let membership = self.cluster.info();
        let refusals = self.replication.refusals();
        let lost = self.replication.lost_replicas();
        let low_on_space = self.replication.low_on_space();
        let disks = self.replication.disks();
        let clocks = self.replication.clock().peers_ahead_ms();
        let layout = self.cluster.layout();
        let links = self.replication.connectivity();
        let nodes = self
            .cluster
            .members()
            .into_iter()
            .map(|(node_id, node)| NodeStatus {
                node_id,
                address: node.address,
                http_address: node.http_address,
                reachable: node_id == own_id || self.replication.is_connected(node_id),
                unreached_node_ids: links.unreached_by(node_id),
                refusal: refusals.get(&node_id).cloned().unwrap_or_default(),
                disk_low: low_on_space.contains(&node_id),
                disk_wait_ms: disks
                    .get(&node_id)
                    .map_or(0, |disk| disk.wait.as_millis() as u64),
                disk_failed: disks.get(&node_id).is_some_and(|disk| disk.has_failed),
                clock_ahead_ms: clocks.get(&node_id).copied().unwrap_or(0),
                state: layout.nodes.get(&node_id).map_or(0, |node| node.state),
                zone: layout
                    .nodes
                    .get(&node_id)
                    .map(|node| node.zone.clone())
                    .unwrap_or_default(),
                round_trip_us: self
                    .replication
                    .round_trip(node_id)
                    .map_or(0, |took| took.as_micros() as u64),
                ..NodeStatus::default()
            })
            .collect();
        self.router.notice_splits(&layout);
        let map = self.router.shard_map().ok();
        let data_shards = map
            .iter()
            .flat_map(|map| map.shards())
            .map(|(shard_id, slots)| (shard_id, Some(slots)));
        let shards = map
            .iter()
            .map(|_| (CATALOG_SHARD, None))
            .chain(data_shards)
            .map(|(shard_id, slots)| match self.replication.shard(shard_id) {
                Some(shard) => self.replica_status(&shard, slots),
                None => {
                    let problem = lost.get(&shard_id).cloned().unwrap_or_default();
                    let role = if problem.is_empty() { "none" } else { "lost" }.to_owned();
                    let slots = Vec::from_iter(slots);
                    let view = self.router.leader_of(shard_id);
                    let term = view.term;
                    let leader_node_id = view.leader.map_or(0, |node| node.node_id);
                    let voters = layout
                        .shards
                        .get(&shard_id)
                        .map(|shard| shard.voters.clone())
                        .unwrap_or_default();
                    ShardStatus {
                        shard_id,
                        slots,
                        role,
                        problem,
                        term,
                        leader_node_id,
                        voters,
                        ..Default::default()
                    }
                }
            })
            .collect();
        StatusResponse {
            cluster_id: membership
                .map(|membership| membership.cluster_id.clone())
                .unwrap_or_default(),
            answering_node_id: own_id,
            feature_level: self.replication.feature_level(),
            warnings: Vec::new(),
            nodes,
            shards,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            process_cpu_us: cpu_clock::process_time().as_micros() as u64,
            not_ready: self.not_ready().unwrap_or_default(),
        }
    }

    /// Returns the status with this node's details, and the locks in the shards that it leads.
    pub(crate) fn detailed_status(&self) -> StatusResponse {
        let mut status = self.status();
        let layout = self.cluster.layout();
        let in_force =
            |(name, own): (&String, &u64)| (name.clone(), layout.set_value(name).unwrap_or(*own));
        if let Some(own) = status
            .nodes
            .iter_mut()
            .find(|node| node.node_id == self.cluster.node_id())
        {
            own.zone.clone_from(&self.config.zone);
            let mut details = NodeDetails {
                version: status.version.clone(),
                feature_level_max: feature_level::MAX,
                preserve_downgrade: self.config.preserve_downgrade,
                would_found_alone: self.config.would_found_alone,
                shared_settings: self.config.shared_settings.iter().map(in_force).collect(),
                not_ready: status.not_ready.clone(),
                foreign_node: self.replication.foreigner().unwrap_or_default(),
                ..NodeDetails::default()
            };
            self.sources
                .iter()
                .for_each(|source| source.describe(&mut details));
            own.details = Some(details);
        }
        for led in status
            .shards
            .iter_mut()
            .filter(|shard| shard.role == "leader")
        {
            let Some(contention) = self
                .replication
                .shard(led.shard_id)
                .map(|shard| shard.contention())
            else {
                continue;
            };
            led.locks = contention.locks;
            led.oldest_lock_ms = contention.oldest_lock_ms;
            led.hot_users = contention
                .hot_users
                .into_iter()
                .take(HOT_USERS_MAX)
                .map(|(user, waits)| HotUser { user, waits })
                .collect();
        }
        status
    }

    pub(crate) fn replica_status(&self, shard: &Shard, slots: Option<SlotRange>) -> ShardStatus {
        let layout = self.cluster.layout();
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
        ShardStatus {
            shard_id: shard.id(),
            slots: Vec::from_iter(slots),
            split_reason: slots
                .and_then(|slots| self.split_reasons.of(slots, &layout))
                .unwrap_or_default(),
            has_leftovers: shard
                .own_slots()
                .is_ok_and(|own| own.is_some_and(|own| own.has_leftovers)),
            leader_node_id: view.leader.map_or(0, |node| node.node_id),
            term: report.term,
            changing: report.is_changing || report.membership_index > report.applied_index,
            lag_entries: report
                .matched
                .keys()
                .map(|node_id| (*node_id, report.lag(*node_id)))
                .collect(),
            entries_per_second: self.trends.entries_per_second(shard.id()),
            voters: report.voters.into_iter().collect(),
            learners: report.learners.into_iter().collect(),
            lost_voters: report.lost_voters.into_iter().collect(),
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
