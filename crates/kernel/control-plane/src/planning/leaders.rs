//! Chooses the shards' leaders, so that all nodes lead about equally many.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cirrus_proto::internal::v1::ShardLayout;

use super::Draft;

/// Gives a shard another leader.
#[derive(Clone, Copy)]
struct HandOver {
    shard_id: u32,
    to_node_id: u64,
}

impl Draft {
    /// Replaces the leaders that may no longer lead, and then evens out the nodes.
    pub(super) fn choose_leaders(&mut self) {
        for (shard_id, shard) in self.layout.shards.clone() {
            if self.eligible(&shard).any(|id| id == shard.leader) {
                continue;
            }
            let counts = self.leader_counts();
            let least_busy = self
                .eligible(&shard)
                .min_by_key(|id| counts.get(id).copied().unwrap_or(0));
            if let Some(leader) = least_busy {
                self.set_leader(shard_id, leader);
            }
        }

        // Wait until the replicas have settled, since every hand-over briefly holds up writes. In a
        // new cluster, the counts also lack the shards that have not reported yet.
        let lacks_shards = self
            .observed
            .shards
            .keys()
            .any(|shard_id| !self.layout.shards.contains_key(shard_id));
        if self.layout.paused || self.running().next().is_some() || lacks_shards {
            return;
        }

        while let Some(chain) = self.evening_chain() {
            for hand_over in chain {
                self.set_leader(hand_over.shard_id, hand_over.to_node_id);
            }
        }
    }

    fn set_leader(&mut self, shard_id: u32, leader: u64) {
        if let Some(shard) = self.layout.shards.get_mut(&shard_id) {
            shard.leader = leader;
        }
    }

    /// Returns the voters that may lead a shard: those on active nodes, except for a replica that
    /// is still arriving.
    fn eligible(&self, shard: &ShardLayout) -> impl Iterator<Item = u64> {
        let arriving = shard.moving.as_ref().map(|moving| moving.to_node_id);
        shard
            .voters
            .iter()
            .copied()
            .filter(move |id| self.is_active(*id) && Some(*id) != arriving)
    }

    /// Returns the number of data shards that each node should lead. Nodes without any are left
    /// out.
    fn leader_counts(&self) -> BTreeMap<u64, usize> {
        let mut counts = BTreeMap::new();
        for (_, shard) in self.data_shards() {
            *counts.entry(shard.leader).or_default() += 1;
        }
        counts
    }

    /// Finds hand-overs that pass one leadership from some node to a node with at least two fewer.
    /// These nodes may share no shard, so the search goes through others, each of which takes one
    /// shard and gives up another.
    fn evening_chain(&self) -> Option<Vec<HandOver>> {
        let counts = self.leader_counts();
        let mut busiest_first: Vec<u64> = counts.keys().copied().collect();
        busiest_first.sort_by_key(|node_id| Reverse(counts[node_id]));

        // A node from which a busier node's search found nothing need not be searched again.
        let mut seen = BTreeSet::new();
        for start in busiest_first {
            let is_new = seen.insert(start);
            if is_new && let Some(chain) = self.chain_from(start, &counts, &mut seen) {
                return Some(chain);
            }
        }
        None
    }

    /// Searches breadth-first for hand-overs from `start` to a node that leads at least two shards
    /// fewer. Leaves out the nodes in `seen`, and adds those that it reaches.
    fn chain_from(
        &self,
        start: u64,
        counts: &BTreeMap<u64, usize>,
        seen: &mut BTreeSet<u64>,
    ) -> Option<Vec<HandOver>> {
        let count_of = |node_id: u64| counts.get(&node_id).copied().unwrap_or(0);
        let mut queue = VecDeque::from([(start, Vec::<HandOver>::new())]);
        while let Some((node_id, chain)) = queue.pop_front() {
            if count_of(node_id) + 2 <= count_of(start) {
                return Some(chain);
            }

            for (&shard_id, shard) in self.data_shards() {
                if shard.leader != node_id {
                    continue;
                }
                for to_node_id in self.eligible(shard) {
                    let is_new = seen.insert(to_node_id);
                    if is_new {
                        let mut longer = chain.clone();
                        longer.push(HandOver {
                            shard_id,
                            to_node_id,
                        });
                        queue.push_back((to_node_id, longer));
                    }
                }
            }
        }
        None
    }
}
