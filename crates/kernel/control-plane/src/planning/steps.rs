//! Chooses the next step by which a shard's leader brings its group in line with the layout.
//!
//! A replica moves in three steps: the new node gets a learner; once that has caught up, one joint
//! change makes it a voter and the old replica a learner; then the old replica is removed. Each
//! step follows from the group's present members, so any new leader can go on.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::internal::v1::SplitShard;
use cirrus_replication::{Connectivity, Node, ShardReport};

use super::default_leader;

/// Maximum number of log entries that a learner (a replica without a vote) may lack when it becomes
/// a voter.
const PROMOTION_LAG_MAX: u64 = 1000;
/// The same for a voter that becomes the leader.
const HAND_OVER_LAG_MAX: u64 = 100;

/// A step. The numbers are node ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Completes an interrupted change of voters.
    CompleteChange,
    AddLearner(u64),
    /// Makes the node's learner a voter. If the node lost an earlier replica that could vote, the
    /// learner replaces it.
    Promote(u64),
    /// Makes a voter a learner, and the successor's learner a voter.
    Demote {
        voter: u64,
        successor: Option<u64>,
    },
    RemoveLearner(u64),
    RemoveIdleLearners,
    /// Updates a node's address in the shard's membership.
    UpdateNode(u64),
    HandOver(u64),
    /// Hands over at once, to a voter with fewer broken links than this node.
    Resign(u64),
    /// Makes the split that the layout announces.
    Split(SplitShard),
}

/// What a shard's leader knows about the nodes.
#[derive(Default, PartialEq)]
pub(crate) struct NodeObservations {
    pub(crate) own_id: u64,
    pub(crate) members: BTreeMap<u64, Node>,
    /// The nodes with a working link, and this one.
    pub(crate) reached: BTreeSet<u64>,
    /// Those of them that have been reached for some seconds. A node that has just returned is
    /// still busy catching up. Nodes that do not connect to this one, or have just failed to take
    /// over, are left out.
    pub(crate) settled: BTreeSet<u64>,
    /// The nodes that should not lead, because they are slow, have bad disks, or are leaving.
    pub(crate) unfit: BTreeSet<u64>,
    pub(crate) links: Connectivity,
    /// The nodes that have just failed to take over in a [`Step::Resign`].
    pub(crate) paused_aside: BTreeSet<u64>,
}

/// The nodes that should vote in a shard, and the one that should lead it.
pub(crate) struct Goal {
    pub(crate) voters: BTreeSet<u64>,
    pub(crate) leader: Option<u64>,
}

impl Goal {
    /// Whether a node should have a replica of the shard. Every node has one of the catalog.
    fn wants_replica_on(&self, shard_id: u32, node_id: u64) -> bool {
        shard_id == CATALOG_SHARD || self.voters.contains(&node_id)
    }

    /// Keeps a shard on its present nodes.
    pub(crate) fn unchanged(report: &ShardReport) -> Goal {
        Goal {
            voters: &report.voters | &report.lost_voters,
            leader: None,
        }
    }
}

