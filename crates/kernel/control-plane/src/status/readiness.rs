//! Reports whether the node is ready to serve, and if not, why.
//!
//! Becoming ready takes more than staying ready. An operator stops the next node once this one is
//! ready, so each of its replicas must then have a leader, and have caught up. After that, the node
//! serves its clients even during an election, or while a replica lags. Both can hit all nodes at
//! once, and must not take them out of their load balancer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::internal::v1::{ShardLayout, StoredLayout};
use cirrus_replication::Shard;
use cirrus_routing::ClusterInfo;
use tokio::time::Instant;

use super::LocalStatus;
use crate::health::{Condition, Fault};
use crate::planning::{FIRST_DATA_VOTERS_MAX, first_voters_max};
use crate::wording::{listed, named_nodes, named_shards};

/// How long a node that has lost its data waits for further replicas after it has rejoined the
/// cluster.
const REPLICAS_BEGIN_WITHIN: Duration = Duration::from_secs(15);

const CATALOG_NOT_IN_FORCE: &str =
    "has not finished loading the catalog (the cluster's metadata) yet";

/// This node's running replicas, by shard.
type Replicas = BTreeMap<u32, Arc<Shard>>;

/// Which of the two sets of conditions applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    BecomingReady,
    StayingReady,
}

impl LocalStatus {
    /// Returns `None` if the node is ready: it belongs to a cluster, its replicas have caught up,
    /// none of them is lost or without a leader, and it can call the leaders. Otherwise returns the
    /// reason as readable text. The answer is remembered, since the next one depends on it.
    pub fn not_ready(&self) -> Option<String> {
        let phase = if self.unready_since.lock().is_none() {
            Phase::StayingReady
        } else {
            Phase::BecomingReady
        };
        let reason = self.unmet_condition(phase);

        let mut unready_since = self.unready_since.lock();
        if reason.is_none() {
            *unready_since = None;
        } else if unready_since.is_none() {
            *unready_since = Some(Instant::now());
        }
        reason
    }

