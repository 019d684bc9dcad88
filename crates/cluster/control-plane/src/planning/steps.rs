//! Chooses the next step by which a shard's leader brings its group in line with the layout.
//!
//! A replica moves in three steps: the new node gets a learner; once that has caught up, one joint
//! change makes it a voter and the old replica a learner; then the old replica is removed. Each
//! step follows from the group's present members, so any new leader can go on.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::internal::v1::SplitShard;
use cirrus_replication::{Connectivity, Node, ShardReport};

use super::{default_leader, first_voters_max};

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
    /// The nodes that should not lead, because of their disks or because they are leaving.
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
    /// Keeps a shard on its present nodes.
    pub(crate) fn unchanged(report: &ShardReport) -> Goal {
        Goal {
            voters: &report.voters | &report.lost_voters,
            leader: None,
        }
    }

    /// Returns the goal at the first feature level, at which a shard grows to the first nodes and
    /// stays there.
    pub(crate) fn first_nodes(
        shard_id: u32,
        report: &ShardReport,
        observations: &NodeObservations,
    ) -> Goal {
        let mut voters = Goal::unchanged(report).voters;
        for node_id in report.learners.iter().chain(observations.members.keys()) {
            if voters.len() < first_voters_max(shard_id) {
                voters.insert(*node_id);
            }
        }
        Goal {
            voters,
            leader: default_leader(shard_id, &(&report.voters - &observations.unfit)),
        }
    }
}

