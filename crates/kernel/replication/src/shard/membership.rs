//! Changes which nodes hold a shard, and which node leads it.
//!
//! A replica that lost its data must not return under its old id, since it might vote again in a
//! term in which it has already voted. Therefore every replica that begins empty gets a new id,
//! which only this crate sees; other crates identify replicas by their node. If a node's replica
//! lost its data, the node gets a second replica as a learner. Once the learner has caught up, a
//! single membership change puts it in the lost replica's place.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::{Failure, Reason};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::node::Node;
use crate::raft::replica_ids::{LATER_REPLICAS_FROM, founding_replica};
use crate::raft::types::{Completion, ProposalBytes, TypeConfig, WriteResult};
use crate::shard::{Shard, ShardReport};
use crate::transport::link::Target;

/// Maximum number of entries by which the target of a leadership transfer may lag behind.
const TRANSFER_LAG_MAX: u64 = 100;
/// How often a leader that hands over looks at the other nodes' reports.
const SUCCESSOR_POLL: Duration = Duration::from_millis(50);

/// A replica of a group.
pub(super) struct Member {
    pub(super) replica_id: u64,
    pub(super) node: Node,
    pub(super) votes: bool,
    pub(super) has_lost_data: bool,
    /// On the leader, once the replica has answered: the index of the last entry that it is known
    /// to have.
    pub(super) matched_index: Option<u64>,
}

impl Member {
    fn is_on(&self, node_id: u64) -> bool {
        self.node.node_id == node_id
    }

    fn is_intact_voter(&self) -> bool {
        self.votes && !self.has_lost_data
    }

    fn is_intact_learner(&self) -> bool {
        !self.votes && !self.has_lost_data
    }
}

impl Shard {
    /// Starts a new group whose voters are the replicas on these nodes. May be called on each of
    /// the nodes, if all calls name the same nodes in the same order. Does nothing if the group
    /// already exists.
    ///
    /// # Errors
    /// INTERNAL if the group failed.
    pub async fn initialize(&self, nodes: &[Node]) -> Result<(), Failure> {
        let voters: BTreeMap<u64, Node> = nodes
            .iter()
            .enumerate()
            .map(|(nth, node)| (founding_replica(nth), node.clone()))
            .collect();

        match self.group().initialize(voters).await {
            // `NotAllowed` means that the group exists already.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(Failure::internal(format!("shard {}: {error}", self.id()))),
        }
    }

    /// Starts a new replica on a node, as a learner. Does not wait until it has caught up. Only the
    /// leader can do this.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, OUTCOME_UNKNOWN.
    pub async fn add_learner(&self, node: Node, bound: Duration) -> Result<(), Failure> {
        let change = async {
            let replica_id = LATER_REPLICAS_FROM + self.commit_empty_entry().await?;
            self.group()
                .add_learner(replica_id, node, false)
                .await
                .map_err(|error| self.change_failure(error))
        };
        self.bounded(bound, change).await
    }

    /// Commits an entry without effects, and returns its index. No other entry will ever have this
    /// index, so it can serve as the unique id of a new replica.
    async fn commit_empty_entry(&self) -> Result<u64, Failure> {
        let (sender, committed) = oneshot::channel();
        let completion = Completion::new(move |result: Option<WriteResult>| {
            // If the receiver is gone, nobody is waiting for the result.
            let _ = sender.send(result);
        });

        let term = self.term();
        let write = self
            .group()
            .write(ProposalBytes::Loaded(Bytes::new()))
            .with_leader(term)
            .responder(completion);
        // If the group has stopped, it drops the completion, which ends the wait below.
        let _ = write.await;

        let Ok(Some(result)) = committed.await else {
            return Err(self.elsewhere());
        };
        match result {
            Ok(response) => Ok(response.log_id.index),
            Err(ClientWriteError::ForwardToLeader(_)) => Err(self.elsewhere()),
            Err(error) => Err(Failure::new(
                Reason::OutcomeUnknown,
                format!("shard {}: {error}", self.id()),
            )),
        }
    }

    /// Makes a node's learner a voter. If the node has a voter that lost its data, the learner
    /// replaces that voter. Never replaces a healthy voter. Only the leader can do this.
    ///
    /// # Errors
    /// INVALID_FIELD if the node has no suitable learner; NOT_LEADER, NO_LEADER, OUTCOME_UNKNOWN.
    pub async fn promote(&self, node_id: u64, bound: Duration) -> Result<(), Failure> {
        // The node's learner replaces the node's lost voter, if it has one.
        self.demote(node_id, Some(node_id), bound).await
    }

