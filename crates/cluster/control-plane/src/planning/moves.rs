//! Chooses the next move. Repairs come first, then the spread over zones, and then the balance
//! between the nodes.

use std::collections::BTreeMap;

use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::v1::Move;

use super::{CATALOG_VOTERS_MAX, Draft, ShardFacts};

/// The weight of an empty, idle replica. A replica of average size weighs as much again, and so
/// does one with an average load.
const UNIT: f64 = 1000.0;
/// Smaller averages count as these, so that differences between small or quiet shards move nothing.
const AVERAGE_BYTES_MIN: f64 = (64 << 20) as f64;
const AVERAGE_ENTRIES_PER_SECOND_MIN: f64 = 500.0;

/// How much the data shards burden the nodes.
struct Weights {
    shards: BTreeMap<u32, u64>,
    nodes: BTreeMap<u64, u64>,
    /// The size of the data that is on its way to each node.
    arriving_bytes: BTreeMap<u64, u64>,
}

impl Weights {
    fn of(draft: &Draft) -> Weights {
        let data = || {
            draft
                .layout
                .shards
                .iter()
                .filter(|(shard_id, _)| **shard_id != CATALOG_SHARD)
        };
        let average = |of: fn(&ShardFacts) -> f64| {
            data()
                .filter_map(|(id, _)| draft.facts(*id))
                .map(of)
                .sum::<f64>()
                / data().count() as f64
        };
        let bytes = average(|facts| facts.bytes as f64).max(AVERAGE_BYTES_MIN);
        let load = average(|facts| facts.entries_per_second).max(AVERAGE_ENTRIES_PER_SECOND_MIN);
        let mut weights = Weights {
            shards: BTreeMap::new(),
            nodes: BTreeMap::new(),
            arriving_bytes: BTreeMap::new(),
        };
        for moving in draft.running() {
            let arriving = weights.arriving_bytes.entry(moving.to_node_id).or_default();
            *arriving = arriving.saturating_add(moving.bytes);
        }
        for (shard_id, shard) in data() {
            let share = draft.facts(*shard_id).map_or(0.0, |facts| {
                facts.bytes as f64 / bytes + facts.entries_per_second / load
            });
            let weight = u64::from((UNIT * (1.0 + share.max(0.0))) as u32);
            weights.shards.insert(*shard_id, weight);
            for node_id in &shard.voters {
                *weights.nodes.entry(*node_id).or_default() += weight;
            }
        }
        weights
    }

    fn node(&self, node_id: u64) -> u64 {
        self.nodes.get(&node_id).copied().unwrap_or(0)
    }
}

/// A shard that has a leader, and no running move.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    shard_id: u32,
    voters: &'a [u64],
    facts: &'a ShardFacts,
}

