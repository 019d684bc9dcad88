//! Decides which nodes hold each shard, and which of them should lead it. Each shard's leader carries out the plan step by step.
//!
//! The catalog lists the nodes. Every node holds the catalog, up to five of them as voters. A data shard has three voters, on the first
//! three nodes; later nodes only forward requests, since moving shards to them is not implemented. A node that lost a replica's data gets a
//! new replica, which must catch up before it may vote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_proto::Failure;
use cirrus_replication::{Node, Shard, ShardReport};
use tokio::time::Instant;

use crate::node::ClusterNode;

/// Maximum number of the catalog's voters.
const CATALOG_VOTERS_MAX: usize = 5;
/// Maximum number of a data shard's voters.
pub(crate) const DATA_VOTERS_MAX: usize = 3;
/// Maximum number of log entries that a learner (a replica without a vote) may lack when it becomes a voter.
const PROMOTION_LAG_MAX: u64 = 1000;
const TICK: Duration = Duration::from_millis(200);
const CHANGE_BOUND: Duration = Duration::from_secs(5);
/// Maximum time for which a leadership transfer may block a shard's writes.
const HAND_OVER_BOUND: Duration = Duration::from_secs(1);
/// How long to wait after a failed step before the shard's leadership may be handed over.
const HAND_OVER_BACKOFF: Duration = Duration::from_secs(23);
/// How long a shard keeps its leader before the leadership is handed over to the preferred leader.
const LEADER_SETTLE: Duration = Duration::from_secs(3);

/// The next step towards a shard's planned placement.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// Completes an interrupted change of voters.
    CompleteChange,
    AddLearner(u64),
    /// Makes the node's learner a voter. If the node lost an earlier replica that could vote, the learner replaces it.
    Promote(u64),
    RemoveIdleLearners,
    /// Updates a node's address in the shard's membership.
    UpdateNode(u64),
    HandOver(u64),
}

/// Returns the maximum number of a shard's voters.
pub(crate) fn voters_max(shard_id: u32) -> usize {
    if shard_id == CATALOG_SHARD { CATALOG_VOTERS_MAX } else { DATA_VOTERS_MAX }
}

/// Times on which the next steps depend.
#[derive(Default)]
struct Observed {
    /// When each connected peer was first seen to be connected.
    connected: BTreeMap<u64, Instant>,
    /// The earliest time of the next hand-over, for each shard that this node leads.
    hand_over_from: BTreeMap<u32, Instant>,
}

impl Observed {
    fn look(&mut self, node: &ClusterNode, members: &BTreeMap<u64, Node>, leading: &[u32]) {
        self.connected.retain(|id, _| node.replication.is_connected(*id));
        for id in members.keys().filter(|id| node.replication.is_connected(**id)) {
            self.connected.entry(*id).or_insert_with(Instant::now);
        }
        self.hand_over_from.retain(|shard_id, _| leading.contains(shard_id));
        for shard_id in leading {
            self.hand_over_from.entry(*shard_id).or_insert_with(|| Instant::now() + LEADER_SETTLE);
        }
    }

    /// Whether the peer has been connected for `at_least`.
    fn reached(&self, id: u64, at_least: Duration) -> bool {
        self.connected.get(&id).is_some_and(|since| since.elapsed() >= at_least)
    }
}

/// Adds and replaces replicas, and moves leadership, in the shards that this node leads. Runs until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    let mut observed = Observed::default();
    loop {
        tokio::time::sleep(TICK).await;
        let members = node.learn_members();
        // Connect even if no shard needs the link. Nodes report their last log records over links, which reveals a node that runs on an
        // older copy of its data.
        for member in members.values().filter(|member| member.node_id != node.config.node_id) {
            node.replication.connect(member);
        }
        let shards: Vec<Arc<Shard>> = node.replication.shards().into_values().filter(|shard| shard.leads()).collect();
        let leading: Vec<u32> = shards.iter().map(|shard| shard.id()).collect();
        observed.look(&node, &members, &leading);
        let unfit = node.replication.unfit_to_lead();
        let steps = shards.iter().filter_map(|shard| {
            let reached = |id, at_least| observed.reached(id, at_least);
            let step = next_step(shard.id(), node.config.node_id, &shard.report(), &members, &unfit, reached)?;
            let is_settled = observed.hand_over_from.get(&shard.id()).is_some_and(|from| Instant::now() >= *from);
            (is_settled || !matches!(step, Step::HandOver(_))).then_some((shard, step))
        });
        let taken = futures::future::join_all(steps.map(async |(shard, step)| {
            tracing::info!(shard = shard.id(), ?step, "placement");
            (shard.id(), take(shard, step, &members).await)
        }))
        .await;
        for (shard_id, result) in taken {
            let pause = match result {
                Ok(()) => LEADER_SETTLE,
                Err(failure) => {
                    tracing::warn!(shard = shard_id, %failure, "placement: will try again");
                    HAND_OVER_BACKOFF
                }
            };
            observed.hand_over_from.insert(shard_id, Instant::now() + pause);
        }
    }
}

