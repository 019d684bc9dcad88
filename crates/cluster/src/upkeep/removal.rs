//! Finds this node's replicas that their shards may have removed, and asks other nodes for proof, so that their data can be deleted.

use std::sync::Arc;
use std::time::Duration;

use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_proto::Failure;

use crate::node::ClusterNode;

const TICK: Duration = Duration::from_secs(1);

/// Deletes replicas that have moved away, until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    loop {
        tokio::time::sleep(TICK).await;
        // Never touch the data of a node that is shut out: its operator may still need it.
        if node.replication.outdated().is_some() || node.failed().is_some() {
            return;
        }
        let layout = node.layout();
        for shard_id in node.replication.stored_shards() {
            // A shard may have left and returned while this node was down. The old replica is then in the way of the new one.
            let is_abandoned = node.replication.shard(shard_id).is_none_or(|shard| shard.leader().borrow().is_overdue);
            let has_moved =
                layout.shards.get(&shard_id).is_some_and(|wanted| !wanted.voters.contains(&node.config.node_id));
            let is_doubtful = is_abandoned || has_moved && shard_id != CATALOG_SHARD;
            if is_doubtful
                && node.replication.stores_replica(shard_id)
                && let Err(failure) = check(&node, shard_id).await
            {
                tracing::warn!(shard = shard_id, %failure, "a replica that may have moved away is kept for now");
            }
        }
    }
}

async fn check(node: &ClusterNode, shard_id: u32) -> Result<(), Failure> {
    let Some((_, leader)) = node.replication.reported_leader(shard_id) else { return Ok(()) };
    let described = node.remote_replica(&node.recipient(&leader), shard_id).await?;
    node.replication.remove_if_excluded(shard_id, &described).await
}
