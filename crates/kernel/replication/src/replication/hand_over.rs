//! Prepares a node's groups for a shutdown. The node hands over the shards that it leads, but
//! continues as a follower that knows the new leaders, so that it can still forward requests to
//! them.

use std::collections::BTreeSet;
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use tokio::time::timeout;

use super::Replication;
use crate::health::connectivity::Connectivity;
use crate::raft::quorum::is_quorum;
use crate::shard::{LeaderView, Quiesced, Shard, quiescence};

/// Time limit for a voter to become leader. A healthy voter needs only a few milliseconds.
const TRANSFER_BOUND: Duration = Duration::from_millis(500);
/// The longest time for which slow disks or links may delay a stop. The others finish the election
/// without this node.
const SLOW_HAND_OVER_MAX: Duration = Duration::from_secs(5);
/// The longest time that a hand-over with a short time limit takes, if both open transactions and
/// slow elections extend that limit.
pub const EXTENDED_HAND_OVER_MAX: Duration = quiescence::GRACE.saturating_add(SLOW_HAND_OVER_MAX);
/// The pause after each attempt. An attempt can end at once: if no voter has caught up, or if only
/// the pings name the next leader so far.
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(20));

impl Replication {
    /// Hands over the leadership of every shard that has another reachable voter, and waits until
    /// the new leader has taken over. `preferred` suggests a voter, which is chosen if it is ready.
    /// All groups keep running, but no longer start elections. Each shard gets `bound`, after the
    /// wait for its open transactions ([`Shard::quiesce`]), or more if its elections take longer.
    pub async fn hand_over(
        &self,
        bound: Duration,
        preferred: impl Fn(u32, &BTreeSet<u64>) -> Option<u64>,
    ) {
        let shards = self.shards();
        // Otherwise, the new leaders would hand the shards back if the stop takes some seconds.
        self.peers().announce_stop();

        let handed_over = shards.values().map(|shard| {
            shard.resign();
            let election_time = shard.elections().pace().election();
            let bound = bound.max(election_time.min(SLOW_HAND_OVER_MAX));
            let preferred = preferred(shard.id(), &shard.report().voters);
            async move {
                let _quiesced = self.quiesce(shard).await;
                let handing_over = self.hand_over_shard(shard, preferred);
                if timeout(bound, handing_over).await.is_err() {
                    tracing::warn!(
                        shard = shard.id(),
                        "the leadership transfer timed out; if this node stops leading, the other \
                         nodes elect a leader"
                    );
                }
            }
        });
        futures::future::join_all(handed_over).await;
    }

    /// Lets the shard's open transactions end, unless no other node could take the shard over.
    async fn quiesce(&self, shard: &Shard) -> Option<Quiesced> {
        if shard.has_no_other_voter() || !self.reaches_quorum(shard) {
            return None;
        }
        Some(shard.quiesce(self.disk()).await)
    }

    /// Returns once another node leads the shard, or no other node can.
    async fn hand_over_shard(&self, shard: &Shard, preferred: Option<u64>) {
        let mut leader = shard.leader();
        let is_led_elsewhere = |view: &LeaderView| view.leader.is_some() && !view.is_here;
        let mut retries = RETRY.start();
        while !is_led_elsewhere(&leader.borrow())
            && !shard.has_no_other_voter()
            && self.reaches_quorum(shard)
        {
            let connectivity = self.connectivity();
            // A leader that cannot connect to this node never announces itself here.
            let own_id = self.node().node_id;
            if let Some(successor) = shard.successor()
                && connectivity.broken.contains(&(successor, own_id))
            {
                return;
            }

            let target = self.best_target(shard, &connectivity, preferred);
            let attempt = async {
                // Without a target, no reachable voter has caught up yet, or an election is
                // running.
                if let Some(target) = target
                    && shard.believes_to_lead()
                    && let Err(failure) = shard.transfer_leader(target, TRANSFER_BOUND).await
                {
                    tracing::warn!(
                        shard = shard.id(),
                        %failure,
                        "the leadership transfer failed; if this node stops leading, the other \
                         nodes elect a leader"
                    );
                }
                retries.pause().await;
            };
            tokio::select! {
                () = attempt => {}
                _ = leader.wait_for(is_led_elsewhere) => return,
            }
        }
    }

    /// Chooses the next leader among the reachable voters that have caught up. A healthy node
    /// counts most, and then few broken links.
    fn best_target(
        &self,
        shard: &Shard,
        connectivity: &Connectivity,
        preferred: Option<u64>,
    ) -> Option<u64> {
        let targets = shard.transfer_targets();
        let unfit = self.unfit_to_lead();
        let damaged = shard.report().damaged;
        let drawbacks = |target: &u64| {
            let is_damaged = damaged.contains(target);
            let is_unfit = unfit.contains(target);
            let broken_links = connectivity.cut_off_from(*target).len();
            // Use the preferred target if possible, since a hand-over to it may already be running,
            // and another target might compete with it.
            let is_not_preferred = Some(*target) != preferred;
            (is_damaged, is_unfit, broken_links, is_not_preferred)
        };
        targets
            .into_iter()
            .filter(|target| self.is_connected(*target))
            .min_by_key(drawbacks)
    }

    /// Stops the groups that this node leads without a quorum, so that requests waiting for a
    /// commit are answered immediately instead of at their deadline.
    pub async fn stop_stranded(&self) {
        let shards = self.shards();
        let stranded = shards
            .values()
            .filter(|shard| shard.believes_to_lead() && !self.reaches_quorum(shard));
        futures::future::join_all(stranded.map(|shard| shard.stop())).await;
    }

    /// Whether the links to a quorum of the voters are working.
    fn reaches_quorum(&self, shard: &Shard) -> bool {
        let members = shard.stored_membership();
        let membership = members.membership();
        let own_id = self.node().node_id;
        let is_reached = |replica_id: &u64| match membership.get_node(replica_id) {
            Some(node) => node.node_id == own_id || self.is_connected(node.node_id),
            None => false,
        };
        is_quorum(membership.get_joint_config(), is_reached)
    }
}
