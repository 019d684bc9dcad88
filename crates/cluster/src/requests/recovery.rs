//! Makes a cluster go on after some shards have lost the majority of their replicas for good
//! ([decision 49](../../../../docs/decisions/0049-a-recovery-begins-a-new-branch.md)).
//!
//! 1. If the catalog has no majority, its most complete survivor makes the survivors its only members.
//! 2. The catalog removes the lost nodes, so that they cannot return, and stops the archive, whose log indexes may now be used again.
//! 3. Once all nodes know that, the data shards follow, like the catalog.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_proto::internal::v1::history_request::Kind;
use cirrus_proto::internal::v1::{Blank, HistoryAnswer, LostNodes, Membership, Survivor, VoterSet};
use cirrus_proto::v1::{RecoverRequest, RecoverResponse, ShardRecovery};
use cirrus_proto::{Advice, Failure, Reason};
use tokio::time::Instant;

use crate::node::ClusterNode;
use crate::planning::{Draft, named_shards};
use crate::readiness::listed;
use crate::upkeep::layout;

const ANSWER_BOUND: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(50);

/// A shard without a majority.
struct Broken {
    shard_id: u32,
    /// The node with the most complete replica, that replica, and the members with which it goes on.
    best: Option<(u64, Survivor, Membership)>,
}

/// Returns how a shard can go on; `None` if a majority of its voters has survived. `survivors` has each replica with its node.
fn assess(shard_id: u32, survivors: &[(u64, Survivor)]) -> Option<Broken> {
    // Only a leader notices that it has no majority. Its followers still hear from it.
    let position = |(_, survivor): &&(u64, Survivor)| {
        (survivor.last_log_id.map(|last| (last.term, last.index)), survivor.was_leader)
    };
    let is_member = |(_, survivor): &&(u64, Survivor)| {
        survivor.membership.as_ref().is_some_and(|members| members.nodes.contains_key(&survivor.replica_id))
    };
    let Some((node_id, best)) = survivors.iter().filter(is_member).max_by_key(position) else {
        return Some(Broken { shard_id, best: None });
    };
    let mut members = best.membership.clone().unwrap_or_default();
    members.nodes.retain(|id, node| {
        survivors.iter().any(|(node_id, survivor)| (survivor.replica_id, *node_id) == (*id, node.node_id))
    });
    let surviving = |voters: &VoterSet| voters.replica_ids.iter().filter(|id| members.nodes.contains_key(id)).count();
    if members.configurations.iter().all(|voters| 2 * surviving(voters) > voters.replica_ids.len()) {
        return None;
    }
    let votes = |id: &u64| {
        *id == best.replica_id || members.configurations.iter().any(|voters| voters.replica_ids.contains(id))
    };
    members.configurations = vec![VoterSet { replica_ids: members.nodes.keys().copied().filter(votes).collect() }];
    Some(Broken { shard_id, best: Some((*node_id, best.clone(), members)) })
}

fn refused(text: String) -> Failure {
    Failure::new(Reason::ChangeRefused, text)
}

