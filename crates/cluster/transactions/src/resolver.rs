//! Finds the locks and commit records that no coordinator seems to care about, and finishes their
//! transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::ShardHead;
use cirrus_kv::transactions::commits;
use cirrus_platform::tasks::{Cadence, Next, Task, log_failure};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{LockReceipt, StoredCommit};
use cirrus_proto::v1::SlotRange;
use cirrus_replication::{Replication, Shard};
use cirrus_routing::Router;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::completion::{Completion, Decision, Unfinished};

/// A lock or a commit record that is younger is left to its coordinator.
const OVERDUE_MS: u64 = 1000;
/// How often a leader looks for commit records after it has done so in its term. That takes a scan.
const COMMITS_INTERVAL: Duration = Duration::from_secs(3);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The task that finishes transactions in the shards that this node leads.
pub struct Resolver {
    router: Arc<Router>,
    replication: Arc<Replication>,
    completion: Completion,
    /// The term and the time of each shard's last scan for commit records.
    scanned: BTreeMap<u32, (u64, Instant)>,
    /// The shards whose gauges are above 0.
    reported: BTreeSet<u32>,
    /// The transactions that are being finished, each with its shard here. A shard that does not
    /// answer thus holds up no others.
    running: BTreeMap<tokio::task::Id, (u32, u64)>,
    tasks: JoinSet<()>,
}

