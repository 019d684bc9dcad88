//! Puts machines into service and destroys them, as the operator wishes.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Result;
use cirrus_server::ClusterNode;

use super::World;
use crate::host::NodeHost;

impl World {
    /// Returns the machines that are in service.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &NodeHost> {
        self.nodes
            .iter()
            .filter(|host| self.in_service.contains(&host.id))
    }

    pub(super) fn is_operator_done(&self) -> bool {
        self.progress.operator_waits_for.lock().is_none()
    }

    /// Starts the machines that the operator has put into service, and destroys those that are no
    /// longer in it.
    pub(super) fn follow_operator(&mut self) -> Result<()> {
        let dying = *self.progress.dying.lock();
        if let Some(id) = dying
            && self.survives_lost_disk()
        {
            *self.progress.dying.lock() = None;
            self.progress.in_service.lock().remove(&id);
        }

        let wanted = self.progress.in_service.lock().clone();
        // Only the disaster workload switches all nodes off. After the recovery, the survivors may
        // lead in terms that the lost nodes had used, so the recorded leaders are forgotten.
        if wanted.is_empty() {
            self.leaders.clear();
        }

        let previous = std::mem::replace(&mut self.in_service, wanted.clone());
        for &id in wanted.symmetric_difference(&previous) {
            if wanted.contains(&id) {
                self.start(id)?;
            } else {
                self.observer.line(&format!("node {id} is gone for good"));
                let loses_power = id.is_multiple_of(2);
                self.crash(id, loses_power);
                self.damaged.remove(&id);
            }
        }
        Ok(())
    }

    /// Whether every shard has three voters or more, which all have their data. Replicas may be
    /// moving.
    pub(super) fn survives_lost_disk(&self) -> bool {
        let nodes: Vec<Arc<ClusterNode>> = self.hosts().filter_map(NodeHost::running).collect();
        let last_shard_id = nodes
            .iter()
            .flat_map(|node| node.replication().stored_shards())
            .fold(self.settings.shards, u32::max);

        if !self.damaged.is_empty() || self.damaged_block_on.is_some() || !self.are_all_ready() {
            return false;
        }
        (0..=last_shard_id).all(|shard_id| is_fully_replicated(&nodes, shard_id))
    }
}

/// Whether three or more of the nodes are voters of a shard, and each reports exactly these as its
/// voters, none of them lost, and no change under way.
fn is_fully_replicated(nodes: &[Arc<ClusterNode>], shard_id: u32) -> bool {
    let mut voter_ids = BTreeSet::new();
    let mut reports = Vec::new();
    for node in nodes {
        if let Some(shard) = node.replication().shard(shard_id)
            && shard.is_established()
        {
            voter_ids.insert(node.replication().node().node_id);
            reports.push(shard.report());
        }
    }

    let all_agree = reports.iter().all(|report| report.voters == voter_ids);
    let is_settled = reports
        .iter()
        .all(|report| report.lost_voters.is_empty() && !report.is_changing);
    reports.len() >= 3 && all_agree && is_settled
}
