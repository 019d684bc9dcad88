//! What a damaged block means for a replica's leadership and for its requests.

use std::time::Duration;

use cirrus_proto::{Failure, Reason};
use cirrus_storage::StorageError;

use super::Shard;

/// How long a client should wait for an intact replica to take over.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Shard {
    /// Whether this replica's state is damaged, and its leader's is not, so that the leader will
    /// rebuild it. Until then, the leader is the better choice for any request.
    pub fn awaits_rebuild(&self) -> bool {
        if !self.state.is_damaged() {
            return false;
        }
        let damaged_nodes = self.links.peers().damage().nodes_with(self.id);
        let view = self.leader.borrow();
        let has_intact_leader = view
            .leader
            .as_ref()
            .is_some_and(|leader| !damaged_nodes.contains(&leader.node_id));
        has_intact_leader && !view.is_here
    }

    /// If this replica leads although its state or its log is damaged, returns the intact voters
    /// that can take over now, beginning with the one that has most of the log.
    pub(crate) fn intact_successors(&self) -> Vec<u64> {
        let has_damage = self.state.is_damaged() || self.log.damaged_index().is_some();
        if !has_damage || !self.leads() {
            return Vec::new();
        }
        let damaged_nodes = self.links.peers().damage().nodes_with(self.id);
        let stopping_nodes = self.links.peers().stopping_nodes();
        self.transfer_targets()
            .into_iter()
            .filter(|node_id| !stopping_nodes.contains(node_id))
            .filter(|node_id| !damaged_nodes.contains(node_id) && self.links.is_connected(*node_id))
            .collect()
    }

    /// Returns the index of a damaged entry of the log that should be purged. The state has its
    /// effects, so followers can get a snapshot instead. But a leader hands over first if it can,
    /// since its successor still has the entry.
    pub(crate) fn dispensable_damaged_index(&self) -> Option<u64> {
        let index = self.log.damaged_index()?;
        let state_has_effects = index < self.applied_next() && !self.state.is_damaged();
        (state_has_effects && self.intact_successors().is_empty()).then_some(index)
    }

    /// Whether a request has failed because it has met a damaged block of this replica, which
    /// another voter may have intact.
    pub fn is_repairable_damage(&self, failure: &Failure) -> bool {
        if failure.reason != Reason::Internal || !StorageError::is_damage_in(&failure.message) {
            return false;
        }

        let own_id = self.links.peers().own().node_id;
        let report = self.report();
        let mut intact_voters = report.voters.difference(&report.damaged);
        self.state.is_damaged() && intact_voters.any(|node_id| *node_id != own_id)
    }

    /// Turns the failure of a read or an evaluation into NO_LEADER, if it
    /// [is repairable damage](Self::is_repairable_damage). Such a request has had no effect, and
    /// succeeds once an intact voter leads. Returns other failures unchanged.
    pub fn retryable_if_damaged(&self, failure: Failure) -> Failure {
        if !self.is_repairable_damage(&failure) {
            return failure;
        }

        let text = format!(
            "the replica of shard {} on node {} is damaged, and no other replica has taken over \
             yet; retry shortly",
            self.id,
            self.links.peers().own().node_id
        );
        Failure::new(Reason::NoLeader, text).retry_after(RETRY_DELAY)
    }
}
