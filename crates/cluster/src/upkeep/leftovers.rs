//! Deletes the data that a split has left in the wrong shard. Each shard's leader proposes the deletions.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Done};
use cirrus_replication::Shard;
use tokio::time::Instant;

use super::attempts::log_failure;
use crate::node::ClusterNode;

const TICK: Duration = Duration::from_secs(1);
const COMMAND_BOUND: Duration = Duration::from_secs(5);

/// Sweeps the shards that this node leads, one at a time, until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    loop {
        tokio::time::sleep(TICK).await;
        for shard_id in 1..=node.shard_count() {
            let Some(shard) = node.replication.shard(shard_id) else { continue };
            if let Err(failure) = sweep(&shard).await {
                log_failure(shard_id, "deleting the leftovers of a split", &failure);
            }
        }
    }
}

async fn sweep(shard: &Shard) -> Result<(), Failure> {
    let is_due = || shard.own_slots().map(|own| own.is_some_and(|own| own.has_leftovers) && shard.leads());
    if is_due()? {
        tracing::info!(shard = shard.id(), "split: deletes the leftovers");
    }
    while is_due()? {
        let began = Instant::now();
        shard.execute(Command { kind: Some(Kind::SweepLeftovers(Done {})) }, began + COMMAND_BOUND).await?;
        // Leave most of the time to the clients.
        tokio::time::sleep((3 * began.elapsed()).min(TICK)).await;
    }
    Ok(())
}