    /// Makes a node's voter a learner. If there is a `successor`, its learner becomes a voter in
    /// the same change. Only the leader can do this.
    ///
    /// # Errors
    /// INVALID_FIELD if the successor has no suitable learner; NOT_LEADER, NO_LEADER,
    /// OUTCOME_UNKNOWN.
    pub async fn demote(
        &self,
        node_id: u64,
        successor: Option<u64>,
        bound: Duration,
    ) -> Result<(), Failure> {
        let members = self.members();
        let promoted = match successor {
            Some(successor) => Some(self.learner_on(&members, successor)?),
            None => None,
        };

        let voters = voters_after(&members, node_id, promoted);
        self.change_members(voters, bound).await
    }

    /// Returns the replica id of a node's newest learner, if it may become a voter. It may not if
    /// the node has a voter that still has its data.
    fn learner_on(&self, members: &[Member], node_id: u64) -> Result<u64, Failure> {
        let newest_learner = members
            .iter()
            .rfind(|member| member.is_on(node_id) && member.is_intact_learner());
        let has_voter = members
            .iter()
            .any(|member| member.is_on(node_id) && member.is_intact_voter());
        if !has_voter && let Some(learner) = newest_learner {
            return Ok(learner.replica_id);
        }

        let text = format!(
            "node {node_id} has no learner of shard {} that can be promoted to a voter; check the \
             shard's replicas with `cirrus status`",
            self.id()
        );
        Err(Failure::invalid_field("node_id", text))
    }

    /// Removes a node's learners from the shard. Only the leader can do this.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, OUTCOME_UNKNOWN.
    pub async fn remove_learner(&self, node_id: u64, bound: Duration) -> Result<(), Failure> {
        let learners: BTreeSet<u64> = self
            .members()
            .into_iter()
            .filter(|member| member.is_on(node_id) && !member.votes)
            .map(|member| member.replica_id)
            .collect();
        self.change_members(ChangeMembers::RemoveNodes(learners), bound)
            .await
    }

    /// Completes an interrupted change of voters, for example after the leader died. Until the
    /// change is complete, every decision needs a majority of the old voters and a majority of the
    /// new ones. Only the leader can do this.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, OUTCOME_UNKNOWN.
    pub async fn complete_change(&self, bound: Duration) -> Result<(), Failure> {
        // Any change completes the interrupted one, so this one adds nobody.
        self.change_members(ChangeMembers::AddVoterIds(BTreeSet::new()), bound)
            .await
    }

    /// Removes learners that lost their data, and learners on nodes that already have a working
    /// voter. Only the leader can do this.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, OUTCOME_UNKNOWN.
    pub async fn remove_idle_learners(&self, bound: Duration) -> Result<(), Failure> {
        let members = self.members();
        let has_working_voter = |node_id| {
            let mut on_node = members.iter().filter(|member| member.is_on(node_id));
            on_node.any(|member| member.is_intact_voter() && member.matched_index.is_some())
        };

        let idle: BTreeSet<u64> = members
            .iter()
            .filter(|member| !member.votes)
            .filter(|learner| learner.has_lost_data || has_working_voter(learner.node.node_id))
            .map(|learner| learner.replica_id)
            .collect();
        if idle.is_empty() {
            return Ok(());
        }
        self.change_members(ChangeMembers::RemoveNodes(idle), bound)
            .await
    }

    /// Updates a node's address in the group's membership. Only the leader can do this.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, OUTCOME_UNKNOWN.
    pub async fn update_node(&self, node: Node, bound: Duration) -> Result<(), Failure> {
        let is_on_node = |member: &Member| {
            member.is_on(node.node_id) && member.node.incarnation == node.incarnation
        };
        let nodes = self
            .members()
            .into_iter()
            .filter(is_on_node)
            .map(|member| (member.replica_id, node.clone()))
            .collect();
        self.change_members(ChangeMembers::SetNodes(nodes), bound)
            .await
    }

    /// Returns the group's replicas, sorted by id.
    fn members(&self) -> Vec<Member> {
        let metrics = self.group().metrics().borrow_watched().clone();
        self.members_in(&metrics)
    }

    /// Like [`Self::members`], as of these metrics.
    pub(super) fn members_in(&self, metrics: &RaftMetrics<TypeConfig>) -> Vec<Member> {
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let progress = metrics.replication.as_ref();

        let mut members = Vec::new();
        for (&replica_id, node) in membership.nodes() {
            let target = Target {
                shard_id: self.id(),
                replica_id,
            };
            let matched = progress
                .and_then(|progress| progress.get(&replica_id))
                .copied()
                .flatten();
            members.push(Member {
                replica_id,
                votes: voters.contains(&replica_id),
                has_lost_data: self.links().is_gone(target, node),
                matched_index: matched.map(|log_id| log_id.index),
                node: node.clone(),
            });
        }
        members
    }

