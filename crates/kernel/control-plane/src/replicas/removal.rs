//! Finds this node's replicas that their shards may have removed, and asks other nodes for proof,
//! so that their data can be deleted.

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::StoredLayout;
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_routing::RequestPath;

/// The task that deletes replicas which have moved away.
pub(crate) struct ReplicaRemoval {
    path: RequestPath,
}

impl ReplicaRemoval {
    /// Creates the task. It does nothing until it is started.
    pub(crate) fn new(path: &RequestPath) -> Self {
        ReplicaRemoval { path: path.clone() }
    }

    /// Whether there is a sign that a shard no longer counts this node's replica as a member.
    fn may_be_excluded(&self, shard_id: u32, layout: &StoredLayout) -> bool {
        // A shard may have left and returned while this node was down. The old replica is then in
        // the way of the new one.
        let is_leaderless = match self.path.replication.shard(shard_id) {
            Some(shard) => shard.leader().borrow().is_overdue,
            None => true,
        };

        // Every node has a replica of the catalog, whether or not it votes.
        let wanted = layout.shards.get(&shard_id);
        let has_moved = shard_id != CATALOG_SHARD
            && wanted.is_some_and(|wanted| !wanted.voters.contains(&self.path.cluster.node_id()));
        is_leaderless || has_moved
    }

    /// Deletes this node's replica if the shard's leader proves that it is no longer a member.
    async fn remove_if_excluded(&self, shard_id: u32) -> Result<(), Failure> {
        let Some((_, leader)) = self.path.replication.reported_leader(shard_id) else {
            return Ok(());
        };
        let described = self
            .path
            .peers
            .describe_replica(&self.path.cluster.recipient(&leader), shard_id)
            .await?;
        self.path
            .replication
            .remove_if_excluded(shard_id, &described)
            .await
    }
}

impl Task for ReplicaRemoval {
    const NAME: &str = "deleting replicas that have moved away";
    const CADENCE: Cadence = Cadence::every_ms(1000);

    async fn run(&mut self) -> Result<Next, Failure> {
        // Never touch the data of a node that is shut out: its operator may still need it.
        if self.path.replication.outdated().is_some() || self.path.replication.failed().is_some() {
            return Ok(Next::Done);
        }

        let layout = self.path.cluster.layout();
        for shard_id in self.path.replication.stored_shards() {
            let is_doubtful = self.may_be_excluded(shard_id, &layout);
            if !is_doubtful || !self.path.replication.stores_replica(shard_id) {
                continue;
            }
            if let Err(failure) = self.remove_if_excluded(shard_id).await {
                tracing::warn!(
                    shard = shard_id,
                    %failure,
                    "cannot check or delete this node's replica, which may have moved to another \
                     node; retrying"
                );
            }
        }
        Ok(Next::Period)
    }
}
