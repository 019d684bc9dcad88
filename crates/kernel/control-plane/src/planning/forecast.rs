//! Predicts the moves, by planning ahead as if each move were completed at once.

use cirrus_proto::settings::{MOVES_MAX, TRANSFER_MIB_PER_SECOND};
use cirrus_proto::v1::{Move, Plan, Split};

use super::Draft;
use crate::wording::name_if_any;

/// The time that a move takes apart from copying, in milliseconds: for its steps, and for the
/// reports about them.
const MOVE_OVERHEAD_MS: u64 = 1500;
/// The time that a split takes, including the reports about it, in milliseconds.
const SPLIT_MS: u64 = 600;
/// Bounds the work. No shard needs more moves than twice its number of replicas.
const MOVES_PER_SHARD_MAX: usize = 16;
/// What to do if no node can take a replica.
const REMEDY: &str = "start the nodes that are down, free disk space, or add a node with `cirrus \
                      cluster add`";

/// What would happen if each move were completed at once.
pub(super) struct Forecast {
    /// The running moves, and then the coming ones.
    moves: Vec<Move>,
    /// The state after them.
    pub(super) end: Draft,
}

impl Draft {
    /// Returns the running and the coming moves, and what is in their way.
    pub(crate) fn plan(&self) -> Plan {
        let forecast = self.forecast();
        let nodes = self.layout.nodes.iter();
        let silent = self
            .observed
            .nodes
            .iter()
            .filter(|(_, facts)| !facts.has_answered());

        let splits = self.coming_splits();
        let mut obstacles = self.obstacles(&forecast);
        if splits.is_empty() {
            obstacles.extend(self.lack_of_shards());
        }

        Plan {
            seconds_left: self.seconds_left(&forecast.moves, &splits),
            obstacles,
            moves: forecast.moves,
            nodes: nodes.map(|(id, node)| (*id, node.state)).collect(),
            removed_node_ids: self.layout.removed_node_ids.clone(),
            paused: self.layout.paused,
            splits,
            shard_count: self.observed.first_shard_count + self.layout.splits.len() as u32,
            silent_node_ids: silent.map(|(id, _)| *id).collect(),
            expected_nodes: self.layout.expected_nodes.clone(),
            incomplete: self.leaderless().is_some(),
        }
    }

    /// Estimates how long these moves and splits take.
    fn seconds_left(&self, moves: &[Move], splits: &[Split]) -> u64 {
        // The nodes work side by side, so the busiest one decides. Only senders limit their rate,
        // but a node receives from at most `moves_max` of them at a time.
        let moves_max = self.layout.setting(&MOVES_MAX);
        let traffic = self.traffic(moves.iter());
        let sent_bytes = traffic.sent_bytes.values().copied().max().unwrap_or(0);
        let received_bytes = traffic.received_bytes.values().copied().max().unwrap_or(0);
        let bytes = sent_bytes.max(received_bytes / moves_max);
        let copying_seconds = (bytes >> 20) / self.layout.setting(&TRANSFER_MIB_PER_SECOND);

        // Each node takes part in several moves at once, and splits run one at a time.
        let counts = traffic.sent.values().chain(traffic.received.values());
        let most_moves = counts.copied().max().unwrap_or(0);
        let rounds = most_moves.div_ceil(moves_max);
        let overhead_ms = rounds * MOVE_OVERHEAD_MS + splits.len() as u64 * SPLIT_MS;
        copying_seconds + overhead_ms.div_ceil(1000)
    }

    /// Describes what holds up the moves and splits now, and what will still be wrong after them.
    fn obstacles(&self, forecast: &Forecast) -> Vec<String> {
        let mut obstacles = Vec::new();
        if self.layout.paused {
            obstacles.push(
                "replica moves are paused; run `cirrus cluster resume` to continue".to_owned(),
            );
        }
        obstacles.extend(self.leaderless_except(self.emerging_shard()));
        obstacles.extend(self.waiting_split());

        for &node_id in self.layout.nodes.keys() {
            if !self.is_active(node_id) {
                obstacles.extend(forecast.end.stranded_on(node_id));
            }
        }
        obstacles.extend(forecast.end.short_of_replicas());

        for &node_id in self.observed.nodes.keys() {
            obstacles.extend(self.unusable(node_id));
        }
        obstacles.extend(self.leftovers(&forecast.moves));
        obstacles.extend(self.unreached_destination(&forecast.moves));
        obstacles
    }

    /// Describes the first move whose destination has no link from the shard's leader.
    fn unreached_destination(&self, moves: &[Move]) -> Option<String> {
        for next in moves {
            if let Some(facts) = self.facts(next.shard_id)
                && facts.unreached.contains(&next.to_node_id)
            {
                return Some(format!(
                    "the leader of shard {} cannot reach node {}; check the node and the network",
                    next.shard_id, next.to_node_id
                ));
            }
        }
        None
    }