impl ClusterNode {
    /// Reports which shards have no majority and, with consent, makes them go on.
    ///
    /// # Errors
    /// CHANGE_REFUSED if the consent does not match the cluster's state, or a shard has no survivor; NO_LEADER, DEADLINE_EXCEEDED.
    pub async fn recover(&self, request: RecoverRequest, deadline: Instant) -> Result<RecoverResponse, Failure> {
        self.check_has_history()?;
        let (lost_node_ids, broken) = self.find_broken().await;
        let response = self.describe_recovery(lost_node_ids.clone(), &broken).await;
        if !request.accept_data_loss || broken.is_empty() {
            return Ok(response);
        }
        let mut named = request.lost_node_ids;
        // An interrupted recovery may have removed them already.
        named.retain(|node_id| !self.layout().removed_node_ids.contains(node_id) || lost_node_ids.contains(node_id));
        named.sort_unstable();
        if named != lost_node_ids {
            let silent = if lost_node_ids.is_empty() { "none".to_owned() } else { listed(&lost_node_ids) };
            return Err(refused(format!("the lost nodes must be exactly those that do not answer: {silent}")));
        }
        let links = self.replication.connectivity();
        let runs = |id: u64| self.replication.can_call(id) || !links.cut_off_from(id).is_empty();
        if let Some(node_id) = named.iter().find(|id| runs(**id)) {
            return Err(refused(format!("node {node_id} is running")));
        }
        let gone: Vec<u32> = broken.iter().filter(|shard| shard.best.is_none()).map(|shard| shard.shard_id).collect();
        if !gone.is_empty() {
            let shards = named_shards(&gone);
            return Err(refused(format!(
                "no replica of {shards} has survived: start one of the lost nodes, or restore a backup"
            )));
        }
        let recoveries = self.layout().recoveries();
        self.force(broken.iter().filter(|shard| shard.shard_id == CATALOG_SHARD).collect(), deadline).await?;
        while let Err(failure) =
            self.ask_leader(CATALOG_SHARD, Kind::GiveUp(LostNodes { node_ids: lost_node_ids.clone() })).await
        {
            if matches!(failure.advice(), Advice::FixRequest | Advice::Report) || Instant::now() + PAUSE >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(PAUSE).await;
        }
        self.await_nodes(deadline, |answer| answer.recoveries > recoveries).await;
        while named.iter().any(|id| self.members().contains_key(id)) && Instant::now() < deadline {
            tokio::time::sleep(PAUSE).await;
        }
        let (silent, broken) = self.find_broken().await;
        if !silent.is_empty() || Instant::now() >= deadline {
            return Err(refused("another node has stopped answering: run the recovery again".to_owned()));
        }
        self.force(broken.iter().collect(), deadline).await?;
        // The caller expects a cluster that serves.
        for shard_id in 0..=self.shard_count() {
            while let Err(failure) = self.log_end(shard_id).await {
                if Instant::now() + PAUSE >= deadline {
                    return Err(failure);
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
        Ok(response)
    }

    /// Asks all nodes at once.
    pub(crate) async fn ask_all(&self, kind: Kind, deadline: Instant) -> Vec<(u64, Result<HistoryAnswer, Failure>)> {
        let ask = |(node_id, node): (u64, cirrus_replication::Node)| {
            let kind = kind.clone();
            async move { (node_id, self.ask_node(&(&node).into(), CATALOG_SHARD, kind, deadline).await) }
        };
        futures::future::join_all(self.members().into_iter().map(ask).collect::<Vec<_>>()).await
    }

    /// Waits until every node that answers knows a change of the layout, but not beyond the deadline.
    pub(crate) async fn await_nodes(&self, deadline: Instant, knows: impl Fn(&HistoryAnswer) -> bool) {
        while Instant::now() < deadline {
            let answers = self.ask_all(Kind::DescribeNode(Blank {}), deadline.min(Instant::now() + ANSWER_BOUND)).await;
            if answers.iter().flat_map(|(_, answer)| answer).all(&knows) {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Returns the nodes that do not answer, and the shards that have no majority without them.
    async fn find_broken(&self) -> (Vec<u64>, Vec<Broken>) {
        let mut shards: BTreeMap<u32, Vec<(u64, Survivor)>> =
            (0..=self.shard_count()).map(|shard_id| (shard_id, Vec::new())).collect();
        let mut silent = Vec::new();
        for (node_id, answer) in self.ask_all(Kind::DescribeNode(Blank {}), Instant::now() + ANSWER_BOUND).await {
            match answer {
                Ok(answer) => answer
                    .survivors
                    .into_iter()
                    .for_each(|found| shards.entry(found.shard_id).or_default().push((node_id, found))),
                Err(_) => silent.push(node_id),
            }
        }
        (silent, shards.iter().filter_map(|(shard_id, survivors)| assess(*shard_id, survivors)).collect())
    }

    async fn describe_recovery(&self, lost_node_ids: Vec<u64>, broken: &[Broken]) -> RecoverResponse {
        let target = self.layout().archive().cloned();
        let reading = async {
            let archive = self.archiver(target.as_ref()?).checked().await;
            archive
                .inspect_err(|failure| tracing::warn!(%failure, "cannot compare the archive"))
                .ok()?
                .end()
                .await
                .ok()?
        };
        let end = tokio::time::timeout(ANSWER_BOUND, reading).await.ok().flatten().unwrap_or_default();
        let describe = |Broken { shard_id, best }: &Broken| {
            let (node_id, survivor, _) = best.clone().unwrap_or_default();
            let archive_is_ahead = end
                .shards
                .get(shard_id)
                .is_some_and(|end| end.index > survivor.last_log_id.map_or(0, |last| last.index));
            ShardRecovery { shard_id: *shard_id, node_id, last_change_at_ms: survivor.clock_ms, archive_is_ahead }
        };
        let archive_url = target.map(|target| target.url).unwrap_or_default();
        RecoverResponse { lost_node_ids, shards: broken.iter().map(describe).collect(), archive_url }
    }

    async fn force(&self, broken: Vec<&Broken>, deadline: Instant) -> Result<(), Failure> {
        let nodes = self.members();
        for Broken { shard_id, best } in broken {
            let found = best.as_ref().and_then(|(node_id, _, members)| Some((nodes.get(node_id)?, members)));
            let (node, members) =
                found.ok_or_else(|| refused(format!("no replica of shard {shard_id} has survived")))?;
            self.ask_node(&node.into(), *shard_id, Kind::ForceMembers(members.clone()), deadline).await?;
        }
        Ok(())
    }

    /// Runs in a task of its own, since a group that has been stopped must be started again even if the caller leaves.
    pub(crate) async fn force_members(&self, shard_id: u32, members: Membership) -> Result<(), Failure> {
        let replication = self.replication.clone();
        tokio::spawn(async move { replication.force_members(shard_id, members).await })
            .await
            .map_err(Failure::internal)?
    }

    /// On the catalog's leader: removes the lost nodes. That takes two changes, since only a node without replicas can be removed.
    pub(crate) async fn give_up(&self, node_ids: &[u64], deadline: Instant) -> Result<(), Failure> {
        if node_ids.contains(&self.config.node_id) {
            return Err(refused(format!("node {} is running", self.config.node_id)));
        }
        let catalog = self.replication.shard(CATALOG_SHARD).ok_or_else(|| self.elsewhere(CATALOG_SHARD))?;
        for step in [Draft::give_up, Draft::remove_given_up] {
            catalog.read_barrier(deadline).await?;
            layout::learn(self).await?;
            let mut draft = Draft::new((*self.layout()).clone(), self.observe(&self.survey().await));
            step(&mut draft, node_ids);
            self.store_layout(&draft, deadline, false).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::{LogId, MemberNode};

    use super::*;

    /// Replica N is on node N. Node 6 has a learner.
    fn survivor(id: u64, (term, index): (u64, u64), voters: &[&[u64]]) -> (u64, Survivor) {
        let nodes = (1..=6).map(|node_id| (node_id, MemberNode { node_id, ..Default::default() })).collect();
        let configurations = voters.iter().map(|ids| VoterSet { replica_ids: ids.to_vec() }).collect();
        let (last_log_id, membership) = (Some(LogId { term, index }), Some(Membership { configurations, nodes }));
        (id, Survivor { replica_id: id, last_log_id, membership, ..Default::default() })
    }

    fn new_voters(survivors: &[(u64, Survivor)]) -> Option<(u64, Vec<u64>)> {
        let (node_id, _, mut members) = assess(1, survivors)?.best.unwrap();
        members.configurations[0].replica_ids.sort_unstable();
        Some((node_id, members.configurations.remove(0).replica_ids))
    }

    #[test]
    fn the_most_complete_survivor_goes_on_unless_a_majority_is_left() {
        let (five, joint): (&[&[u64]], &[&[u64]]) = (&[&[1, 2, 3, 4, 5]], &[&[1, 2, 3], &[2, 3, 4]]);
        let (one, two) = (survivor(1, (2, 90), five), survivor(2, (3, 80), five));
        assert_eq!(new_voters(&[one.clone(), two.clone(), survivor(3, (1, 1), five)]), None);
        assert_eq!(new_voters(&[one.clone(), two.clone(), survivor(6, (1, 1), five)]), Some((2, vec![1, 2])));
        assert_eq!(new_voters(&[one, survivor(6, (4, 99), five)]), Some((6, vec![1, 6])));
        assert_eq!(new_voters(&[survivor(1, (3, 81), joint), two]), Some((1, vec![1, 2])));
        assert!(assess(1, &[(1, Survivor::default())]).unwrap().best.is_none(), "an empty replica is no survivor");
    }
}
