//! Serves reads under the leader's lease, the time during which no other leader can be elected.
//! Such reads need no messages, but rely on clocks that run at the same rate.
//!
//! This lease is much shorter than openraft's, which `failover` gives up when a leader's process
//! has ended. A leader reads for one lease after it has *sent* a message that a quorum accepted. A
//! replica holds back its vote, even that for itself, for one lease after the last message from any
//! leader has *arrived*. Every new leader needs a vote from that quorum, so it is elected after
//! those reads have ended. Only a leader that hands over its leadership releases the votes early,
//! and it stops reading first.
//!
//! The leader records the times of sending itself, since openraft does not know which of its
//! requests `network` has dropped, or sent without asking for an answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::{Failure, Reason};
use openraft::LinearizerOption;
use openraft::errors::{LinearizableReadError, RaftError};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::errors::{no_quorum, not_leader};
use crate::raft::applied_index::AppliedIndex;
use crate::raft::group::Group;
use crate::raft::quorum::is_quorum;

/// The length of the lease. It is no setting, since reads would be stale if two nodes differed in
/// it.
const LENGTH: Duration = Duration::from_millis(150);

/// Both sides of the lease, for one replica.
pub(crate) struct Lease {
    /// When the last message from a leader arrived, or else when the replica started.
    renewed: Mutex<Option<Instant>>,
    /// On a leader: when it sent the last message that each follower has accepted, by replica id.
    accepted: Mutex<BTreeMap<u64, Instant>>,
}

impl Lease {
    /// Creates the lease of a replica that is starting. A replica that has run before may have
    /// granted a lease just before it stopped, so its start counts as a message from a leader.
    pub(crate) fn new(is_new: bool) -> Arc<Lease> {
        Arc::new(Lease {
            renewed: Mutex::new((!is_new).then(Instant::now)),
            accepted: Mutex::default(),
        })
    }

    /// Records a message from a leader. Call this before the group sees the message.
    pub(crate) fn renew(&self) {
        let mut renewed = self.renewed.lock();
        *renewed = Some(Instant::now());
    }

    /// Returns when the last message from a leader arrived, or else when the replica started.
    pub(crate) fn renewed(&self) -> Option<Instant> {
        *self.renewed.lock()
    }

    /// Waits until any lease that this replica has granted to a leader so far has expired. Waits a
    /// tenth longer than the lease, to allow for clocks that run at different rates.
    pub(crate) async fn until_expired(&self) {
        let Some(renewed) = self.renewed() else {
            return;
        };
        tokio::time::sleep_until(renewed + LENGTH * 11 / 10).await;
    }

    /// Records that a follower has accepted a message which was `sent` at that time.
    pub(crate) fn note_accepted(&self, replica_id: u64, sent: Instant) {
        let mut accepted = self.accepted.lock();
        // Drop old records, so that removed replicas do not pile up.
        accepted.retain(|_, earlier| *earlier + LENGTH > sent);

        // Heartbeats and appends travel separately, so their answers may come in any order.
        let latest = accepted.entry(replica_id).or_insert(sent);
        *latest = sent.max(*latest);
    }

    /// Whether the leader `own_id` holds the lease: a quorum, including the leader, has accepted a
    /// message that was sent less than one lease ago, and therefore does not vote for another
    /// leader yet.
    pub(crate) fn is_held(&self, own_id: u64, voters: &[BTreeSet<u64>]) -> bool {
        let accepted = self.accepted.lock();
        let now = Instant::now();
        is_quorum(voters, |id| {
            *id == own_id || accepted.get(id).is_some_and(|sent| now < *sent + LENGTH)
        })
    }

    /// Returns once openraft considers this node the leader, and all committed entries are applied.
    /// Renews a lease that has run out.
    pub(crate) async fn confirm(
        &self,
        shard_id: u32,
        group: &Group,
        applied: &AppliedIndex,
    ) -> Result<(), Failure> {
        let within_lease = LinearizerOption::new(Some(LENGTH), true);
        let linearizer =
            group
                .get_read_linearizer(within_lease)
                .await
                .map_err(|error| match error {
                    RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => {
                        not_leader(shard_id)
                    }
                    RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
                        no_quorum(shard_id)
                    }
                    RaftError::Fatal(_) => replica_stopped(shard_id),
                })?;

        let is_applied = applied.next() > linearizer.read_log_id().index();
        if is_applied {
            return Ok(());
        }
        match linearizer.await_ready(group).await {
            Ok(_) => Ok(()),
            Err(_) => Err(replica_stopped(shard_id)),
        }
    }
}

fn replica_stopped(shard_id: u32) -> Failure {
    let text = format!("the replica of shard {shard_id} has stopped; retry on another node");
    Failure::new(Reason::NotLeader, text)
}