    /// Returns for how long the node has not been ready; zero if it is ready.
    pub(crate) fn unready_for(&self) -> Duration {
        if self.not_ready().is_none() {
            return Duration::ZERO;
        }
        let unready_since = *self.unready_since.lock();
        unready_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the first reason why the node is not ready.
    fn unmet_condition(&self, phase: Phase) -> Option<String> {
        if let Some(fault) = self.fault() {
            return Some(fault.reason);
        }

        let layout = self.path.cluster.layout();
        let mut shards = self.path.replication.shards();
        shards.retain(|shard_id, _| self.counts_for_readiness(&layout, *shard_id));
        if self.path.cluster.info().is_none() || !shards.contains_key(&CATALOG_SHARD) {
            let waits_for = self.path.cluster.waits_for();
            let colon = if waits_for.is_empty() { "" } else { ": " };
            return Some(format!("not in a cluster yet{colon}{waits_for}"));
        }

        let mut stopped = self.path.replication.waiting_for_space();
        stopped.retain(|shard_id| self.counts_for_readiness(&layout, *shard_id));
        if !stopped.is_empty() {
            let shards = named_shards(&stopped);
            return Some(format!(
                "the disk is full, so this node cannot serve {shards}"
            ));
        }

        let leaderless: Vec<u64> = shards
            .iter()
            .filter(|(_, shard)| lacks_leader(shard, phase))
            .map(|(shard_id, _)| u64::from(*shard_id))
            .collect();
        if !leaderless.is_empty() {
            return Some(self.explain_missing_leaders(&leaderless, shards.len()));
        }
        if let Some(reason) = self.not_ready_despite_leaders(&layout, &shards, phase) {
            return Some(reason);
        }

        match phase {
            Phase::BecomingReady => self.still_catching_up(&shards),
            Phase::StayingReady => None,
        }
    }

    /// Returns what is left to do until all `shards` have caught up with their leaders.
    fn still_catching_up(&self, shards: &Replicas) -> Option<String> {
        let behind: Vec<u32> = shards
            .values()
            .filter(|shard| shard.caught_up_index().is_none())
            .map(|shard| shard.id())
            .collect();
        if !behind.is_empty() {
            return Some(format!("still catching up in {}", named_shards(&behind)));
        }

        // The layout, the rights and the keys may have changed while the node was away.
        let catalog_index = shards.get(&CATALOG_SHARD)?.caught_up_index();
        let is_in_force = catalog_index.is_some_and(|index| index <= self.path.cluster.read_at());
        (!is_in_force).then(|| CATALOG_NOT_IN_FORCE.to_owned())
    }

    /// Returns a fault that keeps the whole node from serving, whatever the state of its shards is.
    /// A fault that needs a restart comes first.
    pub fn fault(&self) -> Option<Fault> {
        let reported = self.sources.iter().filter_map(|source| source.fault());
        let faults = self.storage_fault().into_iter().chain(reported);
        faults.min_by_key(|fault| fault.condition != Condition::NodeFailed)
    }

    fn storage_fault(&self) -> Option<Fault> {
        let fault = |condition, reason| Some(Fault { condition, reason });
        if let Some(reason) = self.path.replication.failed() {
            let reason = format!("{reason}. Remove the cause, and restart the node");
            return fault(Condition::NodeFailed, reason);
        }
        if let Some(reason) = self.path.replication.outdated() {
            return fault(Condition::DataOutdated, reason);
        }

        let disk = self.path.replication.disk();
        if disk.hangs() {
            let seconds = disk.wait.as_secs();
            let reason =
                format!("the disk with the log has not responded for {seconds} s, or is full");
            return fault(Condition::DiskFailed, reason);
        }
        None
    }

    /// Whether the node is only ready if its replica of this shard works.
    fn counts_for_readiness(&self, layout: &StoredLayout, shard_id: u32) -> bool {
        match layout.shards.get(&shard_id) {
            Some(shard) => shard_id == CATALOG_SHARD || self.must_vote(layout, shard),
            // The first election in a new shard must not take all its nodes out of a load balancer.
            None => self
                .path
                .cluster
                .info()
                .is_some_and(|cluster| shard_id <= cluster.first_shard_count),
        }
    }

    /// Returns why the node is not ready although all `shards` have a leader, if it is not.
    fn not_ready_despite_leaders(
        &self,
        layout: &StoredLayout,
        shards: &Replicas,
        phase: Phase,
    ) -> Option<String> {
        if !self.path.cluster.is_registered() {
            return Some("not registered in the cluster's catalog yet".to_owned());
        }
        for (shard_id, problem) in self.path.replication.lost_replicas() {
            if self.counts_for_readiness(layout, shard_id) {
                return Some(format!(
                    "the replica of shard {shard_id} waits to be copied again from the leader: \
                     {problem}"
                ));
            }
        }
        if let Some(reason) = Self::damaged_replica(shards) {
            return Some(reason);
        }
        if let Some(reason) = self.cannot_call(shards) {
            return Some(reason);
        }

        // A complete layout has the catalog and all of the first data shards.
        let is_laid_out = self
            .path
            .cluster
            .info()
            .is_some_and(|cluster| layout.shards.len() > cluster.first_shard_count as usize);
        let unfilled = match phase {
            _ if !is_laid_out => self.still_filling(shards, self.path.cluster.members().len()),
            Phase::BecomingReady => self.missing_voter(layout, shards),
            Phase::StayingReady => refilled_replica(shards),
        };
        if unfilled.is_some() {
            return unfilled;
        }

        // Without the catalog in force, the node would refuse backups, restores and changes of
        // roles.
        if !self.path.cluster.has_read_catalog() {
            return Some(CATALOG_NOT_IN_FORCE.to_owned());
        }
        self.sources.iter().find_map(|source| source.not_ready())
    }

    /// Names a damaged replica that is about to be rebuilt. Without an intact leader, the node
    /// stays ready, since no other node would serve the shard any better.
    fn damaged_replica(shards: &Replicas) -> Option<String> {
        let shard_id = shards.values().find(|shard| shard.awaits_rebuild())?.id();
        Some(format!(
            "shard {shard_id} has a damaged block, and waits to be rebuilt"
        ))
    }

    /// Names the likely cause of some of `shard_count` shards having no leader.
    fn explain_missing_leaders(&self, leaderless: &[u64], shard_count: usize) -> String {
        if let Some((node_id, refusal)) = self.path.replication.refusals().into_iter().next() {
            return format!("node {node_id} refuses this node: {refusal}");
        }

        let local_id = self.path.cluster.node_id();
        let links = self.path.replication.connectivity();
        let shut_out: Vec<u64> = links
            .broken
            .iter()
            .filter(|(_, to)| *to == local_id)
            .map(|(from, _)| *from)
            .collect();
        if !shut_out.is_empty() {
            let symptom = describe(leaderless, shard_count, &[]);
            let nodes = named_nodes(&shut_out);
            return format!("{symptom}: {nodes} cannot connect to this node");
        }

        let unreached: Vec<u64> = self
            .path
            .cluster
            .members()
            .into_keys()
            .filter(|id| *id != local_id && !self.path.replication.is_connected(*id))
            .collect();
        describe(leaderless, shard_count, &unreached)
    }

    /// Returns why the node is not ready if it hears from leaders, but cannot send them requests.
    /// This only counts if it cannot call half of the running nodes. Otherwise the fault is the
    /// leader's, and all its followers would leave their load balancer at once.
    fn cannot_call(&self, shards: &Replicas) -> Option<String> {
        let others = self.path.replication.running_nodes();
        let unreached: Vec<u64> = others
            .iter()
            .copied()
            .filter(|id| !self.path.replication.can_call(*id))
            .collect();
        if unreached.len() * 2 <= others.len() {
            return None;
        }

        let mut leader_ids = shards.values().filter_map(|shard| leader_id(shard));
        if !leader_ids.any(|id| unreached.contains(&id)) {
            return None;
        }
        Some(format!("cannot connect to {}", named_nodes(&unreached)))
    }

    /// Whether a shard is short of a voter unless this node votes in it. A replica that moves here
    /// from another node does not count, so that load balancers keep using the node during the
    /// move.
    fn must_vote(&self, layout: &StoredLayout, shard: &ShardLayout) -> bool {
        let local_id = self.path.cluster.node_id();
        if !shard.voters.contains(&local_id) {
            // In a cluster that is still growing to its first three nodes, every node is needed.
            let node = layout.nodes.get(&local_id);
            let is_leaving = node.is_some_and(|node| node.state().is_leaving());
            return shard.voters.len() < FIRST_DATA_VOTERS_MAX && !is_leaving;
        }

        match &shard.moving {
            Some(moving) if moving.to_node_id == local_id => {
                let is_additional_replica = moving.from_node_id == 0;
                is_additional_replica && shard.voters.len() <= FIRST_DATA_VOTERS_MAX
            }
            _ => true,
        }
    }

    /// If some of this node's replicas are missing or cannot vote yet, returns this as the reason
    /// why the node is not ready. Until they can vote, the shards depend on the other nodes, so
    /// none of those should be stopped.
    fn missing_voter(&self, layout: &StoredLayout, shards: &Replicas) -> Option<String> {
        for (shard_id, wanted) in &layout.shards {
            if !self.must_vote(layout, wanted) {
                continue;
            }
            let replica = shards.get(shard_id);
            if !replica.is_some_and(|replica| replica.is_established()) {
                return Some(format!(
                    "shard {shard_id} is still being copied to this node"
                ));
            }
        }

        let shard_id = self.unfilled_split_shard(layout, shards)?;
        Some(format!(
            "shard {shard_id} is still being copied to this node"
        ))
    }

    /// Returns the new shard of the running split, if this node should vote in it and cannot yet.
    /// The layout lists a new shard only once it has a leader. Until then, it needs the nodes of
    /// its parent.
    fn unfilled_split_shard(&self, layout: &StoredLayout, shards: &Replicas) -> Option<u32> {
        let parent = shards.get(&layout.running_split()?.shard_id)?;
        let Ok(Some(parent_slots)) = parent.own_slots() else {
            return None;
        };

        // The id of a new shard is the number of shards after its split.
        let child_id = parent_slots.shard_count;
        let child = self.path.replication.shard(child_id);
        let can_vote = child.is_some_and(|child| child.is_established());
        if can_vote || layout.shards.contains_key(&child_id) {
            return None;
        }
        Some(child_id)
    }

    /// Like [`Self::missing_voter`], for a cluster that has no layout yet.
    fn still_filling(&self, shards: &Replicas, node_count: usize) -> Option<String> {
        for (&shard_id, shard) in shards {
            // In a large cluster, most nodes never vote in the catalog.
            let should_vote = shard_id != CATALOG_SHARD || node_count <= first_voters_max(shard_id);
            if should_vote && !shard.is_established() {
                return Some(format!(
                    "shard {shard_id} is still being copied to this node"
                ));
            }
        }

        let cluster = self.path.cluster.info()?;
        let held = shards.keys().filter(|id| **id != CATALOG_SHARD).count();
        let missing = (cluster.first_shard_count as usize).saturating_sub(held);
        if missing == 0 {
            return None;
        }

        let holds_every_shard = node_count <= FIRST_DATA_VOTERS_MAX;
        if holds_every_shard || self.may_get_more_replicas(cluster, held) {
            return Some(format!("{missing} shards have no replica here yet"));
        }
        None
    }

    /// Whether a node that holds `held` data shards may be about to get more. In a larger cluster
    /// without a layout, it does not know which shards it should hold. If it has lost its data, it
    /// gets all its new replicas within seconds of rejoining.
    fn may_get_more_replicas(&self, cluster: &ClusterInfo, held: usize) -> bool {
        // The node may have been restarted before it got the first one.
        let is_new = held == 0 || self.path.replication.node().starts == 1;
        let has_just_joined = cluster.since.elapsed() < REPLICAS_BEGIN_WITHIN;
        is_new && has_just_joined && self.has_lost_data()
    }

    /// Whether the node has ever lost its data.
    fn has_lost_data(&self) -> bool {
        self.path
            .cluster
            .known_nodes()
            .get(&self.path.cluster.node_id())
            .is_some_and(|known| !known.replaced.is_empty())
    }
}

/// If a replica of a serving node has begun again without its data, returns this as the reason why
/// the node is not ready. One that only learns late of a move or a split is no such reason.
fn refilled_replica(shards: &Replicas) -> Option<String> {
    let is_refilled =
        |shard: &&Arc<Shard>| shard.caught_up_index().is_none() && !shard.is_established();
    let shard = shards.values().find(is_refilled)?;
    Some(format!(
        "shard {} is still being copied to this node",
        shard.id()
    ))
}

/// Whether a replica keeps its node from being ready because it knows no leader.
fn lacks_leader(shard: &Shard, phase: Phase) -> bool {
    match phase {
        Phase::BecomingReady => leader_id(shard).is_none(),
        // Requests wait for the end of an election, such as that of a hand-over.
        Phase::StayingReady => shard.leader().borrow().is_overdue,
    }
}

/// Returns the node that a replica knows as its shard's leader.
fn leader_id(shard: &Shard) -> Option<u64> {
    let receiver = shard.leader();
    let view = receiver.borrow();
    view.leader.as_ref().map(|leader| leader.node_id)
}

/// Says which of `shard_count` shards have no leader, and which nodes are not reached.
fn describe(leaderless: &[u64], shard_count: usize, unreached: &[u64]) -> String {
    let symptom = match leaderless {
        all if all.len() == shard_count => "no shard has a leader".to_owned(),
        [one] => format!("shard {one} has no leader"),
        some => format!("shards {} have no leader", listed(some)),
    };
    match unreached {
        [] => symptom,
        [one] => format!("{symptom}: node {one} is unreachable"),
        some => format!("{symptom}: nodes {} are unreachable", listed(some)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_is_a_line_that_people_understand() {
        for (leaderless, unreached, expected) in [
            (
                &[1, 4, 7][..],
                &[2, 3][..],
                "shards 1, 4 and 7 have no leader: nodes 2 and 3 are unreachable",
            ),
            (&[4], &[2], "shard 4 has no leader: node 2 is unreachable"),
            (&[0, 4], &[], "shards 0 and 4 have no leader"),
            (
                &[0, 1, 2, 3, 4, 5, 6, 7, 8],
                &[2, 3],
                "no shard has a leader: nodes 2 and 3 are unreachable",
            ),
        ] {
            assert_eq!(describe(leaderless, 9, unreached), expected);
        }
    }
}
