//! Chooses the next move. Repairs come first, then the spread over zones, then the disks that are
//! short of space, and then the balance between the nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::settings::MOVES_MAX;
use cirrus_proto::v1::Move;

use super::space::Space;
use super::{CATALOG_VOTERS_MAX, Draft, NO_NODE, NodeFacts, ShardFacts};

/// The weight of an empty, idle replica. A replica of average size weighs as much again, and so
/// does one with an average load.
const UNIT: f64 = 1000.0;
/// Smaller averages count as these, so that differences between small or quiet shards move nothing.
const AVERAGE_BYTES_MIN: f64 = (64 << 20) as f64;
const AVERAGE_ENTRIES_PER_SECOND_MIN: f64 = 500.0;
/// The number of the catalog's voters if the cluster is too small for [`CATALOG_VOTERS_MAX`]. Four
/// voters survive no more failures than three.
const CATALOG_VOTERS_SMALL: usize = 3;

/// How much the data shards burden the nodes.
struct Weights {
    shards: BTreeMap<u32, u64>,
    nodes: BTreeMap<u64, u64>,
    /// The part of each node's weight that may only be due to a split's leftovers. They add to a
    /// shard's size, and their deletion adds to its load.
    doubtful: BTreeMap<u64, u64>,
    space: Space,
    /// The size of the data that is on its way to each node.
    arriving_bytes: BTreeMap<u64, u64>,
}

impl Weights {
    fn of(draft: &Draft) -> Weights {
        let average_bytes = average(draft, |facts| facts.bytes as f64).max(AVERAGE_BYTES_MIN);
        let average_load =
            average(draft, |facts| facts.entries_per_second).max(AVERAGE_ENTRIES_PER_SECOND_MIN);

        let mut weights = Weights {
            shards: BTreeMap::new(),
            nodes: BTreeMap::new(),
            doubtful: BTreeMap::new(),
            space: Space::of(draft),
            arriving_bytes: BTreeMap::new(),
        };
        for (shard_id, shard) in draft.data_shards() {
            let burden = match draft.facts(*shard_id) {
                Some(facts) => {
                    facts.bytes as f64 / average_bytes + facts.entries_per_second / average_load
                }
                None => 0.0,
            };
            // Whatever a node has reported, the weight stays in a range whose sums cannot overflow.
            let weight = u64::from((UNIT * (1.0 + burden.max(0.0))) as u32);

            weights.shards.insert(*shard_id, weight);
            for node_id in &shard.voters {
                *weights.nodes.entry(*node_id).or_default() += weight;
                if draft.has_leftovers(*shard_id) {
                    *weights.doubtful.entry(*node_id).or_default() += weight - UNIT as u64;
                }
            }
        }

        for moving in draft.running() {
            let arriving = weights.arriving_bytes.entry(moving.to_node_id).or_default();
            *arriving = arriving.saturating_add(moving.bytes);
        }
        weights
    }

    fn node(&self, node_id: u64) -> u64 {
        self.nodes.get(&node_id).copied().unwrap_or(0)
    }

    /// Returns the weight that a node keeps at least, once all leftovers are deleted.
    fn lasting(&self, node_id: u64) -> u64 {
        self.node(node_id) - self.doubtful.get(&node_id).copied().unwrap_or(0)
    }

    /// Whether a node can store a further replica of this size, besides those that are arriving.
    fn has_room(&self, node_id: u64, node: &NodeFacts, bytes: u64) -> bool {
        let arriving_bytes = self.arriving_bytes.get(&node_id).copied().unwrap_or(0);
        let free_bytes = node.free_bytes.saturating_sub(arriving_bytes);
        // Count only half of the free space, since compactions and the log need space, too.
        !node.refuses_replicas && free_bytes / 2 > bytes
    }
}

/// Returns the average of a measure over the data shards. One without a report counts as 0.
fn average(draft: &Draft, measure: fn(&ShardFacts) -> f64) -> f64 {
    let reports = draft.data_shards().filter_map(|(id, _)| draft.facts(*id));
    let total: f64 = reports.map(measure).sum();
    total / draft.data_shards().count() as f64
}

/// A shard that has no running move, and a leader that may send a further replica.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    shard_id: u32,
    voters: &'a [u64],
    facts: &'a ShardFacts,
}

