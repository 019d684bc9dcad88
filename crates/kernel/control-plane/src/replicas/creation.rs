//! Creates the replicas that leaders ask for, and remembers why that failed, so that the planner
//! can choose another node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::tasks::Tasks;
use cirrus_proto::Failure;
use cirrus_proto::v1::NodeDetails;
use cirrus_replication::WantedReplica;
use cirrus_routing::RequestPath;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::health::HealthSource;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a failure is reported. Only another attempt can show that its cause is gone.
const REPORTED_FOR: Duration = Duration::from_secs(30);

/// A failed attempt to create a replica. Later attempts compare as greater.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct FailedAttempt {
    at: Instant,
    problem: String,
}

impl FailedAttempt {
    fn is_recent(&self) -> bool {
        self.at.elapsed() < REPORTED_FOR
    }
}

/// Creates the replicas that leaders ask for.
pub(crate) struct ReplicaCreator {
    path: RequestPath,
    /// The last failure of each shard whose replica could not be created.
    failures: Mutex<BTreeMap<u32, FailedAttempt>>,
}

impl ReplicaCreator {
    /// Creates the service that leaders ask for new replicas.
    pub(crate) fn new(path: &RequestPath) -> Arc<Self> {
        Arc::new(ReplicaCreator {
            path: path.clone(),
            failures: Mutex::default(),
        })
    }

    /// Starts to work off the leaders' requests.
    pub(crate) fn start(self: &Arc<Self>, wanted: mpsc::Receiver<WantedReplica>, tasks: &Tasks) {
        tasks.spawn("creating replicas", self.clone().create_all(wanted));
    }

    async fn create_all(self: Arc<Self>, mut wanted: mpsc::Receiver<WantedReplica>) {
        while let Some(replica) = wanted.recv().await {
            let shard_id = replica.shard_id();
            // An outdated node, which runs on an older copy of its data, must not take part. This
            // has already been logged.
            if self.path.replication.outdated().is_some()
                || !self.path.router.accepts_empty_replica(shard_id)
            {
                continue;
            }
            let Err(failure) = self.path.replication.begin_replica(replica).await else {
                self.failures.lock().remove(&shard_id);
                continue;
            };
            self.report_failure(shard_id, &failure);
            // Pause, since the leader repeats its request many times a second.
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Remembers a failure, and logs it unless it only repeats a recent one.
    fn report_failure(&self, shard_id: u32, failure: &Failure) {
        let attempt = FailedAttempt {
            at: Instant::now(),
            problem: failure.message.clone(),
        };
        let previous = self.failures.lock().insert(shard_id, attempt);

        let is_repeated = previous
            .is_some_and(|previous| previous.problem == failure.message && previous.is_recent());
        if !is_repeated {
            tracing::error!(
                shard = shard_id,
                %failure,
                "cannot create a replica on this node; retrying"
            );
        }
    }
}

impl HealthSource for ReplicaCreator {
    fn describe(&self, details: &mut NodeDetails) {
        let latest = self.failures.lock().values().max().cloned();
        details.new_replica_problem = match latest {
            Some(attempt) if attempt.is_recent() => attempt.problem,
            _ => String::new(),
        };
    }
}