    async fn change_members(
        &self,
        change: impl Into<ChangeMembers<u64, Node>>,
        bound: Duration,
    ) -> Result<(), Failure> {
        // A voter that loses its vote stays as a learner, so that it hears of the change, whichever
        // leader completes it.
        let keeps_as_learner = true;
        let changing = self.group().change_membership(change, keeps_as_learner);
        self.bounded(bound, async {
            changing.await.map_err(|error| self.change_failure(error))
        })
        .await
    }

    fn change_failure(
        &self,
        error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
    ) -> Failure {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => self.elsewhere(),
            RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::UncommittedLeaderLog(_),
            )) => Failure::new(
                Reason::NoLeader,
                format!(
                    "the new leader of shard {} has not committed an entry yet; retry shortly",
                    self.id()
                ),
            ),
            error => Failure::new(
                Reason::OutcomeUnknown,
                format!(
                    "the membership change of shard {} was interrupted, and may still complete: \
                     {error}",
                    self.id()
                ),
            ),
        }
    }

    /// Wakes the group and makes a membership change. Fails with OUTCOME_UNKNOWN if that takes
    /// longer than `bound`.
    async fn bounded<T>(
        &self,
        bound: Duration,
        change: impl Future<Output = Result<T, Failure>>,
    ) -> Result<(), Failure> {
        let wake_and_change = async {
            self.sleep().wake().await;
            change.await
        };
        match tokio::time::timeout(bound, wake_and_change).await {
            Ok(changed) => changed.map(drop),
            Err(_) => Err(Failure::new(
                Reason::OutcomeUnknown,
                format!(
                    "the membership change of shard {} timed out after {} ms, and may still \
                     complete; check `cirrus status`",
                    self.id(),
                    bound.as_millis()
                ),
            )),
        }
    }

    /// Transfers leadership to another voter, which must have caught up, and waits until it leads.
    /// The wait lasts for `bound`, or as long as an election takes if the disks or the links of a
    /// majority or of the target are slower than that. Only the leader can do this.
    ///
    /// # Errors
    /// INVALID_FIELD if the target is not another voter; NO_LEADER if it lags too far behind, or
    /// did not take over in time.
    pub async fn transfer_leader(&self, to: u64, bound: Duration) -> Result<(), Failure> {
        let report = self.report();
        self.check_transfer_target(&report, to)?;
        let Some(replica_id) = self.replica_of(to) else {
            return Err(self.elsewhere());
        };

        let pace = self.elections().pace_of_transfer(to);
        let bound = bound.max(pace.election());
        self.elections().note_transfer(replica_id, pace);
        self.sleep().hand_over(report.term);
        self.group()
            .trigger()
            .transfer_leader(replica_id)
            .await
            .map_err(|error| Failure::internal(format!("shard {}: {error}", self.id())))?;

        if self.wait_for_takeover(to, Instant::now() + bound).await {
            return Ok(());
        }
        let text = format!(
            "node {to} did not take over shard {} as leader within {} ms; check `cirrus status`, \
             and retry",
            self.id(),
            bound.as_millis()
        );
        Err(Failure::new(Reason::NoLeader, text))
    }

    /// Checks that the node `to` has another voter, and that this one has nearly caught up.
    fn check_transfer_target(&self, report: &ShardReport, to: u64) -> Result<(), Failure> {
        if report.leader == Some(to) || !report.voters.contains(&to) {
            let text = format!(
                "node {to} cannot take over shard {}: the node is not a voter, or is already the \
                 leader; choose another node",
                self.id()
            );
            return Err(Failure::invalid_field("to", text));
        }

        let lag = report.lag(to);
        if lag > TRANSFER_LAG_MAX {
            let text = format!(
                "node {to} lags {lag} log entries behind on shard {}, above the limit of \
                 {TRANSFER_LAG_MAX} for a leadership transfer; retry when the node has caught up",
                self.id()
            );
            return Err(Failure::new(Reason::NoLeader, text));
        }
        Ok(())
    }

    /// Waits until the node `to` leads. Returns false if the deadline passes or the group stops
    /// first.
    async fn wait_for_takeover(&self, to: u64, deadline: Instant) -> bool {
        let mut leader = self.leader();
        let is_announced =
            leader.wait_for(|view| view.leader.as_ref().is_some_and(|node| node.node_id == to));

        // A new leader that cannot connect to this node is never announced here. This node learns
        // of it only from its answers to pings, so check those, too.
        let is_reported = async {
            while self.successor() != Some(to) {
                tokio::time::sleep(SUCCESSOR_POLL).await;
            }
        };

        let has_taken_over = async {
            tokio::select! {
                seen = is_announced => seen.is_ok(),
                () = is_reported => true,
            }
        };
        let outcome = tokio::time::timeout_at(deadline, has_taken_over).await;
        outcome.unwrap_or(false)
    }

    /// Returns the other node that says that it leads the shard, in this replica's term or a later
    /// one. If this replica still seems to lead, the news has not reached it.
    pub fn successor(&self) -> Option<u64> {
        let (term, node) = self.links().peers().leaders().of(self.id())?;
        (term >= self.term()).then_some(node.node_id)
    }

    /// Returns the voting replica on a node.
    fn replica_of(&self, node_id: u64) -> Option<u64> {
        self.members()
            .into_iter()
            .find(|member| member.is_on(node_id) && member.is_intact_voter())
            .map(|member| member.replica_id)
    }

    /// Returns the node of a member of the group.
    pub(crate) fn node_of(&self, replica_id: u64) -> Option<u64> {
        self.members()
            .into_iter()
            .find(|member| member.replica_id == replica_id)
            .map(|member| member.node.node_id)
    }

    /// Whether the replica `replica_id`, which a leader wants to start on this node, may replace
    /// this one. Ids grow with the log, so a higher id means that the group no longer uses this
    /// replica: either the leader that started it was deposed before it could commit the membership
    /// change, or a later leader removed it. A voter, or one of the shard's first replicas, is
    /// never replaced, since its acknowledgements may have counted towards a commit.
    pub(crate) fn gives_way_to(&self, replica_id: u64) -> bool {
        let members = self.stored_membership();
        let own_id = self.replica_id();

        let is_older = own_id < replica_id;
        let was_added_later = own_id >= LATER_REPLICAS_FROM;
        let votes = members.membership().voter_ids().any(|id| id == own_id);
        is_older && was_added_later && !votes
    }

    /// Whether this replica is a voter, and the change that made it one is complete. Until then,
    /// the shard may still need the votes of the replica that this one replaces. An empty replica
    /// does not count: it knows the members before it has installed their snapshot.
    pub fn is_established(&self) -> bool {
        let is_empty = self.applied_next() == 0;
        if is_empty {
            return false;
        }

        let members = self.stored_membership();
        votes_in_all(members.membership().get_joint_config(), self.replica_id())
    }

    pub(crate) fn has_no_other_voter(&self) -> bool {
        self.report().voters.len() < 2
    }

    /// Returns the voters that could take over leadership, starting with those whose logs are most
    /// complete.
    pub fn transfer_targets(&self) -> Vec<u64> {
        let report = self.report();

        let mut targets = Vec::new();
        for (&node_id, &matched) in &report.matched {
            let is_other_voter = report.leader != Some(node_id) && report.voters.contains(&node_id);
            if is_other_voter && matched + TRANSFER_LAG_MAX >= report.last_log_index {
                targets.push(node_id);
            }
        }

        targets.sort_by_key(|node_id| Reverse((report.matched[node_id], *node_id)));
        targets
    }
}

/// Returns the voters without those on the node `leaving`, and with the replica `promoted`.
fn voters_after(members: &[Member], leaving: u64, promoted: Option<u64>) -> BTreeSet<u64> {
    let mut voters: BTreeSet<u64> = members
        .iter()
        .filter(|member| member.votes && !member.is_on(leaving))
        .map(|member| member.replica_id)
        .collect();
    if let Some(promoted) = promoted {
        voters.insert(promoted);
    }
    voters
}

/// Whether the replica is a voter in all configurations of a membership. While a membership
/// changes, it has two.
fn votes_in_all(configurations: &[BTreeSet<u64>], replica_id: u64) -> bool {
    !configurations.is_empty()
        && configurations
            .iter()
            .all(|voters| voters.contains(&replica_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_is_established_once_the_replaced_replica_is_no_longer_needed() {
        let [before, after] = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 1066])];
        assert!(!votes_in_all(&[], 1066));
        assert!(
            !votes_in_all(std::slice::from_ref(&before), 1066),
            "a learner"
        );
        assert!(
            !votes_in_all(&[before, after.clone()], 1066),
            "the change is not complete"
        );
        assert!(votes_in_all(&[after], 1066));
    }
}
