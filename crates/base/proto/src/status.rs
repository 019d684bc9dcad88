//! Reads and converts the cluster's status.

use serde_json::{Value, json};

use crate::v1::{
    NodeDetails, NodeState, NodeStatus, ShardStatus, StatusRequest, StatusResponse, StatusScope,
};

impl From<StatusScope> for StatusRequest {
    fn from(scope: StatusScope) -> Self {
        StatusRequest {
            scope: scope.into(),
        }
    }
}

impl NodeState {
    /// Returns the state's name for people and JSON. An unspecified state counts as active.
    pub fn name(self) -> &'static str {
        match self {
            NodeState::Unspecified | NodeState::Active => "active",
            NodeState::Dead => "dead",
            NodeState::Draining => "draining",
            NodeState::Drained => "drained",
            NodeState::Removing => "removing",
        }
    }

    /// Whether an operator has asked to move all replicas off the node.
    pub fn is_leaving(self) -> bool {
        matches!(
            self,
            NodeState::Draining | NodeState::Drained | NodeState::Removing
        )
    }
}

impl StatusResponse {
    /// Returns a node's entry.
    pub fn node(&self, node_id: u64) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.node_id == node_id)
    }

    /// Returns the details of the answering node. If the status has none, they are taken
    /// from other fields.
    pub fn own_details(&self) -> NodeDetails {
        if let Some(node) = self.node(self.answering_node_id)
            && let Some(details) = &node.details
        {
            return details.clone();
        }

        NodeDetails {
            version: self.version.clone(),
            feature_level_max: self.feature_level,
            not_ready: self.not_ready.clone(),
            ..NodeDetails::default()
        }
    }
}

/// Converts a status to JSON, for the command line and HTTP.
pub fn to_json(status: &StatusResponse) -> Value {
    let nodes = status.nodes.iter().map(node_to_json);
    let shards = status.shards.iter().map(shard_to_json);
    json!({
        "cluster_id": status.cluster_id,
        "version": status.version,
        "feature_level": status.feature_level,
        "answering_node_id": status.answering_node_id,
        "not_ready": status.not_ready,
        "warnings": status.warnings,
        "notes": status.notes,
        "nodes": nodes.collect::<Vec<_>>(),
        "shards": shards.collect::<Vec<_>>(),
    })
}

fn node_to_json(node: &NodeStatus) -> Value {
    json!({
        "node_id": node.node_id,
        "address": node.address,
        "http_address": node.http_address,
        "reachable": node.reachable,
        "unreached_node_ids": node.unreached_node_ids,
        "refusal": node.refusal,
        "clock_ahead_ms": node.clock_ahead_ms,
        "disk_low": node.disk_low,
        "disk_failed": node.disk_failed,
        "disk_wait_ms": node.disk_wait_ms,
        "disk_slow": node.disk_slow,
        "sync_latency_us": node.sync_latency_us,
        "processor_slow": node.processor_slow,
        "processor_delay_us": node.processor_delay_us,
        "state": node.state().name(),
        "zone": node.zone,
        "round_trip_us": node.round_trip_us,
        "replicas": node.replicas,
        "leaders": node.leaders,
        "state_bytes": node.state_bytes,
        "lag_entries": node.lag_entries,
        "details": node.details.as_ref().map(details_to_json),
    })
}

fn shard_to_json(shard: &ShardStatus) -> Value {
    let slots = shard
        .slots
        .iter()
        .map(|range| json!({ "first": range.first, "last": range.last }));
    let hot_users = shard
        .hot_users
        .iter()
        .map(|hot| json!({ "user": hot.user.escape_ascii().to_string(), "waits": hot.waits }));

    json!({
        "shard_id": shard.shard_id,
        "slots": slots.collect::<Vec<_>>(),
        "leader_node_id": shard.leader_node_id,
        "term": shard.term,
        "voters": shard.voters,
        "learners": shard.learners,
        "lost_voters": shard.lost_voters,
        "voters_awaiting_snapshot": shard.voters_awaiting_snapshot,
        "changing": shard.changing,
        "electing": shard.electing,
        "lag_entries": shard.lag_entries,
        "entries_per_second": shard.entries_per_second,
        "split_reason": shard.split_reason,
        "split_is_for_load": shard.split_is_for_load,
        "has_leftovers": shard.has_leftovers,
        "locks": shard.locks,
        "oldest_lock_ms": shard.oldest_lock_ms,
        "hot_users": hot_users.collect::<Vec<_>>(),
        "role": shard.role,
        "problem": shard.problem,
        "applied_index": shard.applied_index,
        "last_log_index": shard.last_log_index,
        "state_disk_bytes": shard.state_disk_bytes,
        "state_memory_bytes": shard.state_memory_bytes,
    })
}

fn details_to_json(details: &NodeDetails) -> Value {
    // A node without a forecast reports 0, which becomes null.
    let disk_full_in_seconds = match details.disk_full_in_seconds {
        0 => None,
        seconds => Some(seconds),
    };

    json!({
        "version": details.version,
        "feature_level_max": details.feature_level_max,
        "preserve_downgrade": details.preserve_downgrade,
        "disk_total_bytes": details.disk_total_bytes,
        "disk_free_bytes": details.disk_free_bytes,
        "disk_full_in_seconds": disk_full_in_seconds,
        "shared_settings": details.shared_settings,
        "not_ready": details.not_ready,
        "damaged_shards": details.damaged_shards,
        "idle_processor_percent": details.idle_processor_percent,
        "accept_problem": details.accept_problem,
        "foreign_node": details.foreign_node,
        "new_replica_problem": details.new_replica_problem,
        "timers": timers_to_json(&details.timers.unwrap_or_default()),
    })
}

fn timers_to_json(timers: &crate::v1::TimerHealth) -> Value {
    json!({
        "failed": timers.failed,
        "failing": timers.failing,
        "set_aside_by_restore": timers.set_aside_by_restore,
        "blocked_queues": timers.blocked_queues,
        "blocked_messages": timers.blocked_messages,
        "is_incomplete": timers.is_incomplete,
        "pauses": timers.pauses,
        "is_all_paused": timers.is_all_paused,
        "slow_jobs": timers.slow_jobs,
    })
}
