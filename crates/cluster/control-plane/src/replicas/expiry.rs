//! Removes expired values and idle client sessions: each shard's leader proposes the deletions.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::{Transaction, evaluate};
use cirrus_platform::tasks::{Cadence, Next, Task, log_failure};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, SweepExpired, SweepOutcome, reply};
use cirrus_proto::limits::Limits;
use cirrus_replication::{Replication, Shard};
use cirrus_routing::ClusterView;
use tokio::time::Instant;

/// A sleeping shard is only checked at one of this many rounds. Reads hide its expired values all
/// the same.
const SLEEPING_ROUNDS: u64 = 6;
/// Maximum number of removals in one sweep, so that it never blocks a shard for long.
const SWEEP_LIMIT: u32 = 1000;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that removes expired data from the shards that this node leads.
pub struct ExpirySweep {
    cluster: Arc<ClusterView>,
    replication: Arc<Replication>,
    round: u64,
}

impl ExpirySweep {
    /// Creates the task. It does nothing until it is started.
    pub fn new(cluster: &Arc<ClusterView>, replication: &Arc<Replication>) -> Self {
        ExpirySweep {
            cluster: cluster.clone(),
            replication: replication.clone(),
            round: 0,
        }
    }
}

impl Task for ExpirySweep {
    const NAME: &str = "the check for expired data";
    const CADENCE: Cadence = Cadence::every_ms(500);

    async fn run(&mut self) -> Result<Next, Failure> {
        let checks_all = self.round.is_multiple_of(SLEEPING_ROUNDS);
        self.round += 1;

        let mut shards = self.replication.shards();
        let limits = self.cluster.limits();
        if !checks_all {
            shards.retain(|_, shard| !shard.is_asleep());
        }

        // Check all shards on one thread, since changing threads costs more than checking an idle
        // shard. A shard whose check fails is swept, too, since `sweep` reports any failure.
        let checking = threads::spawn_blocking(move || {
            shards.retain(|_, shard| shard.leads() && is_due(shard, &limits).unwrap_or(true));
            shards
        });
        let due_shards = checking.await.map_err(Failure::internal)?;

        for (shard_id, shard) in due_shards {
            if let Err(failure) = sweep(&shard).await {
                log_failure(shard_id, "removing expired data", &failure);
            }
        }
        Ok(Next::Period)
    }
}

/// Proposes sweeps until all of a shard's expired data is removed.
async fn sweep(shard: &Shard) -> Result<(), Failure> {
    loop {
        let outcome = shard
            .execute(sweep_command(SWEEP_LIMIT), Instant::now() + COMMAND_TIMEOUT)
            .await?;
        let swept = SweepOutcome::try_from(outcome.reply.kind)?;
        metrics::counter!("cirrus_expired_total", "shard" => shard.id().to_string())
            .increment(swept.removed.into());
        if !swept.more {
            return Ok(());
        }
    }
}

fn sweep_command(limit: u32) -> Command {
    Command::own(Kind::SweepExpired(SweepExpired { limit }))
}

/// Whether a sweep would remove anything. Evaluates a sweep of one item on the applied state, and
/// discards its effects. This keeps sweeps out of an idle shard's log. It may wait for the disk.
fn is_due(shard: &Shard, limits: &Limits) -> Result<bool, Failure> {
    let view = shard.view();
    let mut transaction = Transaction::new(&view, shard.clock().head_now(&view)?, limits);
    let reply = evaluate(&sweep_command(1), &mut transaction)?;
    Ok(matches!(reply.kind, Some(reply::Kind::Sweep(outcome)) if outcome.removed > 0))
}
