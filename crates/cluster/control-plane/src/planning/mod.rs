//! Decides which nodes should hold and lead each shard. Everything here is a pure function of the
//! layout and of what the nodes report.
//!
//! The catalog's leader regularly calls [`Draft::advance`] and stores the result. Each shard's
//! leader then brings its group in line with the layout (`steps`). Plans and dry runs come from the
//! same code, which `forecast` runs ahead on a copy.

mod departures;
mod forecast;
mod leaders;
mod moves;
mod splits;
pub(crate) mod steps;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::internal::v1::{NodeLayout, ShardLayout, StoredLayout};
use cirrus_proto::settings::{MOVES_MAX, REPLACE_AFTER_SECONDS};
use cirrus_proto::v1::{Move, NodeState, SlotRange};

pub(crate) use self::departures::Departure;
pub(crate) use self::splits::SPLIT_REASON_BYTES_MAX;
pub(crate) use cirrus_routing::SpreadSchedule;

/// Maximum number of the catalog's voters.
const CATALOG_VOTERS_MAX: usize = 5;
/// Maximum number of a data shard's voters before the cluster has a layout.
pub(crate) const FIRST_DATA_VOTERS_MAX: usize = 3;
/// How long a move waits for a destination that has fallen silent. This is enough for a restart.
const DESTINATION_SILENCE_MAX: Duration = Duration::from_secs(30);
const ZONE_BYTES_MAX: usize = 63;

/// Returns the maximum number of a shard's voters before the cluster has a layout.
pub(crate) fn first_voters_max(shard_id: u32) -> usize {
    if shard_id == CATALOG_SHARD {
        CATALOG_VOTERS_MAX
    } else {
        FIRST_DATA_VOTERS_MAX
    }
}

/// Returns the voter that should lead if the layout names none. The choice spreads the leaders over
/// the nodes.
pub(crate) fn default_leader(shard_id: u32, voters: &BTreeSet<u64>) -> Option<u64> {
    voters
        .iter()
        .nth(shard_id as usize % voters.len().max(1))
        .copied()
}

/// Checks the name of a zone, which may be empty.
///
/// # Errors
/// A description of the problem.
pub fn check_zone(zone: &str) -> Result<(), String> {
    if zone.len() > ZONE_BYTES_MAX {
        return Err(format!(
            "has {} bytes, the limit is {ZONE_BYTES_MAX}",
            zone.len()
        ));
    }
    match zone
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    {
        true => Ok(()),
        false => Err(format!(
            "{zone:?} may only contain letters, digits, '-', '_' and '.'"
        )),
    }
}

/// What the nodes report.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    /// The number of data shards with which the cluster was created.
    pub(crate) first_shard_count: u32,
    pub(crate) nodes: BTreeMap<u64, NodeFacts>,
    /// `None` for a shard whose leader did not report.
    pub(crate) shards: BTreeMap<u32, Option<ShardFacts>>,
    /// Whether the feature level allows transactions across shards. Until then, a split can make
    /// requests fail.
    pub(crate) has_transactions: bool,
    /// Empty once the cluster has transactions.
    pub(crate) schedules: Arc<[SpreadSchedule]>,
}

#[derive(Clone, Debug)]
pub(crate) struct NodeFacts {
    /// `None` while some node reaches this one, and its disk works.
    pub(crate) silent_for: Option<Duration>,
    /// `None` if the node did not answer.
    pub(crate) zone: Option<String>,
    /// Whether the node's disk is nearly full, or the node has just failed to create a replica.
    pub(crate) refuses_replicas: bool,
    /// Whether the node has answered that all its replicas work.
    pub(crate) is_ready: bool,
    /// The space for further replicas. 0 if the node did not answer.
    pub(crate) free_bytes: u64,
}

impl NodeFacts {
    fn has_answered(&self) -> bool {
        self.zone.is_some()
    }

