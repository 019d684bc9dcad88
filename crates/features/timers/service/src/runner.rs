//! Waits until a shard that this node leads has something due, and then starts a worker for it.
//!
//! It reads only the shards' heads, so waiting timers cost nothing, however many there are. An
//! executor wakes it if a timer falls due before its next round.
//!
//! Schedules have a runner of their own, because a tick ignores quotas and is not retried, and
//! failing timers must not delay ticks.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_kv::ShardHead;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::Failure;
use cirrus_replication::TIMER_NOTICE_MS;
use cirrus_routing::RequestPath;
use cirrus_timer_engine::{DueScan, TimerControls};
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::Instant;

use crate::worker::{self, Worker};

/// The task that runs the due timers and messages of the shards that this node leads.
pub(crate) struct TimerRunner {
    path: RequestPath,
    workers: JoinSet<()>,
    /// The shards that have a worker.
    busy: BTreeMap<u32, Id>,
}

impl TimerRunner {
    /// Creates the task. It does nothing until it is started.
    pub(crate) fn new(path: &RequestPath) -> Self {
        worker::describe_metrics();
        TimerRunner {
            path: path.clone(),
            workers: JoinSet::new(),
            busy: BTreeMap::new(),
        }
    }

    /// Returns the time at which a shard needs a worker next; 0 if it never does.
    fn next_work_ms(&self, head: &ShardHead) -> u64 {
        if head.timer_holds == 0 {
            return head.next_timer_ms;
        }

        // The head's time has passed timers that were held, and these holds may have ended. Without
        // a catalog, no handler could run anyway.
        match TimerControls::current(self.path.evaluators.catalog()) {
            Ok(controls) => DueScan::earliest_ms(head, &controls.holds).unwrap_or(0),
            Err(_) => head.next_timer_ms,
        }
    }

    /// Frees the shard of a worker that has ended or panicked.
    fn end_worker(&mut self, ended: Result<(Id, ()), JoinError>) {
        let task_id = match ended {
            Ok((task_id, ())) => task_id,
            Err(error) => {
                tracing::error!(
                    %error,
                    "running a shard's timers panicked; this is a bug in Cirrus, please report \
                     it"
                );
                error.id()
            }
        };
        self.busy.retain(|_, worker_id| *worker_id != task_id);
    }
}

impl Task for TimerRunner {
    const NAME: &str = "running timers";
    const CADENCE: Cadence = Cadence::every_ms(TIMER_NOTICE_MS / 2);

    async fn run(&mut self) -> Result<Next, Failure> {
        // A restore loads timers before the data and the libraries that they need.
        self.path.cluster.check_not_restoring(None)?;

        let mut pause = Self::CADENCE.period();
        for (shard_id, shard) in self.path.replication.led_data_shards() {
            if self.busy.contains_key(&shard_id) {
                continue;
            }

            let now_ms = shard.clock().now().now_ms;
            match shard.head_in_memory().map(|head| self.next_work_ms(&head)) {
                // The shard has no timer that will ever be due.
                Some(0) => {}
                Some(next_ms) if next_ms > now_ms => {
                    pause = pause.min(Duration::from_millis(next_ms - now_ms));
                }
                // A timer is due, or the head is not in memory. Unlike this task, a worker may wait
                // for the disk to find out.
                Some(_) | None => {
                    let worker = Worker::new(&self.path, shard);
                    let task = self.workers.spawn(worker.run());
                    self.busy.insert(shard_id, task.id());
                }
            }
        }
        Ok(Next::After(pause))
    }

    async fn wait(&mut self, until: Instant) {
        tokio::select! {
            Some(ended) = self.workers.join_next_with_id() => self.end_worker(ended),
            () = self.path.replication.timer_notice().notified() => {}
            () = tokio::time::sleep_until(until) => {}
        }
    }
}