    /// Plans ahead on a copy, until no move is left.
    pub(super) fn forecast(&self) -> Forecast {
        let mut ahead = self.clone();
        // Splits and their leftovers only delay moves.
        ahead.layout.planned_splits.clear();
        for facts in ahead.observed.shards.values_mut().flatten() {
            facts.has_leftovers = false;
            // Links to a node that has just started are usually a moment away.
            facts.unreached.clear();
        }

        let mut moves: Vec<Move> = self.running().cloned().collect();
        for moving in &moves {
            ahead.complete(moving);
        }
        while moves.len() < self.layout.shards.len() * MOVES_PER_SHARD_MAX
            && let Some(next) = ahead.next_move()
        {
            ahead.start(next.clone());
            ahead.complete(&next);
            moves.push(next);
        }
        Forecast { moves, end: ahead }
    }

    /// Pretends that a move is complete, and that the nodes have reported that.
    fn complete(&mut self, moving: &Move) {
        if let Some(shard) = self.layout.shards.get_mut(&moving.shard_id)
            && let Some(Some(facts)) = self.observed.shards.get_mut(&moving.shard_id)
        {
            shard.moving = None;
            facts.voters = shard.voters.iter().copied().collect();
        }
        if let Some(facts) = self.observed.nodes.get_mut(&moving.to_node_id) {
            facts.resize_replica(moving.shard_id, moving.bytes);
        }
        if let Some(facts) = self.observed.nodes.get_mut(&moving.from_node_id) {
            facts.resize_replica(moving.shard_id, 0);
        }
    }

    /// Describes the shards without a leader, if there are any.
    pub(super) fn leaderless(&self) -> Option<String> {
        self.leaderless_except(None)
    }

    /// Returns the new shard of the running split, until it has had its first leader.
    fn emerging_shard(&self) -> Option<u32> {
        let shard_id = self.layout.running_split()?.new_shard_id;
        (!self.layout.shards.contains_key(&shard_id)).then_some(shard_id)
    }

    fn leaderless_except(&self, ignored_id: Option<u32>) -> Option<String> {
        let mut shard_ids: Vec<u32> = self.observed.shards.keys().copied().collect();
        shard_ids.retain(|id| self.facts(*id).is_none() && Some(*id) != ignored_id);

        let shards = name_if_any(&shard_ids)?;
        Some(format!(
            "no leader answers for {shards}; see `cirrus status`"
        ))
    }

    /// Describes why an active node gets no replicas now, if it does not.
    fn unusable(&self, node_id: u64) -> Option<String> {
        let facts = self.observed.nodes.get(&node_id)?;
        if !self.is_active(node_id) {
            return None;
        }

        if !self.works(node_id) {
            return Some(format!(
                "node {node_id} is down, so its shards are not balanced until it returns or is \
                 replaced"
            ));
        }
        if facts.refuses_replicas {
            return Some(format!(
                "node {node_id} cannot store further replicas: see `cirrus status`"
            ));
        }
        None
    }

    /// Describes the shards that are yet to move, and still contain another shard's data.
    fn leftovers(&self, moves: &[Move]) -> Option<String> {
        let waiting = moves.iter().filter(|next| !next.running);
        let mut shard_ids: Vec<u32> = waiting.map(|next| next.shard_id).collect();
        shard_ids.retain(|id| self.has_leftovers(*id));
        shard_ids.sort_unstable();
        shard_ids.dedup();

        let shards = name_if_any(&shard_ids)?;
        Some(format!(
            "rebalancing {shards} waits until the leftovers of a recent split are deleted, which \
             happens automatically"
        ))
    }

    /// At the end of a forecast: describes the shards that still have too few replicas, if there
    /// are any. Those without a leader are left out, since they wait for a leader, not for space.
    fn short_of_replicas(&self) -> Option<String> {
        let mut shard_ids = Vec::new();
        for (&shard_id, shard) in &self.layout.shards {
            let is_short = shard.voters.len() < self.voters_wanted(shard_id);
            if is_short && self.facts(shard_id).is_some() {
                shard_ids.push(shard_id);
            }
        }

        let shards = name_if_any(&shard_ids)?;
        Some(format!(
            "no running node with enough space can take another replica of {shards}: {REMEDY}"
        ))
    }

    /// At the end of a forecast: describes the replicas that could not be moved off a node, if
    /// there are any. Shards without a leader are left out here, too.
    pub(super) fn stranded_on(&self, node_id: u64) -> Option<String> {
        let mut shard_ids = self.shards_on(node_id);
        shard_ids.retain(|id| self.facts(*id).is_some());

        let shards = name_if_any(&shard_ids)?;
        Some(format!(
            "no running node with enough space can take {shards} from node {node_id}: {REMEDY}"
        ))
    }
}
