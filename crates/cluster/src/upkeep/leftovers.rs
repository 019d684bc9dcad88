//! Deletes the data that a split has left in the wrong shard, and the pages that the restore of a user has replaced. Each shard's leader
//! proposes the deletions.

use std::sync::Arc;
use std::time::Duration;

use cirrus_engine::Transaction;
use cirrus_machine::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Done};
use cirrus_replication::Shard;
use tokio::time::Instant;

use super::attempts::log_failure;
use crate::node::ClusterNode;

const TICK: Duration = Duration::from_secs(1);
/// A shard looks for replaced pages at one of this many ticks.
const PAGE_TICKS: u64 = 20;
const COMMAND_BOUND: Duration = Duration::from_secs(5);

/// Sweeps the shards that this node leads, one at a time, until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    for tick in 1..u64::MAX {
        tokio::time::sleep(TICK).await;
        for shard_id in 1..=node.shard_count() {
            let Some(shard) = node.replication.shard(shard_id) else { continue };
            if let Err(failure) = sweep(&shard).await {
                log_failure(shard_id, "deleting the leftovers of a split", &failure);
            }
            let is_its_turn = (tick + u64::from(shard_id)).is_multiple_of(PAGE_TICKS) && shard.leads();
            if is_its_turn && let Err(failure) = sweep_pages(&node, &shard).await {
                log_failure(shard_id, "deleting replaced pages", &failure);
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
        shard.execute(Command::own(Kind::SweepLeftovers(Done {})), began + COMMAND_BOUND).await?;
        // Leave most of the time to the clients.
        tokio::time::sleep((3 * began.elapsed()).min(TICK)).await;
    }
    Ok(())
}

async fn sweep_pages(node: &ClusterNode, shard: &Arc<Shard>) -> Result<(), Failure> {
    // A restore of the cluster loads sets that look abandoned, before the entries that publish them.
    while node.check_open(None).is_ok() {
        // Trying the sweep on the applied state first keeps it out of an idle shard's log.
        let (began, tried, limits) = (Instant::now(), shard.clone(), node.limits());
        let trying = threads::spawn_blocking(move || {
            let view = tried.view();
            cirrus_sql::sweep_page_sets(&mut Transaction::new(&view, tried.clock().head_now(&view)?, &limits))
        });
        if trying.await.map_err(Failure::internal)??.removed == 0 {
            return Ok(());
        }
        shard.execute(Command::own(Kind::SweepPages(Done {})), began + COMMAND_BOUND).await?;
        tokio::time::sleep((3 * began.elapsed()).min(TICK)).await;
    }
    Ok(())
}
