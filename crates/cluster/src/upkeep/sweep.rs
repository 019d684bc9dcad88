//! Removes expired values and idle client sessions: each shard's leader proposes the deletions.

use std::sync::Arc;
use std::time::Duration;

use cirrus_engine::{Transaction, evaluate};
use cirrus_machine::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, SweepExpired, reply};
use cirrus_proto::limits::Limits;
use cirrus_replication::Shard;
use tokio::time::Instant;

use super::attempts::log_failure;
use crate::node::ClusterNode;

const TICK: Duration = Duration::from_millis(500);
/// A sleeping shard is only checked at one of this many ticks. Reads hide its expired values all the same.
const SLEEPING_TICKS: u64 = 6;
/// Maximum number of removals in one sweep, so that it never blocks a shard for long.
const SWEEP_LIMIT: u32 = 1000;
const COMMAND_BOUND: Duration = Duration::from_secs(5);

/// Regularly removes expired data from the shards that this node leads, until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    for tick in 0..u64::MAX {
        tokio::time::sleep(TICK).await;
        let (mut shards, limits) = (node.replication.shards(), node.limits());
        shards.retain(|_, shard| tick.is_multiple_of(SLEEPING_TICKS) || !shard.is_asleep());
        // Check all shards on one thread, since changing threads costs more than checking an idle shard. `sweep` reports any failure.
        let due = threads::spawn_blocking(move || {
            shards.retain(|_, shard| shard.leads() && is_due(shard, &limits).unwrap_or(true));
            shards
        });
        for (shard_id, shard) in due
            .await
            .inspect_err(|error| tracing::error!(%error, "the check for expired data failed"))
            .unwrap_or_default()
        {
            if let Err(failure) = sweep(&shard).await {
                log_failure(shard_id, "removing expired data", &failure);
            }
        }
    }
}

async fn sweep(shard: &Shard) -> Result<(), Failure> {
    loop {
        let outcome = shard.execute(sweep_command(SWEEP_LIMIT), Instant::now() + COMMAND_BOUND).await?;
        let Some(reply::Kind::Sweep(swept)) = outcome.reply.kind else {
            return Err(Failure::internal("a sweep answered with something else"));
        };
        metrics::counter!("cirrus_expired_total", "shard" => shard.id().to_string()).increment(swept.removed.into());
        if !swept.more {
            return Ok(());
        }
    }
}

fn sweep_command(limit: u32) -> Command {
    Command::own(Kind::SweepExpired(SweepExpired { limit }))
}

/// Whether a sweep would remove anything. Evaluates a sweep of one item on the applied state, and discards its effects.
/// This keeps sweeps out of an idle shard's log. It may wait for the disk.
fn is_due(shard: &Shard, limits: &Limits) -> Result<bool, Failure> {
    let view = shard.view();
    let mut transaction = Transaction::new(&view, shard.clock().head_now(&view)?, limits);
    let reply = evaluate(&sweep_command(1), &mut transaction)?;
    Ok(matches!(reply.kind, Some(reply::Kind::Sweep(outcome)) if outcome.removed > 0))
}