    /// Returns the facts of a healthy node with a large, empty disk.
    pub(crate) fn fresh(zone: &str) -> NodeFacts {
        NodeFacts {
            silent_for: None,
            zone: Some(zone.to_owned()),
            refuses_replicas: false,
            is_ready: true,
            free_bytes: u64::MAX,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ShardFacts {
    pub(crate) voters: BTreeSet<u64>,
    pub(crate) lost_voters: BTreeSet<u64>,
    pub(crate) learners: BTreeSet<u64>,
    pub(crate) is_changing: bool,
    pub(crate) bytes: u64,
    pub(crate) entries_per_second: f64,
    /// The number of entries that the slowest voter lacks.
    pub(crate) lag_entries: u64,
    /// Why the shard should be split, as long as it has these `slots`. Empty if it should not.
    pub(crate) split_reason: String,
    pub(crate) slots: Option<SlotRange>,
    pub(crate) has_leftovers: bool,
    /// The nodes to which the shard's leader has no link.
    pub(crate) unreached: BTreeSet<u64>,
}

impl ShardFacts {
    /// Whether the node counts when the shard determines a majority.
    fn counts(&self, node_id: u64) -> bool {
        self.voters.contains(&node_id) || self.lost_voters.contains(&node_id)
    }
}

/// A layout that is being changed.
#[derive(Clone, Debug)]
pub(crate) struct Draft {
    pub(crate) layout: StoredLayout,
    pub(crate) observed: Observed,
    /// Descriptions of the changes so far.
    pub(crate) events: Vec<String>,
}

impl Draft {
    /// Begins a change. Adds the nodes and shards that the layout does not contain yet, as they
    /// are.
    pub(crate) fn new(mut layout: StoredLayout, observed: Observed) -> Draft {
        let mut events = Vec::new();
        for (node_id, facts) in observed
            .nodes
            .iter()
            .filter(|(id, _)| !layout.removed_node_ids.contains(id))
        {
            let node = layout.nodes.entry(*node_id).or_insert_with(|| {
                events.push(format!("node {node_id} has joined"));
                NodeLayout {
                    state: NodeState::Active.into(),
                    ..NodeLayout::default()
                }
            });
            if let Some(zone) = facts
                .zone
                .as_ref()
                .filter(|zone| **zone != node.zone && check_zone(zone).is_ok())
            {
                events.push(match zone.is_empty() {
                    true => format!("node {node_id} no longer has a zone"),
                    false => format!("node {node_id} is in zone {zone}"),
                });
                node.zone.clone_from(zone);
            }
            layout.expected_nodes.remove(node_id);
        }
        for (shard_id, facts) in &observed.shards {
            if let Some(facts) = facts
                .as_ref()
                .filter(|_| !layout.shards.contains_key(shard_id))
            {
                let voters = &facts.voters | &facts.lost_voters;
                let leader = default_leader(*shard_id, &voters).unwrap_or(0);
                layout.shards.insert(
                    *shard_id,
                    ShardLayout {
                        voters: voters.into_iter().collect(),
                        leader,
                        moving: None,
                    },
                );
            }
        }
        Draft {
            layout,
            observed,
            events,
        }
    }

    /// Records what has happened, and starts the next moves.
    pub(crate) fn advance(&mut self) {
        self.note_silence();
        self.end_moves();
        self.release_nodes();
        self.advance_splits();
        // A move in a shard without a leader uses no bandwidth, and must not keep the other shards
        // from being repaired.
        while !self.layout.paused
            && (self
                .running()
                .filter(|moving| self.facts(moving.shard_id).is_some())
                .count() as u64)
                < self.layout.setting(&MOVES_MAX)
            && let Some(next) = self.next_move()
        {
            self.start(next);
        }
        self.choose_leaders();
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Move> {
        self.layout
            .shards
            .values()
            .filter_map(|shard| shard.moving.as_ref())
    }

    fn facts(&self, shard_id: u32) -> Option<&ShardFacts> {
        self.observed.shards.get(&shard_id)?.as_ref()
    }

    fn state(&self, node_id: u64) -> NodeState {
        self.layout
            .nodes
            .get(&node_id)
            .map_or(NodeState::Removing, NodeLayout::state)
    }

    fn is_active(&self, node_id: u64) -> bool {
        self.state(node_id) == NodeState::Active
    }

    fn works(&self, node_id: u64) -> bool {
        self.observed
            .nodes
            .get(&node_id)
            .is_some_and(|facts| facts.silent_for.is_none())
    }

    fn set_state(&mut self, node_id: u64, state: NodeState, event: &str) {
        if let Some(node) = self
            .layout
            .nodes
            .get_mut(&node_id)
            .filter(|node| node.state() != state)
        {
            node.set_state(state);
            self.events.push(format!("node {node_id} {event}"));
        }
    }

    fn note_silence(&mut self) {
        let limit = self.layout.setting(&REPLACE_AFTER_SECONDS);
        for (node_id, facts) in self.observed.nodes.clone() {
            match (self.state(node_id), facts.silent_for) {
                (NodeState::Active, Some(silence)) if silence.as_secs() >= limit => {
                    self.set_state(
                        node_id,
                        NodeState::Dead,
                        &format!("has been silent for {limit} s, and counts as dead"),
                    );
                }
                (NodeState::Dead, None) => {
                    self.set_state(node_id, NodeState::Active, "has returned")
                }
                _ => {}
            }
        }
    }

    fn start(&mut self, next: Move) {
        self.events
            .push(format!("{} has begun: {}", describe(&next), next.reason));
        if let Some(shard) = self.layout.shards.get_mut(&next.shard_id) {
            exchange(shard, next.from_node_id, next.to_node_id);
            shard.moving = Some(Move {
                running: true,
                ..next
            });
        }
    }

    /// Ends the moves that are complete, and takes back those that cannot be completed.
    fn end_moves(&mut self) {
        for moving in self.running().cloned().collect::<Vec<_>>() {
            let Some(facts) = self
                .facts(moving.shard_id)
                .filter(|facts| !facts.is_changing)
            else {
                continue;
            };
            let from = moving.from_node_id;
            let to = moving.to_node_id;
            let is_done = if to == 0 {
                !facts.counts(from)
            } else {
                facts.counts(to)
            };
            if !is_done && !self.should_cancel(&moving, facts) {
                continue;
            }
            self.events.push(format!(
                "{} {}",
                describe(&moving),
                if is_done {
                    "is complete"
                } else {
                    "was cancelled"
                }
            ));
            if let Some(shard) = self.layout.shards.get_mut(&moving.shard_id) {
                shard.moving = None;
                if !is_done {
                    exchange(shard, to, from);
                }
            }
        }
    }

    /// Whether a move cannot be completed, or is in the way of a repair.
    fn should_cancel(&self, moving: &Move, facts: &ShardFacts) -> bool {
        let to = moving.to_node_id;
        if to == 0 {
            let voters = self
                .layout
                .shards
                .get(&moving.shard_id)
                .map_or(&[][..], |shard| &shard.voters);
            return voters.len() < self.voters_wanted(moving.shard_id)
                || !self.has_majority(voters.iter());
        }
        let is_unusable = |node: &NodeFacts| {
            node.refuses_replicas || node.silent_for > Some(DESTINATION_SILENCE_MAX)
        };
        !self.is_active(to)
            || self.observed.nodes.get(&to).is_some_and(is_unusable)
            || self.works(to) && facts.unreached.contains(&to)
            || self.is_active(moving.from_node_id) && self.needs_repair()
    }

    /// Whether most of these voters work.
    fn has_majority<'a>(&self, voters: impl Iterator<Item = &'a u64> + Clone) -> bool {
        voters.clone().filter(|id| self.works(**id)).count() * 2 > voters.count()
    }

    /// Whether the layout has a voter on a node that is down, and dead or leaving.
    fn needs_repair(&self) -> bool {
        self.layout
            .shards
            .values()
            .flat_map(|shard| &shard.voters)
            .any(|id| !self.is_active(*id) && !self.works(*id))
    }

    /// Completes the drains and removals of nodes on which no shard depends any more.
    fn release_nodes(&mut self) {
        for node_id in self.layout.nodes.keys().copied().collect::<Vec<_>>() {
            match self.state(node_id) {
                NodeState::Draining if self.is_vacated(node_id) => {
                    self.set_state(node_id, NodeState::Drained, "is drained, and safe to stop");
                }
                // A leader that had not yet learnt that a move was cancelled may have completed it.
                NodeState::Drained
                    if self
                        .observed
                        .shards
                        .values()
                        .flatten()
                        .any(|facts| facts.counts(node_id)) =>
                {
                    self.set_state(
                        node_id,
                        NodeState::Draining,
                        "has become a voter again, and is being drained",
                    );
                }
                NodeState::Removing if self.is_vacated(node_id) => {
                    self.layout.nodes.remove(&node_id);
                    self.layout.removed_node_ids.push(node_id);
                    self.events.push(format!("node {node_id} was removed"));
                }
                _ => {}
            }
        }
    }

    /// Whether every shard's leader confirms that the shard does without the node.
    fn is_vacated(&self, node_id: u64) -> bool {
        let does_without = |(shard_id, facts): (&u32, &Option<ShardFacts>)| {
            facts.as_ref().is_some_and(|facts| {
                let learns = *shard_id != CATALOG_SHARD && facts.learners.contains(&node_id);
                !facts.is_changing && !facts.counts(node_id) && !learns
            })
        };
        self.shards_on(node_id).is_empty()
            && self
                .layout
                .running_split()
                .is_none_or(|split| self.layout.shards.contains_key(&split.new_shard_id))
            && !self.running().any(|moving| moving.from_node_id == node_id)
            && self.observed.shards.iter().all(does_without)
    }

    /// Returns the shards in which the layout makes the node a voter.
    fn shards_on(&self, node_id: u64) -> Vec<u32> {
        self.layout
            .shards
            .iter()
            .filter(|(_, shard)| shard.voters.contains(&node_id))
            .map(|(id, _)| *id)
            .collect()
    }
}

/// Replaces one voter with another. Either may be 0, which stands for none.
fn exchange(shard: &mut ShardLayout, from: u64, to: u64) {
    shard.voters.retain(|id| *id != from && *id != to);
    shard.voters.extend((to != 0).then_some(to));
    shard.voters.sort_unstable();
}

fn describe(moving: &Move) -> String {
    let shard_id = moving.shard_id;
    match (moving.from_node_id, moving.to_node_id) {
        (0, to) => format!("shard {shard_id}: the copy to node {to}"),
        (from, 0) => format!("shard {shard_id}: the removal from node {from}"),
        (from, to) => format!("shard {shard_id}: the move from node {from} to node {to}"),
    }
}