impl Candidate<'_> {
    fn moved(self, from_node_id: u64, to_node_id: u64, reason: String) -> Move {
        let bytes = if to_node_id == 0 || self.shard_id == CATALOG_SHARD {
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

impl Draft {
    pub(super) fn next_move(&self) -> Option<Move> {
        let weights = Weights::of(self);
        // A shard that is being split stays on its nodes, since each of them has to begin the new
        // shard.
        let splitting = self.layout.running_split().map(|split| split.shard_id);
        let idle = self
            .layout
            .shards
            .iter()
            .filter(|(id, shard)| shard.moving.is_none() && splitting != Some(**id));
        let mut shards: Vec<Candidate<'_>> = idle
            .filter_map(|(id, shard)| {
                Some(Candidate {
                    shard_id: *id,
                    voters: &shard.voters,
                    facts: self.facts(*id)?,
                })
            })
            .collect();
        let working = |shard: &Candidate<'_>| {
            shard
                .voters
                .iter()
                .filter(|id| self.works(**id) && shard.facts.voters.contains(id))
                .count()
        };
        shards.sort_by_cached_key(working);
        if let Some(repair) = shards
            .iter()
            .find_map(|shard| self.repair(*shard, &weights))
        {
            return Some(repair);
        }
        // The other moves can wait, so they leave weakened shards alone. The weights need all
        // reports, and shards without leftovers.
        shards.retain(|shard| working(shard) == shard.voters.len());
        if self.needs_repair()
            || splitting.is_some()
            || self
                .observed
                .shards
                .values()
                .any(|facts| facts.as_ref().is_none_or(|facts| facts.has_leftovers))
        {
            return None;
        }
        shards
            .iter()
            .find_map(|shard| self.spread(*shard, &weights))
            .or_else(|| self.balance(&shards, &weights))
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
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        for (_, node) in self
            .layout
            .nodes
            .iter()
            .filter(|(id, _)| self.is_active(**id))
        {
            *zones.entry(&node.zone).or_default() += 1;
        }
        // With three zones, the catalog must survive the loss of one. Four voters survive no more
        // failures than three.
        let per_zone_max = if zones.len() >= 3 {
            CATALOG_VOTERS_MAX / 2
        } else {
            usize::MAX
        };
        let usable: usize = zones.values().map(|nodes| per_zone_max.min(*nodes)).sum();
        if usable >= CATALOG_VOTERS_MAX {
            CATALOG_VOTERS_MAX
        } else {
            self.layout.staying_nodes().min(3)
        }
    }

    /// Brings a shard to the right number of voters, all on active nodes.
    fn repair(&self, shard: Candidate<'_>, weights: &Weights) -> Option<Move> {
        let count = shard.voters.len();
        let wanted = self.voters_wanted(shard.shard_id);
        let miscount = || format!("the shard has {count} of {wanted} replicas");
        if count < wanted
            && let Some(to) = self.destination(shard, 0, weights)
        {
            return Some(shard.moved(0, to, miscount()));
        }
        let dispensable = |id: &u64| {
            (
                !self.is_active(*id),
                !self.works(*id),
                self.crowding(shard, *id, *id),
                weights.node(*id),
            )
        };
        let has_surplus = count > wanted.max(1);
        let may_go = |from: &u64| {
            !has_surplus || self.has_majority(shard.voters.iter().filter(|id| *id != from))
        };
        let from = shard
            .voters
            .iter()
            .copied()
            .filter(may_go)
            .max_by_key(dispensable)?;
        let reason = || match self.is_active(from) {
            true => format!("the shard needs only {wanted} voters"),
            false if self.state(from).is_leaving() => format!("node {from} is leaving"),
            false => format!("node {from} is dead"),
        };
        if has_surplus {
            return Some(shard.moved(from, 0, reason()));
        }
        if self.is_active(from) {
            return None;
        }
        Some(shard.moved(from, self.destination(shard, from, weights)?, reason()))
    }

    /// Moves a replica out of a zone that has more of the shard's replicas than necessary.
    fn spread(&self, shard: Candidate<'_>, weights: &Weights) -> Option<Move> {
        let from = shard
            .voters
            .iter()
            .copied()
            .max_by_key(|id| (self.crowding(shard, *id, *id), weights.node(*id)))?;
        let to = self.destination(shard, from, weights)?;
        (self.crowding(shard, from, to) < self.crowding(shard, from, from)).then(|| {
            shard.moved(
                from,
                to,
                format!("node {from} shares its zone with another replica"),
            )
        })
    }

    /// Moves a replica from a heavy node to a light one, if this clearly evens them out. The margin
    /// keeps replicas from moving back and forth as sizes and loads vary.
    fn balance(&self, shards: &[Candidate<'_>], weights: &Weights) -> Option<Move> {
        let mut best: Option<(u64, Candidate<'_>, u64, u64)> = None;
        for shard in shards {
            let Some(weight) = weights.shards.get(&shard.shard_id) else {
                continue;
            };
            for &from in shard.voters {
                let Some(to) = self.destination(*shard, from, weights) else {
                    continue;
                };
                let gap = weights.node(from).saturating_sub(weights.node(to));
                let margin = (weight / 2).max(weights.node(from) / 20);
                let keeps_spread =
                    self.crowding(*shard, from, to) <= self.crowding(*shard, from, from);
                if gap > weight + margin
                    && keeps_spread
                    && best.is_none_or(|(widest, ..)| gap > widest)
                {
                    best = Some((gap, *shard, from, to));
                }
            }
        }
        best.map(|(_, shard, from, to)| {
            shard.moved(from, to, format!("node {from} carries more than node {to}"))
        })
    }

    /// Returns the best node for the replica that is now on `from`, or for a further replica if
    /// `from` is 0.
    fn destination(&self, shard: Candidate<'_>, from: u64, weights: &Weights) -> Option<u64> {
        let replacement = self
            .layout
            .nodes
            .get(&from)
            .map(|node| node.replacement_node_id);
        // Compactions and the log need space, too.
        let roomy = self.observed.nodes.iter().filter(|(id, facts)| {
            let free_bytes = facts
                .free_bytes
                .saturating_sub(weights.arriving_bytes.get(id).copied().unwrap_or(0));
            !facts.refuses_replicas && free_bytes / 2 > shard.facts.bytes
        });
        roomy
            .map(|(id, _)| *id)
            .filter(|id| {
                !shard.voters.contains(id)
                    && !shard.facts.unreached.contains(id)
                    && self.is_active(*id)
                    && self.works(*id)
            })
            .min_by_key(|id| {
                (
                    Some(*id) != replacement,
                    self.crowding(shard, from, *id),
                    weights.node(*id),
                )
            })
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
