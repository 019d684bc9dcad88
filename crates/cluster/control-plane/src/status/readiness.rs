//! Reports whether the node is ready to serve, and if not, why.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::internal::v1::{ShardLayout, StoredLayout};
use cirrus_replication::Shard;

use super::LocalStatus;
use crate::planning::{FIRST_DATA_VOTERS_MAX, first_voters_max};
use crate::wording::{listed, named_nodes};

/// How long a node that has lost its data waits for further replicas after it has rejoined the
/// cluster.
const REPLICAS_BEGIN_WITHIN: Duration = Duration::from_secs(15);

impl LocalStatus {
    /// Returns `None` if the node is ready: it belongs to a cluster, none of its replicas is lost
    /// or without a leader, and it can call the leaders. Otherwise returns the reason as readable
    /// text.
    pub fn not_ready(&self) -> Option<String> {
        let failed = || {
            self.replication
                .failed()
                .map(|why| format!("{why}. Remove the cause, and restart the node"))
        };
        if let Some(why) = self.replication.outdated().or_else(failed) {
            return Some(why);
        }
        let disk = self.replication.disk();
        if disk.hangs() {
            return Some(format!(
                "the disk with the log has not responded for {} s",
                disk.wait.as_secs()
            ));
        }
        let layout = self.cluster.layout();
        let counts = |shard_id: &u32| {
            match layout.shards.get(shard_id) {
                Some(shard) => *shard_id == CATALOG_SHARD || self.must_vote(&layout, shard),
                // The first election in a new shard must not take all its nodes out of a load
                // balancer.
                None => self
                    .cluster
                    .info()
                    .is_some_and(|cluster| *shard_id <= cluster.first_shard_count),
            }
        };
        let mut shards = self.replication.shards();
        shards.retain(|shard_id, _| counts(shard_id));
        if self.cluster.info().is_none() || !shards.contains_key(&CATALOG_SHARD) {
            let waits_for = self.cluster.waits_for();
            let colon = if waits_for.is_empty() { "" } else { ": " };
            return Some(format!("not in a cluster yet{colon}{waits_for}"));
        }
        let is_led = |shard: &Shard| shard.leader().borrow().leader.is_some();
        let leaderless: Vec<u64> = shards
            .iter()
            .filter(|(_, shard)| !is_led(shard))
            .map(|(shard_id, _)| u64::from(*shard_id))
            .collect();
        if leaderless.is_empty() {
            if !self.cluster.is_registered() {
                return Some("not in the cluster's catalog yet".to_owned());
            }
            let lost = self
                .replication
                .lost_replicas()
                .into_iter()
                .find(|(shard_id, _)| counts(shard_id));
            let lost = lost.map(|(shard_id, problem)| {
                format!("shard {shard_id} waits to be filled again: {problem}")
            });
            let is_laid_out = self
                .cluster
                .info()
                .is_some_and(|cluster| layout.shards.len() > cluster.first_shard_count as usize);
            return lost
                .or_else(|| self.cannot_call(&shards))
                .or_else(|| match is_laid_out {
                    true => self.missing_voter(&layout, &shards),
                    false => self.still_filling(&shards, self.cluster.members().len()),
                })
                // Without the catalog in force, the node would refuse backups, restores and changes
                // of roles.
                .or_else(|| {
                    (!self.cluster.has_read_catalog())
                        .then(|| "has not put the catalog into force yet".to_owned())
                })
                .or_else(|| self.sources.iter().find_map(|source| source.not_ready()));
        }
        if let Some((node_id, refusal)) = self.replication.refusals().into_iter().next() {
            return Some(format!("node {node_id} refuses this one: {refusal}"));
        }
        let own_id = self.cluster.node_id();
        let links = self.replication.connectivity();
        let shut_out: Vec<u64> = links
            .broken
            .iter()
            .filter(|(_, to)| *to == own_id)
            .map(|(from, _)| *from)
            .collect();
        if !shut_out.is_empty() {
            let without = describe(&leaderless, shards.len(), &[]);
            return Some(format!(
                "{without}: {} cannot connect to this one",
                named_nodes(&shut_out)
            ));
        }
        let is_reached = |id: &u64| *id == own_id || self.replication.is_connected(*id);
        let unreached: Vec<u64> = self
            .cluster
            .members()
            .into_keys()
            .filter(|id| !is_reached(id))
            .collect();
        Some(describe(&leaderless, shards.len(), &unreached))
    }

    /// Returns why the node is not ready if it hears from leaders, but cannot send them requests.
    /// This only counts if it cannot call half of the running nodes. Otherwise the fault is the
    /// leader's, and all its followers would leave their load balancer at once.
    fn cannot_call(&self, shards: &BTreeMap<u32, Arc<Shard>>) -> Option<String> {
        let others = self.replication.running_nodes();
        let unreached: Vec<u64> = others
            .iter()
            .copied()
            .filter(|id| !self.replication.can_call(*id))
            .collect();
        let is_led_there = |shard: &Arc<Shard>| {
            shard
                .leader()
                .borrow()
                .leader
                .as_ref()
                .is_some_and(|leader| unreached.contains(&leader.node_id))
        };
        (unreached.len() * 2 > others.len() && shards.values().any(is_led_there))
            .then(|| format!("cannot connect to {}", named_nodes(&unreached)))
    }

