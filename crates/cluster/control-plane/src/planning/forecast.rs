//! Predicts the moves, by planning ahead as if each move were completed at once.

use cirrus_proto::settings::{MOVES_MAX, TRANSFER_MIB_PER_SECOND};
use cirrus_proto::v1::{Move, Plan};

use super::Draft;
use crate::wording::named_shards;

/// The time that a move takes apart from copying, in milliseconds: for its steps, and for the
/// reports about them.
const MOVE_OVERHEAD_MS: u64 = 1500;
/// The time that a split takes, including the reports about it, in milliseconds.
const SPLIT_MS: u64 = 600;
/// Bounds the work. No shard needs more moves than twice its number of replicas.
const MOVES_PER_SHARD_MAX: usize = 16;
/// What to do if no node can take a replica.
const REMEDY: &str = "start the nodes that are down, free some space, or `cirrus cluster add`";

impl Draft {
    /// Returns the running and the coming moves, and what is in their way.
    pub(crate) fn plan(&self) -> Plan {
        let (moves, end) = self.forecast();
        let bytes = moves
            .iter()
            .map(|next| next.bytes)
            .fold(0, u64::saturating_add);
        let rounds = (moves.len() as u64).div_ceil(self.layout.setting(&MOVES_MAX));
        let mut obstacles = Vec::new();
        if self.layout.paused {
            obstacles.push("moves are paused: `cirrus cluster resume`".to_owned());
        }
        obstacles.extend(self.leaderless());
        obstacles.extend(self.waiting_split());
        obstacles.extend(
            self.layout
                .nodes
                .keys()
                .filter(|id| !self.is_active(**id))
                .filter_map(|id| end.stranded_on(*id)),
        );
        obstacles.extend(end.short_of_replicas());
        obstacles.extend(
            self.observed
                .nodes
                .keys()
                .filter_map(|id| self.unusable(*id)),
        );
        if !moves.is_empty() {
            obstacles.extend(self.leftovers());
        }
        let is_cut_off = |next: &&Move| {
            self.facts(next.shard_id)
                .is_some_and(|facts| facts.unreached.contains(&next.to_node_id))
        };
        if let Some(Move {
            shard_id,
            to_node_id,
            ..
        }) = moves.iter().find(is_cut_off)
        {
            obstacles.push(format!(
                "the leader of shard {shard_id} does not reach node {to_node_id}"
            ));
        }
        Plan {
            seconds_left: (bytes >> 20) / self.layout.setting(&TRANSFER_MIB_PER_SECOND)
                + (rounds * MOVE_OVERHEAD_MS + self.layout.planned_splits.len() as u64 * SPLIT_MS)
                    .div_ceil(1000),
            nodes: self
                .layout
                .nodes
                .iter()
                .map(|(id, node)| (*id, node.state))
                .collect(),
            removed_node_ids: self.layout.removed_node_ids.clone(),
            moves,
            obstacles,
            splits: self.layout.planned_splits.clone(),
            shard_count: self.observed.first_shard_count + self.layout.splits.len() as u32,
            silent_node_ids: self
                .observed
                .nodes
                .iter()
                .filter(|(_, facts)| !facts.has_answered())
                .map(|(id, _)| *id)
                .collect(),
            expected_nodes: self.layout.expected_nodes.clone(),
            incomplete: self.leaderless().is_some(),
        }
    }

    /// Returns all moves, and the state after them.
    pub(super) fn forecast(&self) -> (Vec<Move>, Draft) {
        let mut ahead = self.clone();
        // Splits and their leftovers only delay moves.
        ahead.layout.planned_splits.clear();
        ahead
            .observed
            .shards
            .values_mut()
            .flatten()
            .for_each(|facts| facts.has_leftovers = false);
        // Links to a node that has just started are usually a moment away.
        ahead
            .observed
            .shards
            .values_mut()
            .flatten()
            .for_each(|facts| facts.unreached.clear());
        let mut moves: Vec<Move> = self.running().cloned().collect();
        moves.iter().for_each(|moving| ahead.complete(moving));
        while moves.len() < self.layout.shards.len() * MOVES_PER_SHARD_MAX
            && let Some(next) = ahead.next_move()
        {
            ahead.start(next.clone());
            ahead.complete(&next);
            moves.push(next);
        }
        (moves, ahead)
    }

    fn complete(&mut self, moving: &Move) {
        if let Some(shard) = self.layout.shards.get_mut(&moving.shard_id)
            && let Some(Some(facts)) = self.observed.shards.get_mut(&moving.shard_id)
        {
            shard.moving = None;
            facts.voters = shard.voters.iter().copied().collect();
        }
        if let Some(facts) = self.observed.nodes.get_mut(&moving.to_node_id) {
            facts.free_bytes = facts.free_bytes.saturating_sub(moving.bytes);
        }
    }

    /// Describes the shards without a leader, if there are any.
    pub(super) fn leaderless(&self) -> Option<String> {
        let shard_ids: Vec<u32> = self
            .observed
            .shards
            .keys()
            .copied()
            .filter(|id| self.facts(*id).is_none())
            .collect();
        (!shard_ids.is_empty())
            .then(|| format!("no leader answers for {}", named_shards(&shard_ids)))
    }

    /// Describes why an active node gets no replicas now, if it does not.
    fn unusable(&self, node_id: u64) -> Option<String> {
        let facts = self
            .observed
            .nodes
            .get(&node_id)
            .filter(|_| self.is_active(node_id))?;
        if !self.works(node_id) {
            return Some(format!(
                "node {node_id} is down, so its shards are not balanced until it returns or is \
                 replaced"
            ));
        }
        facts
            .refuses_replicas
            .then(|| format!("node {node_id} cannot store further replicas: see `cirrus status`"))
    }

    /// Describes the shards that still contain another shard's data, if there are any.
    fn leftovers(&self) -> Option<String> {
        let mut shard_ids: Vec<u32> = self.observed.shards.keys().copied().collect();
        shard_ids.retain(|id| self.facts(*id).is_some_and(|facts| facts.has_leftovers));
        (!shard_ids.is_empty()).then(|| {
            format!(
                "balancing waits until a split's leftovers are deleted in {}",
                named_shards(&shard_ids)
            )
        })
    }

    /// At the end of a forecast: describes the shards that still have too few replicas, if there
    /// are any.
    fn short_of_replicas(&self) -> Option<String> {
        let short = self
            .layout
            .shards
            .iter()
            .filter(|(id, shard)| shard.voters.len() < self.voters_wanted(**id));
        let shard_ids: Vec<u32> = short
            .map(|(id, _)| *id)
            .filter(|id| self.facts(*id).is_some())
            .collect();
        (!shard_ids.is_empty()).then(|| {
            format!(
                "no running node with enough space can take a further replica of {}: {REMEDY}",
                named_shards(&shard_ids)
            )
        })
    }

    /// At the end of a forecast: describes the replicas that could not be moved off a node, if
    /// there are any.
    pub(super) fn stranded_on(&self, node_id: u64) -> Option<String> {
        let mut shard_ids = self.shards_on(node_id);
        shard_ids.retain(|id| self.facts(*id).is_some());
        (!shard_ids.is_empty()).then(|| {
            let shards = named_shards(&shard_ids);
            format!(
                "no running node with enough space can take {shards} from node {node_id}: {REMEDY}"
            )
        })
    }
}