impl Candidate<'_> {
    fn moved(self, from_node_id: u64, to_node_id: u64, reason: String) -> Move {
        // A removal copies nothing, and every node has a replica of the catalog already.
        let bytes = if to_node_id == NO_NODE || self.shard_id == CATALOG_SHARD {
            0
        } else {
            self.facts.bytes
        };
        Move {
            shard_id: self.shard_id,
            from_node_id,
            to_node_id,
            reason,
            bytes,
            running: false,
        }
    }
}

/// A move that would even out two nodes.
struct Balancing<'a> {
    shard: Candidate<'a>,
    from: u64,
    to: u64,
    /// How much heavier `from` is than `to`.
    gap: u64,
}

impl Draft {
    /// Returns the most urgent move; `None` if none is needed or possible now.
    pub(super) fn next_move(&self) -> Option<Move> {
        let weights = Weights::of(self);
        let mut shards = self.candidates();

        // The shard with the fewest working voters is repaired first.
        shards.sort_by_cached_key(|shard| self.working_voters(*shard));
        for shard in &shards {
            if let Some(repair) = self.repair(*shard, &weights) {
                return Some(repair);
            }
        }

        // The other moves can wait, so they leave weakened shards alone.
        if self.needs_repair() || !self.are_weights_reliable() {
            return None;
        }
        shards.retain(|shard| self.working_voters(*shard) == shard.voters.len());
        for shard in &shards {
            if let Some(spreading) = self.spread(*shard, &weights) {
                return Some(spreading);
            }
        }
        self.relieve(&shards, &weights)
            .or_else(|| self.balance(&shards, &weights))
    }

    /// Returns the shards that may begin a move.
    fn candidates(&self) -> Vec<Candidate<'_>> {
        // A shard that is being split stays on its nodes, since each of them has to begin the new
        // shard.
        let splitting = self.layout.running_split().map(|split| split.shard_id);
        let traffic = self.traffic(self.running());
        let may_send = |facts: &&ShardFacts| {
            let sent = traffic.sent.get(&facts.leader_node_id);
            sent.copied().unwrap_or(0) < self.layout.setting(&MOVES_MAX)
        };

