//! Decides which nodes should hold and lead each shard. Everything here is a pure function of the
//! layout and of what the nodes report.
//!
//! The catalog's leader regularly calls [`Draft::advance`] and stores the result. Each shard's
//! leader then brings its group in line with the layout (`steps`). Plans and dry runs come from the
//! same code, which `forecast` runs ahead on a copy.

mod departures;
mod forecast;
#[cfg(test)]
mod laws;
mod leaders;
mod moves;
mod presence;
mod space;
mod spare_nodes;
mod splits;
pub(crate) mod steps;
#[cfg(test)]
mod tests;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::internal::v1::{NodeLayout, ShardLayout, StoredLayout};
use cirrus_proto::settings::{MOVES_MAX, REPLACE_AFTER_SECONDS};
use cirrus_proto::v1::{Move, NodeState, SlotRange};

pub(crate) use self::departures::Departure;
pub(crate) use self::splits::SPLIT_REASON_BYTES_MAX;

/// Maximum number of the catalog's voters.
const CATALOG_VOTERS_MAX: usize = 5;
/// Maximum number of a data shard's voters before the cluster has a layout.
pub(crate) const FIRST_DATA_VOTERS_MAX: usize = 3;
/// How long a move waits for a destination that has fallen silent. This is enough for a restart.
const DESTINATION_SILENCE_MAX: Duration = Duration::from_secs(30);
const ZONE_BYTES_MAX: usize = 63;
/// Stands for none where the layout has a node's id. A move from it adds a replica to a shard, and
/// a move to it takes one away.
const NO_NODE: u64 = 0;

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
    let position = (shard_id as usize).checked_rem(voters.len())?;
    voters.iter().nth(position).copied()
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

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !zone.bytes().all(is_allowed) {
        return Err(format!(
            "{zone:?} may only contain letters, digits, '-', '_' and '.'"
        ));
    }
    Ok(())
}

/// What the nodes report.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    /// The number of data shards with which the cluster was created.
    pub(crate) first_shard_count: u32,
    pub(crate) nodes: BTreeMap<u64, NodeFacts>,
    /// `None` for a shard whose leader did not report.
    pub(crate) shards: BTreeMap<u32, Option<ShardFacts>>,
    /// For how long there have been [spare nodes](Draft::spare_nodes). Only the planner knows that.
    pub(crate) spare_for: Duration,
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
    /// The size of the node's disk; `None` if the node did not answer, or does not know it.
    pub(crate) disk_bytes: Option<u64>,
    /// The sizes of the data shards' replicas that the node stores.
    pub(crate) replica_bytes: BTreeMap<u32, u64>,
    /// In percent of one processor. 0 if the node did not say.
    pub(crate) idle_processor_percent: u32,
}

impl NodeFacts {
    fn has_answered(&self) -> bool {
        self.zone.is_some()
    }

    /// Pretends that the node's replica of a shard has this size now.
    fn resize_replica(&mut self, shard_id: u32, bytes: u64) {
        let bytes_before = self.replica_bytes.insert(shard_id, bytes).unwrap_or(0);
        let free_without_replica = self.free_bytes.saturating_add(bytes_before);
        self.free_bytes = free_without_replica.saturating_sub(bytes);
    }

