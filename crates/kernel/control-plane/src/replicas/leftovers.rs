//! Gives up the data that a split has left in the wrong shard, and deletes the pages that no
//! database or collection uses. Each shard's leader proposes both.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::Transaction;
use cirrus_platform::tasks::{Cadence, Next, Task, log_failure, throttle};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, DropLeftovers, SweepPages};
use cirrus_replication::Shard;
use cirrus_routing::RequestPath;
use tokio::time::Instant;

/// The longest pause between two steps of a sweep.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A shard looks for replaced pages at one of this many rounds.
const PAGE_ROUNDS: u64 = 20;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Evaluates a sweep of pages, and returns whether it has removed anything. It must cover the same
/// pages as the evaluator's `sweep_pages`.
pub type PageSweep = fn(SweepPages, &mut Transaction<'_>) -> Result<bool, Failure>;

/// The task that sweeps the shards that this node leads, one at a time.
pub struct LeftoverSweep {
    path: RequestPath,
    sweep_pages: PageSweep,
    round: u64,
}

impl LeftoverSweep {
    /// Creates the task. It does nothing until it is started.
    pub fn new(path: &RequestPath, sweep_pages: PageSweep) -> Self {
        LeftoverSweep {
            path: path.clone(),
            sweep_pages,
            round: 0,
        }
    }

    /// Merges the deltas of databases, and deletes the pages that nothing uses, step by step.
    async fn sweep_pages(&self, shard: &Arc<Shard>) -> Result<(), Failure> {
        // Do not sweep during a restore of the cluster. It loads sets of pages before the entries
        // that refer to them, so they would look unused.
        while self.path.cluster.check_not_restoring(None).is_ok() {
            let began = Instant::now();
            let Some(request) = self.next_sweep(shard).await? else {
                return Ok(());
            };

            let command = Command::own(Kind::SweepPages(request));
            shard.execute(command, began + COMMAND_TIMEOUT).await?;
            throttle(began, PAUSE_MAX).await;
        }
        Ok(())
    }

    /// Returns a sweep that has work to do, according to a dry run. So an idle shard logs none.
    /// Deletions come first, since a full disk or a damaged delta stops the merges.
    async fn next_sweep(&self, shard: &Arc<Shard>) -> Result<Option<SweepPages>, Failure> {
        let sweep_pages = self.sweep_pages;
        for merges in [false, true] {
            let request = SweepPages { merges };
            let trial = shard.dry_run(self.path.cluster.limits(), move |transaction| {
                sweep_pages(request, transaction)
            });
            if trial.await? {
                return Ok(Some(request));
            }
        }
        Ok(None)
    }
}

impl Task for LeftoverSweep {
    const NAME: &str = "deleting obsolete data";
    const CADENCE: Cadence = Cadence::every_ms(1000);

    async fn run(&mut self) -> Result<Next, Failure> {
        self.round += 1;
        for shard_id in 1..=self.path.router.shard_count() {
            let Some(shard) = self.path.replication.shard(shard_id) else {
                continue;
            };
            if let Err(failure) = drop_split_leftovers(&shard).await {
                log_failure(shard_id, "deleting the leftovers of a split", &failure);
            }

            // Adding the id spreads the shards over the rounds.
            let has_turn = (self.round + u64::from(shard_id)).is_multiple_of(PAGE_ROUNDS);
            if !has_turn || !shard.leads() {
                continue;
            }
            if let Err(failure) = self.sweep_pages(&shard).await {
                log_failure(shard_id, "merging or deleting pages", &failure);
            }
        }
        Ok(Next::Period)
    }
}

/// Gives up the data that a split has given to another shard, so that each replica drops it by
/// itself.
async fn drop_split_leftovers(shard: &Shard) -> Result<(), Failure> {
    let has_leftovers = shard.own_slots()?.is_some_and(|slots| slots.has_leftovers);
    if !has_leftovers || !shard.leads() {
        return Ok(());
    }

    tracing::info!(shard = shard.id(), "split: deletes the leftovers");
    let command = Command::own(Kind::DropLeftovers(DropLeftovers {}));
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    shard.execute(command, deadline).await.map(drop)
}
