//! Metrics for the size of this node's replicas, and for their disk.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use metrics::Unit;

use crate::node::ClusterNode;

const TICK: Duration = Duration::from_secs(5);

/// Describes the metrics of this module.
pub(crate) fn describe() {
    metrics::describe_gauge!(
        "cirrus_disk_wait_seconds",
        Unit::Seconds,
        "How long the log has been waiting for its disk"
    );
    metrics::describe_gauge!("cirrus_state_disk_bytes", Unit::Bytes, "Live table files of a replica's state, by shard");
    metrics::describe_gauge!("cirrus_state_memory_bytes", Unit::Bytes, "What of it is in memory so far, by shard");
}

/// Records the metrics regularly, until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    let mut recorded = HashSet::new();
    let disk_wait = metrics::gauge!("cirrus_disk_wait_seconds");
    loop {
        disk_wait.set(node.replication.disk().wait.as_secs_f64());
        let mut here = HashSet::new();
        for (shard_id, shard) in node.replication.shards() {
            let sizes = shard.state().statistics();
            record(shard_id, sizes.disk_bytes, sizes.memory_bytes);
            here.insert(shard_id);
        }
        for gone in recorded.difference(&here) {
            record(*gone, 0, 0);
        }
        recorded = here;
        tokio::time::sleep(TICK).await;
    }
}

fn record(shard_id: u32, disk_bytes: u64, memory_bytes: u64) {
    metrics::gauge!("cirrus_state_disk_bytes", "shard" => shard_id.to_string()).set(disk_bytes as f64);
    metrics::gauge!("cirrus_state_memory_bytes", "shard" => shard_id.to_string()).set(memory_bytes as f64);
}