        let mut candidates = Vec::new();
        for (&shard_id, shard) in &self.layout.shards {
            let is_idle = shard.moving.is_none() && splitting != Some(shard_id);
            if is_idle && let Some(facts) = self.facts(shard_id).filter(may_send) {
                candidates.push(Candidate {
                    shard_id,
                    voters: &shard.voters,
                    facts,
                });
            }
        }
        candidates
    }

    /// Counts the layout's voters that work, and do vote in the shard.
    fn working_voters(&self, shard: Candidate<'_>) -> usize {
        let voters = shard.voters.iter();
        voters
            .filter(|id| self.works(**id) && shard.facts.voters.contains(id))
            .count()
    }

    /// Whether all shards have reported, and no split is about to add one.
    fn are_weights_reliable(&self) -> bool {
        let have_all_reported = self.observed.shards.values().all(Option::is_some);
        have_all_reported && self.layout.running_split().is_none()
    }

    /// Whether one of a shard's voters says that it still stores data of another shard.
    pub(super) fn has_leftovers(&self, shard_id: u32) -> bool {
        self.facts(shard_id)
            .is_some_and(|facts| facts.has_leftovers)
    }

    /// Returns the number of voters that a shard should have.
    pub(super) fn voters_wanted(&self, shard_id: u32) -> usize {
        let replicas = self.layout.replicas_wanted();
        if shard_id != CATALOG_SHARD {
            return replicas;
        }
        // The catalog must survive as many lost nodes as the data, whatever the zones are.
        if replicas >= CATALOG_VOTERS_MAX {
            return CATALOG_VOTERS_MAX;
        }
        if self.catalog_voters_possible() >= CATALOG_VOTERS_MAX {
            return CATALOG_VOTERS_MAX;
        }
        self.layout.staying_nodes().min(CATALOG_VOTERS_SMALL)
    }

    /// Returns how many active nodes may vote in a catalog with [`CATALOG_VOTERS_MAX`] voters.
    fn catalog_voters_possible(&self) -> usize {
        let mut nodes_by_zone: BTreeMap<&str, usize> = BTreeMap::new();
        for (node_id, node) in &self.layout.nodes {
            if self.is_active(*node_id) {
                *nodes_by_zone.entry(&node.zone).or_default() += 1;
            }
        }

        // With three zones, the catalog must survive the loss of one.
        let per_zone_max = if nodes_by_zone.len() >= 3 {
            CATALOG_VOTERS_MAX / 2
        } else {
            usize::MAX
        };
        let node_counts = nodes_by_zone.into_values();
        node_counts.map(|count| count.min(per_zone_max)).sum()
    }

    /// Brings a shard to the right number of voters, all on active nodes.
    fn repair(&self, shard: Candidate<'_>, weights: &Weights) -> Option<Move> {
        let count = shard.voters.len();
        let wanted = self.voters_wanted(shard.shard_id);
        if count < wanted
            && let Some(to) = self.destination(shard, NO_NODE, weights)
        {
            let reason = format!("the shard has {count} of {wanted} replicas");
            return Some(shard.moved(NO_NODE, to, reason));
        }

        // The last voter always stays, and a voter that a majority needs stays for now.
        let mut voters = shard.voters.to_vec();
        if count > wanted.max(1) {
            voters.retain(|from| self.has_majority(shard.voters.iter().filter(|id| *id != from)));
            let from = self.most_dispensable(shard, voters, weights)?;
            return Some(shard.moved(from, NO_NODE, self.reason_to_leave(from, wanted)));
        }

        let from = self.most_dispensable(shard, voters, weights)?;
        if self.is_active(from) {
            return None;
        }
        let to = self.destination(shard, from, weights)?;
        Some(shard.moved(from, to, self.reason_to_leave(from, wanted)))
    }

    /// Returns the one of these voters that the shard should give up first.
    fn most_dispensable(
        &self,
        shard: Candidate<'_>,
        voters: Vec<u64>,
        weights: &Weights,
    ) -> Option<u64> {
        voters.into_iter().max_by_key(|&node_id| {
            let is_inactive = !self.is_active(node_id);
            let is_down = !self.works(node_id);
            let crowding = self.crowding(shard, node_id, node_id);
            let is_short = weights.space.is_short(node_id);
            let weight = weights.node(node_id);
            (is_inactive, is_down, crowding, is_short, weight)
        })
    }

    /// Says why a repair takes a replica from a node.
    fn reason_to_leave(&self, node_id: u64, voters_wanted: usize) -> String {
        if self.is_active(node_id) {
            format!("the shard needs only {voters_wanted} voters")
        } else if self.state(node_id).is_leaving() {
            format!("node {node_id} is leaving")
        } else {
            format!("node {node_id} is dead")
        }
    }

    /// Moves a replica out of a zone that has more of the shard's replicas than necessary.
    fn spread(&self, shard: Candidate<'_>, weights: &Weights) -> Option<Move> {
        // In the most crowded zone, choose a node that is short of space, or else the heaviest.
        let from = shard.voters.iter().copied().max_by_key(|&node_id| {
            let crowding = self.crowding(shard, node_id, node_id);
            let is_short = weights.space.is_short(node_id);
            (crowding, is_short, weights.node(node_id))
        })?;
        let to = self.destination(shard, from, weights)?;

        let crowding_before = self.crowding(shard, from, from);
        let crowding_after = self.crowding(shard, from, to);
        if crowding_after >= crowding_before {
            return None;
        }
        let reason = format!("node {from} shares its zone with another replica");
        Some(shard.moved(from, to, reason))
    }

    /// Moves a replica off a node that is short of space, beginning with the fullest node.
    fn relieve(&self, shards: &[Candidate<'_>], weights: &Weights) -> Option<Move> {
        let space = &weights.space;
        let mut short_ids: Vec<u64> = self.layout.nodes.keys().copied().collect();
        short_ids.retain(|node_id| space.is_short(*node_id));
        // A snapshot that is arriving takes space, but is no replica yet, so it counts twice.
        // Balancing would undo a move that is only due to that, and send the next snapshot.
        short_ids.retain(|node_id| !weights.arriving_bytes.contains_key(node_id));
        short_ids.sort_by(|a, b| space.free_share(*a).total_cmp(&space.free_share(*b)));

        // Every node keeps its replica of the catalog. A large shard frees the most space, but
        // leftovers would be copied for nothing.
        let mut shards = shards.to_vec();
        shards.retain(|shard| shard.shard_id != CATALOG_SHARD);
        shards.sort_by_key(|shard| (shard.facts.has_leftovers, Reverse(shard.facts.bytes)));

        for from in short_ids {
            for shard in shards.iter().filter(|shard| shard.voters.contains(&from)) {
                if let Some(to) = self.destination(*shard, from, weights)
                    && space.is_relief(from, to, shard.facts.bytes)
                    && self.keeps_spread(*shard, from, to)
                {
                    let reason = format!("node {from} is short of disk space");
                    return Some(shard.moved(from, to, reason));
                }
            }
        }
        None
    }

    /// Moves a replica from a heavy node to a light one. Chooses the nodes that differ most.
    fn balance(&self, shards: &[Candidate<'_>], weights: &Weights) -> Option<Move> {
        let mut best: Option<Balancing<'_>> = None;
        for shard in shards {
            for &from in shard.voters {
                let Some(balancing) = self.balancing(*shard, from, weights) else {
                    continue;
                };
                if best.as_ref().is_none_or(|best| balancing.gap > best.gap) {
                    best = Some(balancing);
                }
            }
        }

        let best = best?;
        let reason = format!(
            "node {} is more heavily loaded than node {}",
            best.from, best.to
        );
        Some(best.shard.moved(best.from, best.to, reason))
    }

    /// Returns a move of the replica on `from`, if it clearly evens out two nodes, leaves enough
    /// free space, and crowds no zone more than before.
    fn balancing<'a>(
        &self,
        shard: Candidate<'a>,
        from: u64,
        weights: &Weights,
    ) -> Option<Balancing<'a>> {
        // The catalog has no weight, and is not balanced.
        let weight = *weights.shards.get(&shard.shard_id)?;
        // The leftovers would be copied for nothing.
        if shard.facts.has_leftovers {
            return None;
        }

        let to = self.destination(shard, from, weights)?;
        let keeps_space = weights.space.shortfall_permille(to, shard.facts.bytes) == 0;
        if !keeps_space || !self.keeps_spread(shard, from, to) {
            return None;
        }

        // The margin keeps replicas from moving back and forth as sizes and loads vary.
        let gap = weights.lasting(from).saturating_sub(weights.node(to));
        let margin = (weight / 2).max(weights.node(from) / 20);
        if gap <= weight + margin {
            return None;
        }
        Some(Balancing {
            shard,
            from,
            to,
            gap,
        })
    }

    /// Returns the best node for the replica that is now on `from`, or for a further replica if
    /// `from` is [`NO_NODE`].
    fn destination(&self, shard: Candidate<'_>, from: u64, weights: &Weights) -> Option<u64> {
        let is_possible = |node_id: u64, node: &NodeFacts| {
            let is_usable = self.is_active(node_id) && self.works(node_id);
            let is_new = !shard.voters.contains(&node_id);
            let is_reached = !shard.facts.unreached.contains(&node_id);
            is_usable && is_new && is_reached && weights.has_room(node_id, node, shard.facts.bytes)
        };
        let nodes = self.observed.nodes.iter();
        let possible = nodes
            .filter(|(node_id, node)| is_possible(**node_id, node))
            .map(|(node_id, _)| *node_id);

        // Prefer the replacement that an operator has named, then an empty zone, then a disk that
        // keeps enough free space, then a light node.
        let source = self.layout.nodes.get(&from);
        let replacement = source.map(|node| node.replacement_node_id);
        possible.min_by_key(|&node_id| {
            let is_not_replacement = Some(node_id) != replacement;
            let crowding = self.crowding(shard, from, node_id);
            let shortfall = weights.space.shortfall_permille(node_id, shard.facts.bytes);
            let weight = weights.node(node_id);
            (is_not_replacement, crowding, shortfall, weight)
        })
    }

    /// Whether a move crowds no zone more than before.
    fn keeps_spread(&self, shard: Candidate<'_>, from: u64, to: u64) -> bool {
        self.crowding(shard, from, to) <= self.crowding(shard, from, from)
    }

    /// Returns how many of the shard's voters, apart from `without`, are in the zone of `node_id`.
    fn crowding(&self, shard: Candidate<'_>, without: u64, node_id: u64) -> usize {
        let zone = |id: u64| self.layout.nodes.get(&id).map(|node| &node.zone);
        shard
            .voters
            .iter()
            .filter(|id| **id != without && zone(**id) == zone(node_id))
            .count()
    }
}
