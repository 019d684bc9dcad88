//! Counts the timers and messages that need an operator, for the status and the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_control_plane::{HealthSource, add_timer_counts};
use cirrus_platform::tasks::{Cadence, Next, Task, log_failure};
use cirrus_proto::Failure;
use cirrus_proto::v1::{NodeDetails, TimerHealth};
use cirrus_timer_engine as engine;
use cirrus_timer_engine::TimerControls;
use tokio::time::Instant;

use crate::Timers;

/// A job that has been running for longer is reported.
const JOB_MS_MAX: u64 = 10_000;
/// The pause after a count is at least this many times as long as the count has taken.
const PAUSE_FACTOR: u32 = 20;

pub(crate) fn describe_metrics() {
    metrics::describe_gauge!(
        "cirrus_timers_stuck",
        "Timers and messages that have `failed` permanently, keep `retrying`, or were `paused` by \
         a restore, in the shards that this node leads. Label: `state`."
    );
    metrics::describe_gauge!(
        "cirrus_message_queues_blocked",
        "Message queues whose first message keeps failing or has failed permanently, in the shards \
         that this node leads."
    );
    metrics::describe_gauge!(
        "cirrus_messages_blocked",
        "Messages that wait in blocked queues, in the shards that this node leads."
    );
    metrics::describe_gauge!(
        "cirrus_timer_pauses",
        "Pauses of timers and messages that are in force in the whole cluster."
    );
}

impl Timers {
    /// Returns the sum of the last counts, with the cluster's pauses and jobs as they are now.
    fn health(&self) -> TimerHealth {
        let mut health = TimerHealth::default();
        for (shard_id, counts) in self.counts.lock().iter() {
            // A new leader reports the same timers.
            let shard = self.path.replication.shard(*shard_id);
            if shard.is_some_and(|shard| shard.leads()) {
                add_timer_counts(&mut health, counts);
            }
        }

        // A node without a readable catalog says so in its readiness.
        if let Ok(controls) = TimerControls::current(self.path.evaluators.catalog()) {
            let now_ms = self.path.cluster.now_ms();
            let jobs = controls.jobs.iter();
            let slow_jobs =
                jobs.filter(|job| !job.is_done && job.began_at_ms + JOB_MS_MAX < now_ms);
            health.slow_jobs = slow_jobs.count() as u32;
            health.pauses = controls.pauses.len() as u32;
            health.is_all_paused = controls.holds.cover_all();
        }
        health
    }

    /// Counts in all shards that this node leads, apart from those that never had a failure.
    async fn count_all(&self) {
        let mut counts = BTreeMap::new();
        for (shard_id, shard) in self.path.replication.led_data_shards() {
            let head = shard.head_in_memory();
            if head.is_some_and(|head| !head.has_timer_failures) {
                continue;
            }

            let counting = shard.dry_run(self.path.cluster.limits(), |transaction| {
                engine::census(transaction)
            });
            match counting.await {
                Ok(health) => {
                    counts.insert(shard_id, health);
                }
                Err(failure) => log_failure(shard_id, "counting failed timers", &failure),
            }
        }
        *self.counts.lock() = counts;
    }

    fn record_metrics(&self) {
        let health = self.health();
        let states = [
            ("failed", health.failed),
            ("retrying", health.failing),
            ("paused", health.set_aside_by_restore),
        ];
        for (state, count) in states {
            metrics::gauge!("cirrus_timers_stuck", "state" => state).set(count as f64);
        }
        metrics::gauge!("cirrus_message_queues_blocked").set(health.blocked_queues as f64);
        metrics::gauge!("cirrus_messages_blocked").set(health.blocked_messages as f64);
        metrics::gauge!("cirrus_timer_pauses").set(health.pauses);
    }
}

impl HealthSource for Timers {
    fn describe(&self, details: &mut NodeDetails) {
        let health = self.health();
        if health != TimerHealth::default() {
            details.timers = Some(health);
        }
    }
}

/// The task that counts.
pub(crate) struct Census(pub(crate) Arc<Timers>);

impl Task for Census {
    const NAME: &str = "counting failed timers";
    const CADENCE: Cadence = Cadence::every_ms(2000).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        let began = Instant::now();
        self.0.count_all().await;
        self.0.record_metrics();

        let pause = Self::CADENCE.period().max(PAUSE_FACTOR * began.elapsed());
        Ok(Next::After(pause))
    }
}
