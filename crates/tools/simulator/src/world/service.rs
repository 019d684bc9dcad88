//! Puts machines into service and destroys them, as the operator wishes.

use std::sync::Arc;

use anyhow::Result;
use cirrus_node::ClusterNode;

use super::World;
use crate::host::{NodeHost, Started};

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

    pub(super) fn follow_operator(&mut self) -> Result<()> {
        if let Some(id) = self
            .progress
            .dying
            .lock()
            .take_if(|_| self.survives_lost_disk())
        {
            self.progress.in_service.lock().remove(&id);
        }
        let wanted = self.progress.in_service.lock().clone();
        // Only a disaster takes all nodes. Its survivors may use the terms of the lost nodes again.
        if wanted.is_empty() {
            self.leaders.clear();
        }
        for id in &wanted ^ &std::mem::replace(&mut self.in_service, wanted.clone()) {
            if wanted.contains(&id) {
                self.start(id)?;
            } else {
                self.observer.line(&format!("node {id} is gone for good"));
                self.crash(id, id % 2 == 0);
                self.damaged.remove(&id);
            }
        }
        Ok(())
    }

    /// Whether every shard has three voters or more, which all have their data. Replicas may be
    /// moving.
    pub(super) fn survives_lost_disk(&self) -> bool {
        let running = |host: &NodeHost| {
            if let Started::Runs(node) = host.started() {
                Some(node)
            } else {
                None
            }
        };
        let nodes: Vec<Arc<ClusterNode>> = self.hosts().filter_map(running).collect();
        let is_complete = |shard_id| {
            let replicas = nodes.iter().filter_map(|node| {
                Some((
                    node.replication().node().node_id,
                    node.replication().shard(shard_id)?,
                ))
            });
            let voters: Vec<_> = replicas
                .filter(|(_, shard)| shard.is_established())
                .map(|(id, shard)| (id, shard.report()))
                .collect();
            let ids = voters.iter().map(|(id, _)| *id).collect();
            voters.len() >= 3
                && voters.iter().all(|(_, report)| {
                    report.voters == ids && report.lost_voters.is_empty() && !report.is_changing
                })
        };
        let last = nodes
            .iter()
            .flat_map(|node| node.replication().stored_shards())
            .fold(self.settings.shards, u32::max);
        self.damaged.is_empty() && self.are_all_ready() && (0..=last).all(is_complete)
    }
}