async fn take(shard: &Shard, step: Step, members: &BTreeMap<u64, Node>) -> Result<(), Failure> {
    match step {
        Step::AddLearner(id) => match members.get(&id) {
            Some(node) => shard.add_learner(node.clone(), CHANGE_BOUND).await,
            None => Ok(()),
        },
        Step::CompleteChange => shard.complete_change(CHANGE_BOUND).await,
        Step::Promote(id) => shard.promote(id, CHANGE_BOUND).await,
        Step::RemoveIdleLearners => shard.remove_idle_learners(CHANGE_BOUND).await,
        Step::UpdateNode(id) => match members.get(&id) {
            Some(node) => shard.update_node(node.clone(), CHANGE_BOUND).await,
            None => Ok(()),
        },
        Step::HandOver(id) => shard.transfer_leader(id, HAND_OVER_BOUND).await,
    }
}

/// Returns the next step that a shard's leader should take, based on its report and the nodes in the catalog.
fn next_step(
    shard_id: u32,
    own_id: u64,
    report: &ShardReport,
    members: &BTreeMap<u64, Node>,
    unfit: &BTreeSet<u64>,
    is_reached: impl Fn(u64, Duration) -> bool,
) -> Option<Step> {
    if report.is_changing {
        return Some(Step::CompleteChange);
    }
    let held: BTreeSet<u64> = report.voters.union(&report.learners).copied().collect();
    let voters_max = voters_max(shard_id);
    let holders_max = if shard_id == CATALOG_SHARD { usize::MAX } else { voters_max };
    // Nodes that lost their replica come before nodes that never had one.
    let mut without = report.lost_voters.iter().chain(members.keys()).filter(|id| !held.contains(id));
    if held.len() < holders_max
        && let Some(id) = without.find(|id| members.contains_key(id))
    {
        return Some(Step::AddLearner(*id));
    }
    let lag = |id: &u64| report.last_log_index.saturating_sub(report.matched.get(id).copied().unwrap_or(0));
    // A lost voter's place is reserved for its node.
    let places_taken = report.voters.len() + report.lost_voters.len();
    let may_vote = |id: &&u64| places_taken < voters_max || report.lost_voters.contains(id);
    let is_filled =
        |id: &&u64| report.matched.contains_key(id) && lag(id) <= PROMOTION_LAG_MAX && is_reached(**id, Duration::ZERO);
    if let Some(id) = report.learners.iter().filter(may_vote).find(is_filled) {
        return Some(Step::Promote(*id));
    }
    if report.has_idle_learners {
        return Some(Step::RemoveIdleLearners);
    }
    let moved = |(id, node): &(&u64, &Node)| {
        members.get(id).is_some_and(|known| known.incarnation == node.incarnation && known.address != node.address)
    };
    if let Some((id, _)) = report.nodes.iter().find(moved) {
        return Some(Step::UpdateNode(*id));
    }
    // A node that has just returned is still busy catching up.
    let is_ready = |id: &u64| is_reached(*id, LEADER_SETTLE) && lag(id) <= PROMOTION_LAG_MAX / 10;
    // A leader whose disk is nearly full refuses writes, and one whose disk hangs soon cannot apply them. Any ready node is better.
    let fit: BTreeSet<u64> = report.voters.difference(unfit).copied().collect();
    let preferred = match unfit.contains(&own_id) {
        true => preferred_leader(shard_id, &fit.into_iter().filter(is_ready).collect())?,
        false => preferred_leader(shard_id, &fit)?,
    };
    (preferred != own_id && is_ready(&preferred)).then_some(Step::HandOver(preferred))
}

