//! A replica's status: its role, its group's members, and the positions of their logs.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_kv::ShardHead;
use cirrus_proto::internal::v1::Survivor;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;

use super::Shard;
use super::membership::Member;
use crate::node::Node;
use crate::raft::convert::membership_to_pb;

/// A replica's status.
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    /// "leader", "follower", "learner" or "candidate".
    pub role: &'static str,
    /// The newest term that this replica has seen.
    pub term: u64,
    /// The leader's node, if known.
    pub leader: Option<u64>,
    /// Nodes whose replica may vote.
    pub voters: BTreeSet<u64>,
    /// Nodes whose replica may not vote.
    pub learners: BTreeSet<u64>,
    /// Nodes with a replica that lost its data but still counts as a voter. While its replacement
    /// catches up, the node is also listed as a learner.
    pub lost_voters: BTreeSet<u64>,
    /// On the leader: the voters that acknowledge nothing until they have received a snapshot.
    pub voters_awaiting_snapshot: BTreeSet<u64>,
    /// Nodes that have reported a damaged block in their replica's state.
    pub damaged: BTreeSet<u64>,
    /// Whether any learner has lost its data, or is on a node that also has a voter.
    pub has_idle_learners: bool,
    /// Whether a change of voters is running, or was interrupted.
    pub is_changing: bool,
    /// The index of the entry that last changed the members. The change is only certain once this
    /// entry is applied.
    pub membership_index: u64,
    /// The nodes of voters and learners.
    pub nodes: BTreeMap<u64, Node>,
    /// Index of the last entry in the log.
    pub last_log_index: u64,
    /// Index of the last entry that was applied to the state.
    pub applied_index: u64,
    /// On the leader: the index of the last entry that each node is known to have.
    pub matched: BTreeMap<u64, u64>,
}

impl ShardReport {
    /// Lists a replica under its node. Of several intact replicas on one node, only the first is
    /// listed. `awaits_snapshot` says whether this leader is sending it a snapshot.
    fn add_replica(&mut self, replica: Member, awaits_snapshot: bool) {
        let node_id = replica.node.node_id;
        if replica.votes && replica.has_lost_data {
            self.lost_voters.insert(node_id);
            return;
        }

        let node_has_working_replica = self.matched.contains_key(&node_id);
        if replica.has_lost_data || node_has_working_replica {
            self.has_idle_learners = true;
            return;
        }
        if self.nodes.contains_key(&node_id) {
            // The group has two replicas on that node. The node runs only one of them, but this
            // leader does not yet know which one.
            return;
        }

        if replica.votes {
            self.voters.insert(node_id);
        } else {
            self.learners.insert(node_id);
        }
        if replica.votes && awaits_snapshot {
            self.voters_awaiting_snapshot.insert(node_id);
        }
        self.nodes.insert(node_id, replica.node);
        if let Some(index) = replica.matched_index {
            self.matched.insert(node_id, index);
        }
    }

    /// On the leader: returns the number of entries that a node's replica lacks.
    pub fn lag(&self, node_id: u64) -> u64 {
        let matched = self.matched.get(&node_id).copied().unwrap_or(0);
        self.last_log_index.saturating_sub(matched)
    }
}

impl Shard {
    /// Whether the replica `replica_id` may be on the node `node_id`. Returns true for a replica
    /// that is not in the known membership, since it may have been added by entries that this
    /// replica still lacks.
    pub(crate) fn may_be_on(&self, replica_id: u64, node_id: u64) -> bool {
        let members = self.stored_membership();
        match members.membership().get_node(&replica_id) {
            Some(node) => node.node_id == node_id,
            None => true,
        }
    }

    /// Describes this replica for a recovery.
    pub fn survivor(&self) -> Survivor {
        let membership = membership_to_pb(self.stored_membership().membership());
        let bounds = self.log.state();
        let clock_ms = self.position().clock_ms;
        let last_log_id = bounds.last.or(bounds.last_purged);
        let was_leader = self
            .log
            .vote()
            .is_some_and(|vote| vote.committed && vote.replica_id == self.replica_id);

        // A replica with an unreadable state cannot lead, so the recovery fails in a later step.
        let head = ShardHead::load(&self.view()).unwrap_or_default();
        Survivor {
            own_slots: head.own_slots,
            catalog_index: head.catalog_index,
            security_index: head.security_index,
            shard_id: self.id,
            replica_id: self.replica_id,
            last_log_id,
            membership: Some(membership),
            clock_ms,
            was_leader,
        }
    }

    /// Returns this replica's view of its group.
    pub fn report(&self) -> ShardReport {
        let metrics = self.group.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();

        let mut report = ShardReport {
            role: match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Follower => "follower",
                ServerState::Learner => "learner",
                _ => "candidate",
            },
            term: metrics.current_term,
            membership_index: metrics
                .membership_config
                .log_id()
                .map_or(0, |changed| changed.index),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: metrics.last_applied.map_or(0, |applied| applied.index),
            damaged: self.links.peers().damage().nodes_with(self.id),
            is_changing: membership.get_joint_config().len() > 1,
            ..ShardReport::default()
        };

        // Look at voters first, since a node with a voter needs no learner.
        let mut members = self.members_in(&metrics);
        members.sort_by_key(|member| !member.votes);

        for member in members {
            if metrics.current_leader == Some(member.replica_id) {
                report.leader = Some(member.node.node_id);
            }

            // The record of a transfer outlasts it for a while, and also this node's leadership.
            let awaits_snapshot = metrics.state == ServerState::Leader
                && member.matched_index < self.followers.snapshot_sent_to(member.replica_id);
            report.add_replica(member, awaits_snapshot);
        }
        report
    }
}