    /// Returns the facts of a healthy, idle node with a large, empty disk.
    pub(crate) fn fresh(zone: &str) -> NodeFacts {
        NodeFacts {
            silent_for: None,
            zone: Some(zone.to_owned()),
            refuses_replicas: false,
            is_ready: true,
            free_bytes: u64::MAX,
            disk_bytes: None,
            replica_bytes: BTreeMap::new(),
            idle_processor_percent: 100,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ShardFacts {
    /// The node that leads the shard, and so sends its data to new replicas.
    pub(crate) leader_node_id: u64,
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
    pub(crate) split_is_for_load: bool,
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

/// The numbers and sizes of the replicas that some moves make each node receive and send.
#[derive(Default)]
struct Traffic {
    received: BTreeMap<u64, u64>,
    received_bytes: BTreeMap<u64, u64>,
    sent: BTreeMap<u64, u64>,
    sent_bytes: BTreeMap<u64, u64>,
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
    pub(crate) fn new(layout: StoredLayout, observed: Observed) -> Draft {
        let mut draft = Draft {
            layout,
            observed,
            events: Vec::new(),
        };
        draft.enter_nodes();
        draft.enter_shards();
        draft
    }

    /// Adds the new nodes to the layout, and takes over the zones that the nodes report.
    fn enter_nodes(&mut self) {
        for (node_id, facts) in &self.observed.nodes {
            if self.layout.removed_node_ids.contains(node_id) {
                continue;
            }
            self.layout.expected_nodes.remove(node_id);

            let node = match self.layout.nodes.entry(*node_id) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => {
                    self.events.push(format!("node {node_id} has joined"));
                    unknown.insert(NodeLayout {
                        state: NodeState::Active.into(),
                        ..NodeLayout::default()
                    })
                }
            };

            if let Some(zone) = &facts.zone
                && *zone != node.zone
                && check_zone(zone).is_ok()
            {
                node.zone.clone_from(zone);
                self.events.push(if zone.is_empty() {
                    format!("node {node_id} no longer has a zone")
                } else {
                    format!("node {node_id} is in zone {zone}")
                });
            }
        }
    }

    /// Adds the new shards to the layout, with the voters that their leaders report.
    fn enter_shards(&mut self) {
        for (shard_id, facts) in &self.observed.shards {
            let Some(facts) = facts else {
                continue;
            };
            if self.layout.shards.contains_key(shard_id) {
                continue;
            }

            let voters = &facts.voters | &facts.lost_voters;
            let shard = ShardLayout {
                leader: default_leader(*shard_id, &voters).unwrap_or(NO_NODE),
                voters: voters.into_iter().collect(),
                moving: None,
            };
            self.layout.shards.insert(*shard_id, shard);
        }
    }

    /// Runs one round of planning: updates the nodes' states, ends the moves and splits that are
    /// complete, starts the next ones, and chooses the shards' leaders.
    pub(crate) fn advance(&mut self) {
        self.note_silence();
        self.note_disks();
        self.end_moves();
        self.release_nodes();
        self.advance_splits();
        while !self.layout.paused
            && let Some(next) = self.next_move()
            && self.may_receive(next.to_node_id)
        {
            self.start(next);
        }
        self.choose_leaders();
    }

    /// Whether a further move to a node may begin. If not, the move waits, since the next best node
    /// would often have to pass the replica on later.
    fn may_receive(&self, node_id: u64) -> bool {
        let traffic = self.traffic(self.running());
        let arriving = traffic.received.get(&node_id).copied().unwrap_or(0);
        arriving < self.layout.setting(&MOVES_MAX)
    }

    /// Adds up what each node sends and receives for these moves.
    fn traffic<'a>(&self, moves: impl Iterator<Item = &'a Move>) -> Traffic {
        let mut traffic = Traffic::default();
        for moving in moves {
            // A move in a shard without a leader uses no bandwidth, and must not keep the other
            // shards from being repaired.
            let Some(facts) = self.facts(moving.shard_id) else {
                continue;
            };
            *traffic.received.entry(moving.to_node_id).or_default() += 1;
            let received_bytes = traffic.received_bytes.entry(moving.to_node_id).or_default();
            *received_bytes = received_bytes.saturating_add(moving.bytes);

            *traffic.sent.entry(facts.leader_node_id).or_default() += 1;
            let sent_bytes = traffic.sent_bytes.entry(facts.leader_node_id).or_default();
            *sent_bytes = sent_bytes.saturating_add(moving.bytes);
        }
        traffic
    }

    /// Returns the moves that have begun.
    pub(crate) fn running(&self) -> impl Iterator<Item = &Move> {
        self.layout
            .shards
            .values()
            .filter_map(|shard| shard.moving.as_ref())
    }

    fn data_shards(&self) -> impl Iterator<Item = (&u32, &ShardLayout)> {
        self.layout.shards.range(CATALOG_SHARD + 1..)
    }

    /// Returns what a shard's leader has reported; `None` if no leader has.
    fn facts(&self, shard_id: u32) -> Option<&ShardFacts> {
        self.observed.shards.get(&shard_id)?.as_ref()
    }

    /// Returns a node's state. One that the layout does not have counts as being removed.
    fn state(&self, node_id: u64) -> NodeState {
        self.layout
            .nodes
            .get(&node_id)
            .map_or(NodeState::Removing, NodeLayout::state)
    }

    fn is_active(&self, node_id: u64) -> bool {
        self.state(node_id) == NodeState::Active
    }

    /// Whether some node reaches this node, and its disk works.
    fn works(&self, node_id: u64) -> bool {
        self.observed
            .nodes
            .get(&node_id)
            .is_some_and(|facts| facts.silent_for.is_none())
    }

    /// Changes a node's state and records the event, unless the node has that state already.
    fn set_state(&mut self, node_id: u64, state: NodeState, event: &str) {
        if let Some(node) = self.layout.nodes.get_mut(&node_id)
            && node.state() != state
        {
            node.set_state(state);
            self.events.push(format!("node {node_id} {event}"));
        }
    }

    /// Declares the nodes dead that have been silent for too long, and revives those that are back.
    fn note_silence(&mut self) {
        let limit = self.layout.setting(&REPLACE_AFTER_SECONDS);
        for (node_id, facts) in self.observed.nodes.clone() {
            match (self.state(node_id), facts.silent_for) {
                (NodeState::Active, Some(silence)) if silence.as_secs() >= limit => {
                    let event = format!("has been silent for {limit} s, and counts as dead");
                    self.set_state(node_id, NodeState::Dead, &event);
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
        let moves: Vec<Move> = self.running().cloned().collect();
        for moving in moves {
            let Some(facts) = self.facts(moving.shard_id) else {
                continue;
            };
            // During a change of voters, it is not known yet which of them will count.
            if facts.is_changing {
                continue;
            }

            let is_complete = if moving.to_node_id == NO_NODE {
                !facts.counts(moving.from_node_id)
            } else {
                facts.counts(moving.to_node_id)
            };
            if is_complete {
                self.finish(&moving);
            } else if self.should_cancel(&moving, facts) {
                self.cancel(&moving);
            }
        }
    }

    fn finish(&mut self, moving: &Move) {
        let event = format!("{} is complete", describe(moving));
        self.events.push(event);
        if let Some(shard) = self.layout.shards.get_mut(&moving.shard_id) {
            shard.moving = None;
        }
    }

    /// Ends a move, and gives the shard its earlier voters again.
    fn cancel(&mut self, moving: &Move) {
        let event = format!("{} was cancelled", describe(moving));
        self.events.push(event);
        if let Some(shard) = self.layout.shards.get_mut(&moving.shard_id) {
            shard.moving = None;
            exchange(shard, moving.to_node_id, moving.from_node_id);
        }
    }

    /// Whether a move cannot be completed, or is in the way of a repair.
    fn should_cancel(&self, moving: &Move, facts: &ShardFacts) -> bool {
        if moving.to_node_id == NO_NODE {
            return self.needs_further_voter(moving.shard_id);
        }

        // A replica on an active node is in no danger, so its move can wait.
        let blocks_repair = self.is_active(moving.from_node_id) && self.needs_repair();
        blocks_repair || self.is_bad_destination(moving.to_node_id, facts)
    }

    /// Whether a shard's voters in the layout are too few, or most of them do not work.
    fn needs_further_voter(&self, shard_id: u32) -> bool {
        let voters: &[u64] = match self.layout.shards.get(&shard_id) {
            Some(shard) => &shard.voters,
            None => &[],
        };
        voters.len() < self.voters_wanted(shard_id) || !self.has_majority(voters.iter())
    }

    /// Whether a running move of a shard should stop waiting for this node.
    fn is_bad_destination(&self, node_id: u64, shard: &ShardFacts) -> bool {
        if !self.is_active(node_id) {
            return true;
        }
        let Some(node) = self.observed.nodes.get(&node_id) else {
            return false;
        };
        if node.refuses_replicas {
            return true;
        }

        match node.silent_for {
            Some(silence) => silence > DESTINATION_SILENCE_MAX,
            // The node works, but the shard's leader may have no link to it.
            None => shard.unreached.contains(&node_id),
        }
    }

    /// Whether most of these voters work.
    fn has_majority<'a>(&self, voters: impl Iterator<Item = &'a u64> + Clone) -> bool {
        let working = voters.clone().filter(|id| self.works(**id)).count();
        working * 2 > voters.count()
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
                NodeState::Drained if self.is_reported_as_voter(node_id) => {
                    let event = "has become a voter again, and is being drained";
                    self.set_state(node_id, NodeState::Draining, event);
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

    /// Whether the node counts for the majority of any shard, according to that shard's leader.
    fn is_reported_as_voter(&self, node_id: u64) -> bool {
        let mut reports = self.observed.shards.values().flatten();
        reports.any(|facts| facts.counts(node_id))
    }

    /// Whether the layout no longer uses a node, and every shard's leader confirms that.
    fn is_vacated(&self, node_id: u64) -> bool {
        let is_voter = !self.shards_on(node_id).is_empty();
        let is_source_of_move = self.running().any(|moving| moving.from_node_id == node_id);
        if is_voter || is_source_of_move {
            return false;
        }

        // The voters of a new shard are unknown until it has entered the layout.
        if let Some(split) = self.layout.running_split()
            && !self.layout.shards.contains_key(&split.new_shard_id)
        {
            return false;
        }

        let mut shard_ids = self.observed.shards.keys();
        shard_ids.all(|shard_id| self.does_without(*shard_id, node_id))
    }

    /// Whether a shard's leader confirms that the node is no longer a member of the shard, and that
    /// no change of members is under way.
    fn does_without(&self, shard_id: u32, node_id: u64) -> bool {
        let Some(facts) = self.facts(shard_id) else {
            return false;
        };
        // Every node stays a learner of the catalog.
        let is_learner = shard_id != CATALOG_SHARD && facts.learners.contains(&node_id);
        let is_member = facts.counts(node_id) || is_learner;
        !is_member && !facts.is_changing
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

/// Replaces one voter with another. Either may be [`NO_NODE`].
fn exchange(shard: &mut ShardLayout, from: u64, to: u64) {
    shard.voters.retain(|id| *id != from && *id != to);
    if to != NO_NODE {
        shard.voters.push(to);
    }
    shard.voters.sort_unstable();
}

fn describe(moving: &Move) -> String {
    let shard_id = moving.shard_id;
    match (moving.from_node_id, moving.to_node_id) {
        (NO_NODE, to) => format!("shard {shard_id}: the copy to node {to}"),
        (from, NO_NODE) => format!("shard {shard_id}: the removal from node {from}"),
        (from, to) => format!("shard {shard_id}: the move from node {from} to node {to}"),
    }
}
