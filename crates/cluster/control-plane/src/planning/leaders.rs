//! Chooses the shards' leaders, so that all nodes lead about equally many.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::internal::v1::ShardLayout;

use super::Draft;

impl Draft {
    pub(super) fn choose_leaders(&mut self) {
        for (shard_id, shard) in self.layout.shards.clone() {
            if !self.eligible(&shard).any(|id| id == shard.leader) {
                let counts = self.leader_counts();
                let leader = self.eligible(&shard).min_by_key(|id| counts.get(id));
                self.set_leader(shard_id, leader.unwrap_or(shard.leader));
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
            for (shard_id, leader) in chain {
                self.set_leader(shard_id, leader);
            }
        }
    }

    fn set_leader(&mut self, shard_id: u32, leader: u64) {
        self.layout
            .shards
            .entry(shard_id)
            .and_modify(|shard| shard.leader = leader);
    }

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
        for (_, shard) in self.layout.shards.range(CATALOG_SHARD + 1..) {
            *counts.entry(shard.leader).or_default() += 1;
        }
        counts
    }

    /// Finds hand-overs that pass one leadership from some node to a node with at least two fewer.
    /// These nodes may share no shard, so the search goes through others, each of which takes one
    /// shard and gives up another.
    fn evening_chain(&self) -> Option<Vec<(u32, u64)>> {
        let counts = self.leader_counts();
        let mut busiest: Vec<(&u64, &usize)> = counts.iter().collect();
        busiest.sort_by_key(|(_, count)| Reverse(**count));
        // A node from which a busier node's search found nothing need not be searched again.
        let mut seen = BTreeSet::new();
        for (start, most) in busiest {
            let mut queue: VecDeque<_> = seen
                .insert(*start)
                .then_some((*start, Vec::new()))
                .into_iter()
                .collect();
            while let Some((node_id, chain)) = queue.pop_front() {
                if counts.get(&node_id).unwrap_or(&0) + 2 <= *most {
                    return Some(chain);
                }
                for (shard_id, shard) in self
                    .layout
                    .shards
                    .range(CATALOG_SHARD + 1..)
                    .filter(|(_, shard)| shard.leader == node_id)
                {
                    for next in self.eligible(shard).filter(|id| seen.insert(*id)) {
                        queue.push_back((next, [&chain[..], &[(*shard_id, next)]].concat()));
                    }
                }
            }
        }
        None
    }
}
