//! Merges the nodes' answers into a shard map, which contains the leader of each shard.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::ShardMap;
use cirrus_proto::v1::StatusResponse;

/// The shard map, merged from several nodes' answers to `Cluster.Status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardMapView {
    /// The slots of the data shards. `None` if none of the answering nodes belongs to a cluster
    /// yet.
    pub(crate) map: Option<ShardMap>,
    /// The address of each shard's leader, the catalog shard (0) first.
    pub(crate) leaders: Vec<Option<String>>,
    /// The addresses of all nodes.
    pub(crate) addresses: BTreeSet<String>,
    /// The addresses of the nodes that are much slower than their peers.
    pub(crate) slow_addresses: BTreeSet<String>,
}

impl ShardMapView {
    /// Merges answers. Nodes may disagree on a shard's leader, since a deposed leader may not know
    /// its successor yet. The leader with the highest term is the right one, since each term has at
    /// most one leader.
    pub(crate) fn merge(answers: &[StatusResponse]) -> ShardMapView {
        let mut view = ShardMapView::default();
        let mut address_of = BTreeMap::new();
        for node in answers.iter().flat_map(|answer| &answer.nodes) {
            if !node.address.is_empty() {
                address_of.insert(node.node_id, &node.address);
                view.addresses.insert(node.address.clone());
            }
            if node.disk_slow || node.processor_slow {
                view.slow_addresses.insert(node.address.clone());
            }
        }

        // The map with the most shards knows the latest split.
        view.map = answers
            .iter()
            .filter_map(map_of)
            .max_by_key(ShardMap::shard_count);

        let shard_count = view.map.as_ref().map_or(0, ShardMap::shard_count);
        let mut terms = vec![0; shard_count as usize + 1];
        view.leaders = vec![None; terms.len()];
        for shard in answers.iter().flat_map(|answer| &answer.shards) {
            let has_leader = shard.leader_node_id != 0;
            if !has_leader || shard.shard_id > shard_count {
                continue;
            }
            let Some(&address) = address_of.get(&shard.leader_node_id) else {
                continue;
            };
            let index = shard.shard_id as usize;
            if view.leaders[index].is_none() || shard.term > terms[index] {
                view.leaders[index] = Some(address.clone());
                terms[index] = shard.term;
            }
        }
        view
    }
}

/// Returns a node's map, or `None` if it knows no data shard. If its slots make no sense, they are
/// taken to be spread evenly, since a wrong guess only costs a hop.
fn map_of(answer: &StatusResponse) -> Option<ShardMap> {
    // Shard 0 is the catalog, so the highest id is the number of data shards.
    let shard_count = answer.shards.iter().map(|shard| shard.shard_id).max()?;
    if shard_count == 0 {
        return None;
    }

    let ranges = answer
        .shards
        .iter()
        .filter_map(|shard| shard.slots.first().copied())
        .collect();
    Some(ShardMap::of_ranges(ranges).unwrap_or_else(|| ShardMap::even(shard_count)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cirrus_proto::v1::{NodeStatus, ShardStatus};

    fn answer(leaders: &[(u32, u64, u64)]) -> StatusResponse {
        StatusResponse {
            nodes: (1..=3)
                .map(|node_id| NodeStatus {
                    node_id,
                    address: format!("n{node_id}:1"),
                    ..Default::default()
                })
                .collect(),
            shards: leaders
                .iter()
                .map(|&(shard_id, leader_node_id, term)| ShardStatus {
                    shard_id,
                    leader_node_id,
                    term,
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        }
    }

    fn leaders(answers: &[StatusResponse]) -> Vec<Option<String>> {
        ShardMapView::merge(answers).leaders
    }

    #[test]
    fn the_leader_of_the_highest_term_wins_whoever_answers_first() {
        let deposed = answer(&[(0, 1, 4), (1, 1, 4), (2, 2, 1)]);
        let current = answer(&[(0, 1, 4), (1, 3, 5), (2, 0, 1)]);
        let expected = vec![
            Some("n1:1".to_owned()),
            Some("n3:1".to_owned()),
            Some("n2:1".to_owned()),
        ];
        assert_eq!(leaders(&[deposed.clone(), current.clone()]), expected);
        assert_eq!(leaders(&[current, deposed]), expected);
    }

    #[test]
    fn a_candidate_of_a_higher_term_is_no_leader() {
        assert_eq!(
            leaders(&[
                answer(&[(0, 1, 1), (1, 0, 9)]),
                answer(&[(0, 1, 1), (1, 2, 3)])
            ])[1],
            Some("n2:1".into())
        );
    }

    #[test]
    fn nodes_outside_of_a_cluster_have_no_map() {
        let view = ShardMapView::merge(&[StatusResponse::default()]);
        assert_eq!((view.map, view.addresses.len()), (None, 0));
        assert_eq!(view.leaders, vec![None]);
    }
}