pub(crate) fn next_step(
    shard_id: u32,
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<Step> {
    if report.is_changing {
        return Some(Step::CompleteChange);
    }
    if let Some(id) = better_connected(shard_id, report, goal, observations) {
        return Some(Step::Resign(id));
    }
    let should_hold = |id: &u64| shard_id == CATALOG_SHARD || goal.voters.contains(id);
    if let Some(id) = observations
        .members
        .keys()
        .find(|id| should_hold(id) && !report.nodes.contains_key(id))
    {
        return Some(Step::AddLearner(*id));
    }
    let hand_over = better_leader(shard_id, report, goal, observations).map(Step::HandOver);
    if hand_over.is_some() && !goal.voters.contains(&observations.own_id) {
        return hand_over;
    }
    if let Some(step) = change_of_voters(report, goal, observations) {
        return Some(step);
    }
    if report.has_idle_learners {
        return Some(Step::RemoveIdleLearners);
    }
    // Only a goal with a leader is a decision. Without one, the node does not know the current
    // layout.
    let is_surplus = |id: &&u64| {
        goal.leader.is_some()
            && (!should_hold(id)
                || shard_id == CATALOG_SHARD && !observations.members.contains_key(id))
    };
    if let Some(id) = report.learners.iter().find(is_surplus) {
        return Some(Step::RemoveLearner(*id));
    }
    let moved = |(id, node): &(&u64, &Node)| {
        observations.members.get(id).is_some_and(|known| {
            known.incarnation == node.incarnation && known.address != node.address
        })
    };
    if let Some((id, _)) = report.nodes.iter().find(moved) {
        return Some(Step::UpdateNode(*id));
    }
    hand_over
}

fn change_of_voters(
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<Step> {
    let keeps_up = |id: &u64| {
        observations.reached.contains(id)
            && report.matched.contains_key(id)
            && report.lag(*id) <= PROMOTION_LAG_MAX
    };
    let works = |id: &u64| keeps_up(id) && report.voters.contains(id);
    // A few entries may be most of the data, and only new entries are sent without a budget.
    let has_data = |id: &u64| report.matched.get(id) >= Some(&report.membership_index);
    let counted = &report.voters | &report.lost_voters;
    // A leader never removes itself. It hands over first.
    let surplus = counted
        .difference(&goal.voters)
        .copied()
        .filter(|id| *id != observations.own_id)
        .min_by_key(works);
    if let Some(&learner) = report
        .learners
        .intersection(&goal.voters)
        .find(|id| keeps_up(id) && has_data(id))
    {
        return Some(match surplus {
            Some(voter) if !counted.contains(&learner) && counted.len() >= goal.voters.len() => {
                Step::Demote {
                    voter,
                    successor: Some(learner),
                }
            }
            _ => Step::Promote(learner),
        });
    }
    // A change that no majority can acknowledge would stop the shard.
    let keeps_majority = |voter: &u64| {
        counted
            .iter()
            .filter(|id| *id != voter && works(id))
            .count()
            * 2
            > counted.len() - 1
    };
    surplus
        .filter(|voter| counted.len() > goal.voters.len() && keeps_majority(voter))
        .map(|voter| Step::Demote {
            voter,
            successor: None,
        })
}

/// Rates a leader that is cut off from these nodes. Less is better. The shard's replicas count
/// first, since they fall behind, whereas other nodes only need a detour for their requests.
fn handicap(report: &ShardReport, cut_off: &BTreeSet<u64>) -> (usize, usize) {
    (
        cut_off
            .iter()
            .filter(|id| report.nodes.contains_key(*id))
            .count(),
        cut_off.len(),
    )
}

/// Returns the other voters that stay, and have caught up.
fn possible_leaders(
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> BTreeSet<u64> {
    let keeps_up =
        |id: &u64| report.matched.contains_key(id) && report.lag(*id) <= HAND_OVER_LAG_MAX;
    report
        .voters
        .intersection(&goal.voters)
        .copied()
        .filter(|id| *id != observations.own_id && keeps_up(id))
        .collect()
}

/// Chooses one of the nodes with the least handicap.
fn best_of(
    shard_id: u32,
    nodes: &BTreeSet<u64>,
    handicap: impl Fn(u64) -> (usize, usize),
) -> Option<u64> {
    let least = nodes.iter().map(|id| handicap(*id)).min()?;
    default_leader(
        shard_id,
        &nodes
            .iter()
            .copied()
            .filter(|id| handicap(*id) == least)
            .collect(),
    )
}

/// Returns a voter that is known to have fewer broken links than this node, and can win an
/// election.
fn better_connected(
    shard_id: u32,
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<u64> {
    let own = Some(observations.links.cut_off_from(observations.own_id))
        .filter(|cut_off| !cut_off.is_empty())?;
    let is_better = |id: &u64| {
        let cut_off = observations.links.possibly_cut_off_from(*id);
        let electors = report
            .voters
            .iter()
            .filter(|voter| observations.reached.contains(*voter) && !cut_off.contains(*voter));
        handicap(report, &cut_off) < handicap(report, &own)
            && electors.count() * 2 > report.voters.len() + report.lost_voters.len()
    };
    let may_lead = |id: &u64| {
        observations.reached.contains(id)
            && !observations.unfit.contains(id)
            && !observations.paused_aside.contains(id)
    };
    let better = possible_leaders(report, goal, observations)
        .into_iter()
        .filter(may_lead)
        .filter(is_better)
        .collect();
    best_of(shard_id, &better, |id| {
        handicap(report, &observations.links.possibly_cut_off_from(id))
    })
}

fn better_leader(
    shard_id: u32,
    report: &ShardReport,
    goal: &Goal,
    observations: &NodeObservations,
) -> Option<u64> {
    let own_id = observations.own_id;
    let links = &observations.links;
    let ready = &possible_leaders(report, goal, observations) & &observations.settled;
    let fit = &ready - &observations.unfit;
    let now = |id| handicap(report, &links.cut_off_from(id));
    let recently = |id| handicap(report, &links.recently_cut_off_from(id));
    let is_no_worse = |id: u64| {
        now(id) <= now(own_id)
            && recently(id) <= recently(own_id)
            && !links.recently_cut_off_from(id).contains(&own_id)
    };
    match goal
        .leader
        .filter(|id| fit.contains(id) && is_no_worse(*id))
    {
        Some(preferred) => Some(preferred),
        // The move cannot end while this node leads, so even an unfit voter will do.
        None if !goal.voters.contains(&own_id) => {
            best_of(shard_id, &fit, now).or(ready.first().copied())
        }
        None if observations.unfit.contains(&own_id) => best_of(shard_id, &fit, now),
        None => None,
    }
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

    #[test]
    fn at_the_first_level_data_stays_on_three_nodes_and_every_node_holds_the_catalog() {
        let observations = without(&[]);
        let step = |shard_id, report| {
            next_step(
                shard_id,
                &report,
                &Goal::first_nodes(shard_id, &report, &observations),
                &observations,
            )
        };
        assert_eq!(step(3, report(&[1], &[])), Some(Step::AddLearner(2)));
        assert_eq!(step(3, report(&[1, 2, 3], &[])), None);
        assert_eq!(step(4, report(&[1, 2, 3], &[])), Some(Step::HandOver(2)));
        assert_eq!(
            step(CATALOG_SHARD, report(&[1, 2, 3], &[4])),
            Some(Step::AddLearner(5))
        );
        assert_eq!(
            step(CATALOG_SHARD, report(&[1, 2, 3, 4], &[5])),
            Some(Step::Promote(5))
        );
    }
}