/// Returns the voter that should lead the shard. The choice spreads the leaders over the nodes.
pub(crate) fn preferred_leader(shard_id: u32, voters: &BTreeSet<u64>) -> Option<u64> {
    voters.iter().nth(shard_id as usize % voters.len().max(1)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(voters: &[u64], learners: &[u64], matched: &[(u64, u64)]) -> ShardReport {
        ShardReport {
            role: "leader",
            term: 1,
            leader: Some(1),
            voters: voters.iter().copied().collect(),
            learners: learners.iter().copied().collect(),
            last_log_index: 5000,
            applied_index: 5000,
            matched: matched.iter().copied().collect(),
            ..ShardReport::default()
        }
    }

    fn members(count: u64) -> BTreeMap<u64, Node> {
        (1..=count).map(|id| (id, Node::default())).collect()
    }

    #[test]
    fn a_shard_grows_to_three_voters_then_goes_to_its_preferred_leader() {
        let all_up = |_, _| true;
        let step =
            |shard, report: ShardReport, count| next_step(shard, 1, &report, &members(count), &BTreeSet::new(), all_up);
        assert_eq!(step(3, report(&[1], &[], &[(1, 5000)]), 1), None, "alone");
        assert_eq!(step(3, report(&[1], &[], &[]), 3), Some(Step::AddLearner(2)));
        assert_eq!(step(3, report(&[1], &[2], &[(2, 100)]), 2), None, "it lags too far to vote");
        assert_eq!(step(3, report(&[1], &[2], &[(2, 4500)]), 2), Some(Step::Promote(2)));
        let full = [(2, 5000), (3, 5000)];
        let nearly_full = |low: &[u64]| {
            let low = low.iter().copied().collect();
            next_step(3, 1, &report(&[1, 2, 3], &[], &full), &members(3), &low, all_up)
        };
        assert_eq!(nearly_full(&[1]), Some(Step::HandOver(3)), "the preferred leader's disk is nearly full");
        assert_eq!(nearly_full(&[1, 3]), Some(Step::HandOver(2)), "only node 2 has space");
        assert_eq!(nearly_full(&[1, 2, 3]), None, "no node has space");
        assert_eq!(step(3, report(&[1, 2, 3], &[], &full), 5), None, "three hold it, and node 1 is preferred");
        assert_eq!(step(4, report(&[1, 2, 3], &[], &full), 3), Some(Step::HandOver(2)));
        assert_eq!(step(4, report(&[1, 2, 3], &[], &[(2, 1), (3, 5000)]), 3), None, "the preferred one lags");
    }

    #[test]
    fn every_node_holds_the_catalog_and_five_vote() {
        let matched: Vec<(u64, u64)> = (2..=7).map(|id| (id, 5000)).collect();
        let step = |voters: &[u64], learners: &[u64]| {
            next_step(CATALOG_SHARD, 1, &report(voters, learners, &matched), &members(7), &BTreeSet::new(), |_, _| true)
        };
        assert_eq!(step(&[1, 2, 3], &[4]), Some(Step::AddLearner(5)));
        assert_eq!(step(&[1, 2, 3, 4], &[5, 6, 7]), Some(Step::Promote(5)));
        assert_eq!(step(&[1, 2, 3, 4, 5], &[6, 7]), None);
        let lost = ShardReport { lost_voters: BTreeSet::from([5]), ..report(&[1, 2, 3, 4], &[5, 6, 7], &matched) };
        let step = next_step(CATALOG_SHARD, 1, &lost, &members(7), &BTreeSet::new(), |id, _| id != 5);
        assert_eq!(step, None, "node 5 is being filled, and node 6 does not take its place");
    }

    #[test]
    fn a_lost_replica_is_replaced_on_its_node_by_one_that_is_filled_first() {
        let step = |report: ShardReport| next_step(4, 1, &report, &members(5), &BTreeSet::new(), |_, _| true);
        let lost = |report| ShardReport { lost_voters: BTreeSet::from([3]), ..report };
        let full = (2, 5000);
        assert_eq!(step(lost(report(&[1, 2], &[], &[full]))), Some(Step::AddLearner(3)), "not node 4");
        assert_eq!(step(lost(report(&[1, 2], &[3], &[full, (3, 10)]))), None, "it is being filled");
        assert_eq!(step(lost(report(&[1, 2], &[3], &[full, (3, 4900)]))), Some(Step::Promote(3)));
        let learner = ShardReport { has_idle_learners: true, ..report(&[1, 2, 3], &[], &[full, (3, 5000)]) };
        assert_eq!(step(learner), Some(Step::RemoveIdleLearners));
        let half_way = ShardReport { is_changing: true, ..report(&[1, 2], &[], &[full]) };
        assert_eq!(step(half_way), Some(Step::CompleteChange));
    }

    #[test]
    fn nothing_is_handed_to_a_node_that_is_not_reached() {
        let report = report(&[1, 2, 3], &[], &[(2, 5000), (3, 5000)]);
        assert_eq!(next_step(4, 1, &report, &members(3), &BTreeSet::new(), |id, _| id != 2), None);
    }
}
