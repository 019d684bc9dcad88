//! Creates the replicas that leaders ask for, and remembers why that failed, so that the planner can choose another node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_replication::WantedReplica;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::node::ClusterNode;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a failure is reported. Only another attempt can show that its cause is gone.
const REPORTED_FOR: Duration = Duration::from_secs(30);

/// The last failure of each shard whose replica could not be created.
#[derive(Default)]
pub(crate) struct NewReplicaFailures(BTreeMap<u32, (Instant, String)>);

impl NewReplicaFailures {
    /// Describes the latest failure, if it is recent.
    pub(crate) fn recent(&self) -> Option<String> {
        self.0.values().max().filter(|(at, _)| at.elapsed() < REPORTED_FOR).map(|(_, problem)| problem.clone())
    }
}

/// Creates replicas until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>, mut wanted: mpsc::Receiver<WantedReplica>) {
    while let Some(replica) = wanted.recv().await {
        let shard_id = replica.shard_id();
        // An outdated node, which runs on an older copy of its data, must not take part. This has already been logged.
        if node.replication.outdated().is_some() || !node.accepts_empty_replica(shard_id) {
            continue;
        }
        let Err(failure) = node.replication.begin_replica(replica).await else {
            node.new_replica_failures.lock().0.remove(&shard_id);
            continue;
        };
        let before = node.new_replica_failures.lock().0.insert(shard_id, (Instant::now(), failure.message.clone()));
        if before.is_none_or(|(at, problem)| problem != failure.message || at.elapsed() >= REPORTED_FOR) {
            tracing::error!(shard = shard_id, %failure, "cannot create a replica");
        }
        // Pause, since the leader repeats its request many times a second.
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