    /// Whether a shard is short of a voter unless this node votes in it. A replica that moves here
    /// from another node does not count, so that load balancers keep using the node during the
    /// move.
    fn must_vote(&self, layout: &StoredLayout, shard: &ShardLayout) -> bool {
        let own_id = self.cluster.node_id();
        if shard.voters.contains(&own_id) {
            return !shard.moving.as_ref().is_some_and(|moving| {
                moving.to_node_id == own_id
                    && (moving.from_node_id != 0 || shard.voters.len() > FIRST_DATA_VOTERS_MAX)
            });
        }
        // In a cluster that is still growing to its first three nodes, every node is needed.
        shard.voters.len() < FIRST_DATA_VOTERS_MAX
            && !layout
                .nodes
                .get(&own_id)
                .is_some_and(|node| node.state().is_leaving())
    }

    /// If some of this node's replicas are missing or cannot vote yet, returns this as the reason
    /// why the node is not ready. Until they can vote, the shards depend on the other nodes, so
    /// none of those should be stopped.
    fn missing_voter(
        &self,
        layout: &StoredLayout,
        shards: &BTreeMap<u32, Arc<Shard>>,
    ) -> Option<String> {
        let votes = |shard_id: &u32| {
            shards
                .get(shard_id)
                .is_some_and(|shard| shard.is_established())
        };
        let missing = layout
            .shards
            .iter()
            .find(|(shard_id, shard)| self.must_vote(layout, shard) && !votes(shard_id));
        // The layout lists a new shard only once it has a leader. Until then, it needs the nodes of
        // its parent.
        let missing_child = || {
            let own = shards
                .get(&layout.running_split()?.shard_id)?
                .own_slots()
                .ok()??;
            let votes = self
                .replication
                .shard(own.shard_count)
                .is_some_and(|child| child.is_established());
            (!layout.shards.contains_key(&own.shard_count) && !votes).then_some(own.shard_count)
        };
        let shard_id = missing
            .map(|(shard_id, _)| *shard_id)
            .or_else(missing_child)?;
        Some(format!("shard {shard_id} is still being filled"))
    }

    /// Like [`Self::missing_voter`], for a cluster that has no layout yet.
    fn still_filling(
        &self,
        shards: &BTreeMap<u32, Arc<Shard>>,
        node_count: usize,
    ) -> Option<String> {
        // In a large cluster, most nodes never vote in the catalog.
        let should_vote =
            |shard_id: u32| shard_id != CATALOG_SHARD || node_count <= first_voters_max(shard_id);
        if let Some((shard_id, _)) = shards
            .iter()
            .find(|(id, shard)| should_vote(**id) && !shard.is_established())
        {
            return Some(format!("shard {shard_id} is still being filled"));
        }
        let membership = self.cluster.info()?;
        let held = shards
            .keys()
            .filter(|shard_id| **shard_id != CATALOG_SHARD)
            .count();
        let missing = (membership.first_shard_count as usize).saturating_sub(held);
        let holds_every_shard = node_count <= FIRST_DATA_VOTERS_MAX;
        // In a larger cluster, this node does not know which shards it should hold. If it has lost
        // its data, it gets all its new replicas within seconds of rejoining. It may have been
        // restarted before it got the first one.
        let may_get_more = || {
            let is_new = held == 0 || self.replication.node().starts == 1;
            is_new && membership.since.elapsed() < REPLICAS_BEGIN_WITHIN && self.has_lost_data()
        };
        (missing > 0 && (holds_every_shard || may_get_more()))
            .then(|| format!("{missing} shards have no replica here yet"))
    }

    /// Whether the node has ever lost its data.
    fn has_lost_data(&self) -> bool {
        self.cluster
            .known_nodes()
            .get(&self.cluster.node_id())
            .is_some_and(|known| !known.replaced.is_empty())
    }
}

fn describe(leaderless: &[u64], shards: usize, unreached: &[u64]) -> String {
    let without = match leaderless {
        all if all.len() == shards => "no shard has a leader".to_owned(),
        [one] => format!("shard {one} has no leader"),
        some => format!("shards {} have no leader", listed(some)),
    };
    match unreached {
        [] => without,
        [one] => format!("{without}: node {one} is not reached"),
        some => format!("{without}: nodes {} are not reached", listed(some)),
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
                "shards 1, 4 and 7 have no leader: nodes 2 and 3 are not reached",
            ),
            (&[4], &[2], "shard 4 has no leader: node 2 is not reached"),
            (&[0, 4], &[], "shards 0 and 4 have no leader"),
            (
                &[0, 1, 2, 3, 4, 5, 6, 7, 8],
                &[2, 3],
                "no shard has a leader: nodes 2 and 3 are not reached",
            ),
        ] {
            assert_eq!(describe(leaderless, 9, unreached), expected);
        }
    }
}