/// Returns the most urgent step towards the goal; `None` if there is nothing to do now.
pub(crate) fn next_step(
    shard_id: u32,
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<Step> {
    if report.is_changing {
        return Some(Step::CompleteChange);
    }
    if let Some(node_id) = better_connected(shard_id, report, goal, observations) {
        return Some(Step::Resign(node_id));
    }
    for &node_id in observations.members.keys() {
        if goal.wants_replica_on(shard_id, node_id) && !report.nodes.contains_key(&node_id) {
            return Some(Step::AddLearner(node_id));
        }
    }

    // A leader never removes itself, so one that should leave hands over first. Any other leader
    // hands over last.
    let hand_over = better_leader(shard_id, report, goal, observations).map(Step::HandOver);
    let should_leave = !goal.voters.contains(&observations.own_id);
    if should_leave && hand_over.is_some() {
        return hand_over;
    }

    if let Some(step) = change_of_voters(report, goal, observations)
        && !gives_up_intact_copy(step, report, observations)
    {
        return Some(step);
    }
    if report.has_idle_learners {
        return Some(Step::RemoveIdleLearners);
    }
    if let Some(node_id) = surplus_learner(shard_id, report, goal, observations) {
        return Some(Step::RemoveLearner(node_id));
    }
    if let Some(node_id) = node_with_new_address(report, observations) {
        return Some(Step::UpdateNode(node_id));
    }
    hand_over
}

/// Whether a damaged leader would give up a voter that may have the only intact copy. That voter
/// may be down, and must be able to take over when it returns.
fn gives_up_intact_copy(step: Step, report: &ShardReport, observations: &NodeObservations) -> bool {
    let Step::Demote { voter, .. } = step else {
        return false;
    };
    let may_be_intact = report.voters.contains(&voter) && !report.damaged.contains(&voter);
    may_be_intact && report.damaged.contains(&observations.own_id)
}

/// Returns a node whose learner the shard no longer needs.
fn surplus_learner(
    shard_id: u32,
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<u64> {
    // A goal without a leader may only be a fallback, for a node that does not know the current
    // layout. No learner is removed because of such a goal.
    let is_decided = goal.leader.is_some();
    if !is_decided {
        return None;
    }

    let is_needed = |node_id: &u64| {
        if shard_id == CATALOG_SHARD {
            observations.members.contains_key(node_id)
        } else {
            goal.voters.contains(node_id)
        }
    };
    report.learners.iter().copied().find(|id| !is_needed(id))
}

/// Returns a node that still has the same data, but another address than the shard knows.
fn node_with_new_address(report: &ShardReport, observations: &NodeObservations) -> Option<u64> {
    for (node_id, in_shard) in &report.nodes {
        if let Some(latest) = observations.members.get(node_id)
            && latest.incarnation == in_shard.incarnation
            && latest.address != in_shard.address
        {
            return Some(*node_id);
        }
    }
    None
}

/// Returns a promotion or a demotion that is safe now, and brings the voters closer to the goal.
fn change_of_voters(
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<Step> {
    let is_working_voter =
        |id: &u64| report.voters.contains(id) && keeps_up(*id, report, observations);
    let counted = &report.voters | &report.lost_voters;

    // Of the voters that should go, one that does not work goes first. A leader never removes
    // itself. It hands over first.
    let surplus_voter = counted
        .difference(&goal.voters)
        .copied()
        .filter(|id| *id != observations.own_id)
        .min_by_key(is_working_voter);

    if let Some(learner) = promotable_learner(report, goal, observations) {
        let replaces_lost_replica = counted.contains(&learner);
        let is_short_of_voters = counted.len() < goal.voters.len();
        return match surplus_voter {
            Some(voter) if !replaces_lost_replica && !is_short_of_voters => Some(Step::Demote {
                voter,
                successor: Some(learner),
            }),
            _ => Some(Step::Promote(learner)),
        };
    }

    let voter = surplus_voter?;
    if counted.len() <= goal.voters.len() {
        return None;
    }

    // A change that no majority can acknowledge would stop the shard.
    let remaining = counted.iter().filter(|id| **id != voter);
    let working = remaining.filter(|id| is_working_voter(id)).count();
    // `counted.len() - 1` is the number of voters after the demotion.
    let keeps_majority = working * 2 > counted.len() - 1;
    keeps_majority.then_some(Step::Demote {
        voter,
        successor: None,
    })
}

/// Whether a node is reached, and its replica is close enough behind the leader to vote.
fn keeps_up(node_id: u64, report: &ShardReport, observations: &NodeObservations) -> bool {
    observations.reached.contains(&node_id)
        && report.matched.contains_key(&node_id)
        && report.lag(node_id) <= PROMOTION_LAG_MAX
}

/// Returns a learner that should vote, and has caught up.
fn promotable_learner(
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<u64> {
    // A small lag is not enough. A few entries may be most of the data, and only new entries are
    // sent without a budget.
    let has_old_entries = |id: &u64| {
        let matched = report.matched.get(id);
        matched.is_some_and(|index| *index >= report.membership_index)
    };
    report
        .learners
        .intersection(&goal.voters)
        .copied()
        .find(|id| keeps_up(*id, report, observations) && has_old_entries(id))
}

/// Rates a leader by the nodes from which it is cut off. Less is better. The shard's replicas count
/// first, since they fall behind, whereas other nodes only need a detour for their requests.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Handicap {
    replicas: usize,
    nodes: usize,
}

impl Handicap {
    fn of(report: &ShardReport, cut_off: &BTreeSet<u64>) -> Handicap {
        let replicas = cut_off.iter().filter(|id| report.nodes.contains_key(*id));
        Handicap {
            replicas: replicas.count(),
            nodes: cut_off.len(),
        }
    }
}

/// Returns the other voters that stay, and have caught up. An intact leader never hands over to a
/// damaged voter.
fn possible_leaders(
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> BTreeSet<u64> {
    let has_caught_up =
        |id: &u64| report.matched.contains_key(id) && report.lag(*id) <= HAND_OVER_LAG_MAX;
    report
        .voters
        .intersection(&goal.voters)
        .copied()
        .filter(|id| *id != observations.own_id && has_caught_up(id))
        .filter(|id| !report.damaged.contains(id) || report.damaged.contains(&observations.own_id))
        .collect()
}

/// Chooses one of the nodes with the least handicap.
fn best_of(
    shard_id: u32,
    nodes: &BTreeSet<u64>,
    handicap: impl Fn(u64) -> Handicap,
) -> Option<u64> {
    let least = nodes.iter().map(|id| handicap(*id)).min()?;
    let mut best = nodes.clone();
    best.retain(|id| handicap(*id) == least);
    default_leader(shard_id, &best)
}

/// Returns a voter that is known to have fewer broken links than this node, and can win an
/// election.
fn better_connected(
    shard_id: u32,
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<u64> {
    let links = &observations.links;
    let cut_off_here = links.cut_off_from(observations.own_id);
    if cut_off_here.is_empty() {
        return None;
    }
    let handicap_here = Handicap::of(report, &cut_off_here);
    let worst_handicap = |id| Handicap::of(report, &links.possibly_cut_off_from(id));

    let mut candidates = &possible_leaders(report, goal, observations) & &observations.reached;
    candidates
        .retain(|id| !observations.unfit.contains(id) && !observations.paused_aside.contains(id));
    candidates.retain(|id| worst_handicap(*id) < handicap_here);
    candidates.retain(|id| can_win_election(*id, report, observations));
    best_of(shard_id, &candidates, worst_handicap)
}

/// Whether a majority of the voters runs, and is certain to have a link to the node.
fn can_win_election(node_id: u64, report: &ShardReport, observations: &NodeObservations) -> bool {
    let cut_off = observations.links.possibly_cut_off_from(node_id);
    let electors = report
        .voters
        .intersection(&observations.reached)
        .filter(|voter| !cut_off.contains(*voter));
    electors.count() * 2 > report.voters.len() + report.lost_voters.len()
}

/// Returns the voter that should take over: the goal's leader if that one can, or any other if this
/// node should not lead.
fn better_leader(
    shard_id: u32,
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<u64> {
    let ready = &possible_leaders(report, goal, observations) & &observations.settled;
    let fit = &ready - &observations.unfit;
    if let Some(preferred) = goal.leader
        && fit.contains(&preferred)
        && is_as_well_connected(preferred, report, observations)
    {
        return Some(preferred);
    }

    let handicap = |id| Handicap::of(report, &observations.links.cut_off_from(id));
    if !goal.voters.contains(&observations.own_id) {
        // The move cannot end while this node leads, so even an unfit voter will do.
        return best_of(shard_id, &fit, handicap).or(ready.first().copied());
    }
    if observations.unfit.contains(&observations.own_id) {
        return best_of(shard_id, &fit, handicap);
    }
    None
}

/// Whether a node's links are, and recently were, no worse than this node's, and the link between
/// the two has not been broken.
fn is_as_well_connected(
    node_id: u64,
    report: &ShardReport,
    observations: &NodeObservations,
) -> bool {
    let own_id = observations.own_id;
    let links = &observations.links;
    let handicap_now = |id| Handicap::of(report, &links.cut_off_from(id));
    let recent_handicap = |id| Handicap::of(report, &links.recently_cut_off_from(id));

    let is_no_worse_now = handicap_now(node_id) <= handicap_now(own_id);
    let was_no_worse = recent_handicap(node_id) <= recent_handicap(own_id);
    let was_cut_off_from_here = links.recently_cut_off_from(node_id).contains(&own_id);
    is_no_worse_now && was_no_worse && !was_cut_off_from_here
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the report of node 1, whose replicas have all caught up.
    fn report(voters: &[u64], learners: &[u64]) -> ShardReport {
        let all = || voters.iter().chain(learners).copied();
        ShardReport {
            voters: voters.iter().copied().collect(),
            learners: learners.iter().copied().collect(),
            nodes: all().map(|id| (id, Node::default())).collect(),
            matched: all().map(|id| (id, 5000)).collect(),
            last_log_index: 5000,
            ..ShardReport::default()
        }
    }

    /// Returns five nodes.
    fn without(down: &[u64]) -> NodeObservations {
        let reached: BTreeSet<u64> = (1..=5).filter(|id| !down.contains(id)).collect();
        let members = (1..=5).map(|id| (id, Node::default())).collect();
        NodeObservations {
            own_id: 1,
            members,
            settled: reached.clone(),
            reached,
            ..NodeObservations::default()
        }
    }

    /// The first of the voters should lead.
    fn goal(voters: &[u64]) -> Goal {
        Goal {
            voters: voters.iter().copied().collect(),
            leader: voters.first().copied(),
        }
    }

    #[test]
    fn a_replica_leaves_only_once_its_successor_has_caught_up() {
        let step = |report: &ShardReport| next_step(3, report, &goal(&[1, 2, 4]), &without(&[]));
        assert_eq!(step(&report(&[1, 2, 3], &[])), Some(Step::AddLearner(4)));
        let mut filling = report(&[1, 2, 3], &[4]);
        assert_eq!(
            step(&filling),
            Some(Step::Demote {
                voter: 3,
                successor: Some(4)
            })
        );
        filling.membership_index = 5000;
        filling.matched.insert(4, 4990);
        assert_eq!(
            step(&filling),
            None,
            "it lacks only ten entries, but they are older than the learner"
        );
        filling.membership_index = 0;
        filling.matched.insert(4, 10);
        assert_eq!(step(&filling), None);
        assert_eq!(
            step(&ShardReport {
                is_changing: true,
                ..filling
            }),
            Some(Step::CompleteChange)
        );
        assert_eq!(
            step(&report(&[1, 2, 4], &[3])),
            Some(Step::RemoveLearner(3))
        );
        assert_eq!(step(&report(&[1, 2, 4], &[])), None);
    }

    #[test]
    fn no_step_leaves_a_shard_without_a_majority_or_a_leader() {
        let step =
            |voters, down| next_step(3, &report(&[1, 2, 3], &[]), &goal(voters), &without(down));
        assert_eq!(
            step(&[1, 2], &[3]),
            Some(Step::Demote {
                voter: 3,
                successor: None
            })
        );
        assert_eq!(step(&[1, 2], &[2]), None);
        assert_eq!(step(&[2, 3], &[]), Some(Step::HandOver(2)));
        assert_eq!(step(&[2, 1, 3], &[2]), None, "the preferred leader is down");
    }

    #[test]
    fn no_step_favours_a_damaged_replica_over_an_intact_one() {
        let step = |damaged: &[u64], voters: &[u64]| {
            let report = ShardReport {
                damaged: damaged.iter().copied().collect(),
                ..report(&[1, 2, 3], &[])
            };
            next_step(3, &report, &goal(voters), &without(&[3]))
        };
        assert_eq!(step(&[], &[2, 1, 3]), Some(Step::HandOver(2)));
        assert_eq!(step(&[2], &[2, 1, 3]), None);
        assert!(matches!(step(&[2], &[1, 2]), Some(Step::Demote { .. })));
        assert_eq!(step(&[1, 2], &[1, 2]), None, "node 3 has the last copy");
    }

    #[test]
    fn a_lost_replica_is_replaced_on_its_node() {
        let step = |report| {
            let report = ShardReport {
                lost_voters: BTreeSet::from([3]),
                ..report
            };
            next_step(4, &report, &Goal::unchanged(&report), &without(&[]))
        };
        assert_eq!(step(report(&[1, 2], &[])), Some(Step::AddLearner(3)));
        assert_eq!(step(report(&[1, 2], &[3])), Some(Step::Promote(3)));
    }

    #[test]
    fn an_unfit_leader_hands_over_if_another_voter_is_fit() {
        let step = |unfit: &[u64]| {
            let observations = NodeObservations {
                unfit: unfit.iter().copied().collect(),
                ..without(&[])
            };
            next_step(
                3,
                &report(&[1, 2, 3], &[]),
                &goal(&[1, 2, 3]),
                &observations,
            )
        };
        assert_eq!(step(&[1, 3]), Some(Step::HandOver(2)));
        assert_eq!(step(&[1, 2, 3]), None);
    }

    #[test]
    fn leadership_goes_to_the_voter_with_the_fewest_broken_links_and_stays_there() {
        let step = |voters: &[u64], broken: &[(u64, u64)], repaired: &[(u64, u64)]| {
            let broken = broken.iter().copied().collect();
            let repaired = repaired.iter().copied().collect();
            let observations = NodeObservations {
                links: Connectivity {
                    broken,
                    repaired,
                    ..Default::default()
                },
                ..without(&[])
            };
            next_step(3, &report(&[1, 2, 3], &[]), &goal(voters), &observations)
        };
        assert_eq!(step(&[1, 2, 3], &[(1, 2)], &[]), Some(Step::Resign(3)));
        assert_eq!(
            step(&[1, 2, 3], &[(1, 2), (3, 4), (3, 5)], &[]),
            Some(Step::Resign(3)),
            "replicas count first"
        );
        assert_eq!(
            step(&[2, 1, 3], &[(2, 1), (2, 3)], &[]),
            None,
            "the preferred leader cannot connect"
        );
        assert_eq!(
            step(&[2, 1, 3], &[], &[(2, 3)]),
            None,
            "its link may break again"
        );
        assert_eq!(
            step(&[2, 1, 3], &[(1, 3), (2, 3)], &[]),
            Some(Step::HandOver(2)),
            "node 3 is at fault"
        );
    }
}
