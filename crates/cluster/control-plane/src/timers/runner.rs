//! Waits until a shard that this node leads has something due, and then starts a worker for it.
//!
//! It reads only the shards' heads, so waiting timers cost nothing, however many there are. An
//! executor wakes it if a timer falls due before its next round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::{Replication, TIMER_NOTICE_MS};
use cirrus_routing::{ClusterView, Router};
use tokio::task::{Id, JoinSet};
use tokio::time::Instant;

use super::worker::{self, Worker};

/// The task that runs the due timers and messages of the shards that this node leads.
pub struct TimerRunner {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    workers: JoinSet<()>,
    /// The shards that have a worker.
    busy: BTreeMap<u32, Id>,
}

impl TimerRunner {
    /// Creates the task. It does nothing until it is started.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
    ) -> Self {
        worker::describe_metrics();
        TimerRunner {
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            workers: JoinSet::new(),
            busy: BTreeMap::new(),
        }
    }
}

impl Task for TimerRunner {
    const NAME: &str = "running timers";
    const CADENCE: Cadence = Cadence::every_ms(TIMER_NOTICE_MS / 2);

    async fn run(&mut self) -> Result<Next, Failure> {
        // A restore loads timers before the data and the libraries that they need.
        self.cluster.check_not_restoring(None)?;
        let mut pause = Self::CADENCE.period();
        for (shard_id, shard) in self.replication.shards() {
            if shard_id == CATALOG_SHARD || !shard.leads() || self.busy.contains_key(&shard_id) {
                continue;
            }
            let now_ms = shard.clock().now().now_ms;
            match shard.head_in_memory().map(|head| head.next_timer_ms) {
                Some(0) => {}
                Some(next_ms) if next_ms > now_ms => {
                    pause = pause.min(Duration::from_millis(next_ms - now_ms))
                }
                // A worker may wait for the disk.
                Some(_) | None => {
                    self.busy.insert(
                        shard_id,
                        self.workers
                            .spawn(Worker::new(&self.cluster, &self.router, shard).run())
                            .id(),
                    );
                }
            }
        }
        Ok(Next::After(pause))
    }

    async fn wait(&mut self, until: Instant) {
        tokio::select! {
            Some(ended) = self.workers.join_next_with_id() => {
                let id = ended.map(|(id, ())| id).unwrap_or_else(|error| {
                    tracing::error!(%error, "running a shard's timers panicked");
                    error.id()
                });
                self.busy.retain(|_, busy| *busy != id);
            }
            () = self.replication.timer_notice().notified() => {}
            () = tokio::time::sleep_until(until) => {}
        }
    }
}