impl Resolver {
    /// Creates the task. It does nothing until it is started.
    pub fn new(router: &Arc<Router>, replication: &Arc<Replication>) -> Self {
        // An alert needs this metric before there has been a lock. The catalog never has one.
        metrics::gauge!("cirrus_oldest_lock_seconds", "shard" => cirrus_proto::CATALOG_SHARD.to_string()).set(0);
        Resolver {
            router: router.clone(),
            replication: replication.clone(),
            completion: Completion::new(router),
            scanned: BTreeMap::new(),
            reported: BTreeSet::new(),
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    fn spawn(
        &mut self,
        shard: &Shard,
        transaction_id: u64,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let key = (shard.id(), transaction_id);
        if !self.running.values().any(|running| *running == key) {
            self.running.insert(self.tasks.spawn(work).id(), key);
        }
    }

    fn publish(&mut self, shard_id: u32, locks: usize, oldest_lock_ms: u64) {
        if self.reported.remove(&shard_id) || locks > 0 {
            self.reported.extend((locks > 0).then_some(shard_id));
            let label = [("shard", shard_id.to_string())];
            metrics::gauge!("cirrus_locks", &label).set(locks as f64);
            metrics::gauge!("cirrus_oldest_lock_seconds", &label)
                .set(oldest_lock_ms as f64 / 1000.0);
            if let Some(shard) = self.replication.shard(shard_id) {
                shard
                    .contention_meter()
                    .note_locks(locks as u64, oldest_lock_ms);
            }
        }
    }

    fn slots_of(&self, shard: &Shard) -> Result<Option<SlotRange>, Failure> {
        Ok(shard
            .own_slots()?
            .map(|own| own.range())
            .or(self.router.shard_map()?.slots_of(shard.id())))
    }

    async fn check(&mut self, shard: &Arc<Shard>) -> Result<(), Failure> {
        let head = match shard.head_in_memory() {
            Some(head) => head,
            None => read(shard, |shard| ShardHead::load(&shard.view())).await?,
        };
        match head.lock_buckets {
            0 => self.publish(shard.id(), 0, 0),
            _ => self.check_locks(shard).await?,
        }
        if head.commit_records > 0 {
            self.check_commits(shard).await
        } else {
            Ok(())
        }
    }

    async fn check_locks(&mut self, shard: &Shard) -> Result<(), Failure> {
        let locks = shard.locks(None).await?;
        let now_ms = shard.clock().now().now_ms;
        let mut transactions = BTreeMap::new();
        for lock in &locks {
            let (_, age_ms) = transactions
                .entry(lock.transaction_id)
                .or_insert((lock.home_slot, 0));
            *age_ms = now_ms.saturating_sub(lock.locked_at_ms).max(*age_ms);
        }
        self.publish(
            shard.id(),
            transactions.len(),
            transactions
                .values()
                .map(|(_, age_ms)| *age_ms)
                .max()
                .unwrap_or(0),
        );
        let receipt = LockReceipt {
            slots: self.slots_of(shard)?,
            buckets: u64::MAX,
            ..LockReceipt::default()
        };
        for (transaction_id, (home_slot, _)) in transactions
            .into_iter()
            .filter(|(_, (_, age_ms))| *age_ms >= OVERDUE_MS)
        {
            let completion = self.completion.clone();
            let decision = Decision::Unknown;
            let mut unfinished = Unfinished {
                transaction_id,
                home_slot,
                receipts: vec![receipt],
                decision,
                clock_ms: 0,
            };
            self.spawn(shard, transaction_id, async move {
                if completion
                    .try_release(&mut unfinished, Instant::now() + RESOLVE_TIMEOUT)
                    .await
                {
                    metrics::counter!("cirrus_transactions_resolved_total").increment(1);
                }
            });
        }
        Ok(())
    }

    async fn check_commits(&mut self, shard: &Arc<Shard>) -> Result<(), Failure> {
        let term = shard.term();
        let now_ms = shard.clock().now().now_ms;
        let last = self
            .scanned
            .get(&shard.id())
            .filter(|(scanned_in, _)| *scanned_in == term)
            .map(|(_, at)| *at);
        if last.is_some_and(|at| at.elapsed() < COMMITS_INTERVAL) {
            return Ok(());
        }
        let mut commits = read(shard, |shard| commits::all(&shard.view())).await?;
        self.scanned.insert(shard.id(), (term, Instant::now()));
        // A new leader has no coordinator for any of them.
        commits.retain(|commit| last.is_none() || commit.committed_at_ms + OVERDUE_MS <= now_ms);
        let own = shard.own_slots()?.map_or(SlotRange::ALL, |own| own.range());
        for commit in commits {
            let StoredCommit {
                transaction_id,
                home_slot,
                committed_at_ms: clock_ms,
                ..
            } = commit;
            let completion = self.completion.clone();
            let home = shard.clone();
            let receipts = commit.receipts.clone();
            let decision = Decision::Committed(Box::new(commit));
            let unfinished = Unfinished {
                transaction_id,
                home_slot,
                receipts,
                decision,
                clock_ms,
            };
            self.spawn(shard, transaction_id, async move {
                match (own.first..=own.last).contains(&home_slot) {
                    true => completion.finish(&home, &unfinished).await,
                    // This is a copy that a split has made.
                    false => completion.forget(&home, transaction_id, clock_ms).await,
                }
            });
        }
        Ok(())
    }
}

async fn read<T: Send + 'static>(
    shard: &Arc<Shard>,
    read: fn(&Shard) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let shard = shard.clone();
    threads::spawn_blocking(move || read(&shard))
        .await
        .map_err(Failure::internal)?
}

impl Task for Resolver {
    const NAME: &str = "the check for unfinished transactions";
    const CADENCE: Cadence = Cadence::every_ms(500);

    async fn run(&mut self) -> Result<Next, Failure> {
        while let Some(ended) = self.tasks.try_join_next_with_id() {
            let failed = |error: tokio::task::JoinError| {
                tracing::error!(%error, "finishing a transaction failed");
                error.id()
            };
            self.running
                .remove(&ended.map_or_else(failed, |(id, ())| id));
        }
        let mut shards = self.replication.shards();
        shards.retain(|_, shard| shard.leads());
        self.scanned
            .retain(|shard_id, _| shards.contains_key(shard_id));
        for shard_id in self
            .reported
            .clone()
            .into_iter()
            .filter(|shard_id| !shards.contains_key(shard_id))
        {
            self.publish(shard_id, 0, 0);
        }
        for (shard_id, shard) in shards {
            if let Err(failure) = self.check(&shard).await {
                log_failure(shard_id, Self::NAME, &failure);
            }
        }
        Ok(Next::Period)
    }
}
