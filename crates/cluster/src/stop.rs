//! Stops a node in three steps, which `cirrus-server` calls one after the other. The node first hands over its leadership while it still
//! serves requests, then refuses requests to shards that cannot get a leader, and finally stops its Raft groups. Until the last step, it
//! forwards requests to the new leaders.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cirrus_proto::{Failure, Reason};

use crate::node::ClusterNode;
use crate::planning::default_leader;

impl ClusterNode {
    /// Hands over the leadership of every shard that has another reachable voter. This node continues as a follower.
    pub async fn hand_over(&self, bound: Duration) {
        self.tasks.lock().abort_all();
        let layout = self.layout();
        let preferred = |shard_id, voters: &_| {
            layout.shards.get(&shard_id).map(|shard| shard.leader).or_else(|| default_leader(shard_id, voters))
        };
        self.replication.hand_over(bound, preferred).await;
    }

    /// From now on, immediately refuses requests to shards without a leader. Also ends requests whose commit is waiting for a quorum that
    /// cannot be reached.
    pub async fn turn_away_leaderless(&self) {
        self.turns_away.store(true, Ordering::Relaxed);
        self.replication.stop_stranded().await;
    }

    /// Stops the Raft groups, and flushes their state to disk. Later requests are refused.
    pub async fn shutdown(&self) {
        self.turns_away.store(true, Ordering::Relaxed);
        self.replication.shutdown().await;
    }

    /// Returns the failure if waiting for a leader is pointless.
    pub(crate) fn check_wait_for_leader(&self, shard_id: u32, failure: Failure) -> Result<(), Failure> {
        if self.turns_away.load(Ordering::Relaxed) {
            return Err(Failure::new(Reason::ShuttingDown, format!("the node is stopping; {}", failure.message)));
        }
        self.check_speaks_for_cluster()?;
        // The replicas of a node whose log has failed never learn of a new leader.
        if failure.reason == Reason::NoLeader && self.replication.disk().has_failed {
            return Err(Failure { message: format!("the node's disk has failed; {}", failure.message), ..failure });
        }
        if self.awaits_leader(shard_id) { Ok(()) } else { Err(failure) }
    }

    /// Whether a shard without a leader may get one soon, because an election may be in progress.
    pub fn awaits_leader(&self, shard_id: u32) -> bool {
        !self.turns_away.load(Ordering::Relaxed)
            && self.replication.outdated().is_none()
            && !self.leader_of(shard_id).is_overdue
    }
}
