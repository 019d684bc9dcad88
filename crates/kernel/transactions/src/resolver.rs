//! Finds the locks and commit records that no coordinator seems to care about, and finishes their
//! transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::ShardHead;
use cirrus_kv::transactions::commits;
use cirrus_platform::tasks::{Cadence, Next, Task, log_failure};
use cirrus_proto::internal::v1::{LockReceipt, StoredCommit, StoredLock};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::Shard;
use cirrus_routing::RequestPath;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::completion::{ALL_BUCKETS, Completion, Decision, Unfinished, Urgency};

/// A lock or a commit record that is younger is left to its coordinator.
const OVERDUE_MS: u64 = 1000;
/// How often a leader looks for commit records after it has done so in its term. That takes a scan.
const COMMITS_INTERVAL: Duration = Duration::from_secs(3);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// When a shard was scanned for commit records.
struct Scan {
    term: u64,
    at: Instant,
}

/// A transaction, together with the shard in which its lock or its commit record was found.
#[derive(PartialEq, Eq)]
struct Job {
    shard_id: u32,
    transaction_id: u64,
}

/// A transaction that holds locks in a shard.
struct Holder {
    home_slot: u32,
    /// The age of the oldest of them.
    age_ms: u64,
}

/// The task that finishes transactions in the shards that this node leads.
pub struct Resolver {
    path: RequestPath,
    completion: Completion,
    /// Each shard's last scan for commit records.
    scanned: BTreeMap<u32, Scan>,
    /// The shards whose gauges are above 0.
    reported: BTreeSet<u32>,
    /// The transactions that are being finished, each with its shard here. A shard that does not
    /// answer thus holds up no others.
    running: BTreeMap<tokio::task::Id, Job>,
    tasks: JoinSet<()>,
}

impl Resolver {
    /// Creates the task. It does nothing until it is started.
    pub fn new(path: &RequestPath) -> Self {
        // An alert needs this metric before there has been a lock. The catalog never has one.
        let catalog = CATALOG_SHARD.to_string();
        metrics::gauge!("cirrus_oldest_lock_seconds", "shard" => catalog).set(0);

        Resolver {
            path: path.clone(),
            completion: Completion::new(&path.router),
            scanned: BTreeMap::new(),
            reported: BTreeSet::new(),
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Starts to finish a transaction, unless that is under way for this shard already.
    fn spawn(
        &mut self,
        shard: &Shard,
        transaction_id: u64,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let job = Job {
            shard_id: shard.id(),
            transaction_id,
        };
        if self.running.values().any(|running| *running == job) {
            return;
        }

        let task = self.tasks.spawn(work);
        self.running.insert(task.id(), job);
    }

    fn collect_ended_tasks(&mut self) {
        while let Some(ended) = self.tasks.try_join_next_with_id() {
            let task_id = match ended {
                Ok((task_id, ())) => task_id,
                Err(error) => {
                    tracing::error!(
                        %error,
                        "finishing a transaction panicked; this is a bug in Cirrus, please report \
                         it"
                    );
                    error.id()
                }
            };
            self.running.remove(&task_id);
        }
    }

    /// Sets the gauges of a shard's locks: how many transactions hold some, and the age of the
    /// oldest. A shard without locks is only published once, to reset its gauges.
    fn publish(&mut self, shard_id: u32, holders: usize, oldest_lock_ms: u64) {
        if holders > 0 {
            self.reported.insert(shard_id);
        } else if self.reported.contains(&shard_id) {
            self.reported.remove(&shard_id);
        } else {
            return;
        }

        let label = [("shard", shard_id.to_string())];
        let oldest_lock_seconds = oldest_lock_ms as f64 / 1000.0;
        metrics::gauge!("cirrus_locks", &label).set(holders as f64);
        metrics::gauge!("cirrus_oldest_lock_seconds", &label).set(oldest_lock_seconds);
        if let Some(shard) = self.path.replication.shard(shard_id) {
            shard
                .contention_meter()
                .note_locks(holders as u64, oldest_lock_ms);
        }
    }

    /// Resets the gauges of a shard's locks, unless they are 0 already.
    fn publish_no_locks(&mut self, shard_id: u32) {
        self.publish(shard_id, 0, 0);
    }

    /// Returns a shard's slots. A shard only stores its own slots once it has been split. Until
    /// then, they are taken from the shard map.
    fn slots_of(&self, shard: &Shard) -> Result<Option<SlotRange>, Failure> {
        let own_slots = shard.own_slots()?.map(|own| own.range());
        let slots_in_map = self.path.router.shard_map()?.slots_of(shard.id());
        Ok(own_slots.or(slots_in_map))
    }

    /// Looks for overdue locks and commit records in a shard, if its head says that it has any.
    async fn check(&mut self, shard: &Arc<Shard>) -> Result<(), Failure> {
        let head = match shard.head_in_memory() {
            Some(head) => head,
            None => shard.read_state(ShardHead::load).await?,
        };

        if head.lock_buckets == 0 {
            self.publish_no_locks(shard.id());
        } else {
            self.check_locks(shard).await?;
        }
        if head.commit_records > 0 {
            self.check_commits(shard).await?;
        }
        Ok(())
    }

    /// Publishes the gauges of a shard's locks, and starts to release those that are overdue.
    async fn check_locks(&mut self, shard: &Shard) -> Result<(), Failure> {
        let locks = shard.locks(None).await?;
        let holders = holders_of(&locks, shard.clock().now().now_ms);

        let oldest_lock_ms = holders.values().map(|holder| holder.age_ms).max();
        self.publish(shard.id(), holders.len(), oldest_lock_ms.unwrap_or(0));

        let receipt = LockReceipt {
            slots: self.slots_of(shard)?,
            buckets: ALL_BUCKETS,
            ..LockReceipt::default()
        };
        for (transaction_id, holder) in holders {
            if holder.age_ms < OVERDUE_MS {
                continue;
            }

            // However old a lock is, its transaction may have committed. Only its home can tell.
            let unfinished = Unfinished {
                transaction_id,
                home_slot: holder.home_slot,
                receipts: vec![receipt],
                decision: Decision::Unknown,
                clock_ms: 0,
            };
            self.spawn_unlock(shard, unfinished);
        }
        Ok(())
    }

    /// Starts one attempt to release a transaction's locks. If it fails, a later round finds them
    /// again.
    fn spawn_unlock(&mut self, shard: &Shard, mut unfinished: Unfinished) {
        let completion = self.completion.clone();
        self.spawn(shard, unfinished.transaction_id, async move {
            let deadline = Instant::now() + RESOLVE_TIMEOUT;
            let is_unlocked = completion
                .try_unlock(&mut unfinished, Urgency::Awaited, deadline)
                .await;
            if is_unlocked {
                metrics::counter!("cirrus_transactions_resolved_total").increment(1);
            }
        });
    }

    /// Starts to finish the transactions with overdue commit records in a shard, unless this node
    /// has scanned it recently in the same term.
    async fn check_commits(&mut self, shard: &Arc<Shard>) -> Result<(), Failure> {
        let term = shard.term();
        let now_ms = shard.clock().now().now_ms;
        let scan_in_term = self
            .scanned
            .get(&shard.id())
            .filter(|scan| scan.term == term);
        if scan_in_term.is_some_and(|scan| scan.at.elapsed() < COMMITS_INTERVAL) {
            return Ok(());
        }
        let is_new_leader = scan_in_term.is_none();

        let mut commits = shard.read_state(commits::all).await?;
        let scan = Scan {
            term,
            at: Instant::now(),
        };
        self.scanned.insert(shard.id(), scan);

        // Recent records are left to their coordinators. The first scan in a term takes all
        // records, since a new leader runs no coordinators for those of earlier terms.
        if !is_new_leader {
            commits.retain(|commit| commit.committed_at_ms + OVERDUE_MS <= now_ms);
        }

        let own_slots = shard.own_slots()?.map_or(SlotRange::ALL, |own| own.range());
        for commit in commits {
            if (own_slots.first..=own_slots.last).contains(&commit.home_slot) {
                self.spawn_finish(shard, commit);
            } else {
                // A split has made this copy. The home slot's shard finishes the transaction.
                self.spawn_forget(shard, commit);
            }
        }
        Ok(())
    }

    /// Starts to release a committed transaction's locks in all shards, and to delete its record.
    fn spawn_finish(&mut self, shard: &Arc<Shard>, commit: StoredCommit) {
        let completion = self.completion.clone();
        let home = shard.clone();
        let unfinished = Unfinished {
            transaction_id: commit.transaction_id,
            home_slot: commit.home_slot,
            receipts: commit.receipts.clone(),
            clock_ms: commit.committed_at_ms,
            decision: Decision::Committed(Box::new(commit)),
        };
        self.spawn(shard, unfinished.transaction_id, async move {
            completion.finish(&home, unfinished).await;
        });
    }

    /// Starts to delete a commit record, without releasing any locks.
    fn spawn_forget(&mut self, shard: &Arc<Shard>, commit: StoredCommit) {
        let completion = self.completion.clone();
        let owner = shard.clone();
        let transaction_id = commit.transaction_id;
        let clock_ms = commit.committed_at_ms;
        self.spawn(shard, transaction_id, async move {
            completion.forget(&owner, transaction_id, clock_ms).await;
        });
    }
}

/// Returns the transactions that hold these locks, by id.
fn holders_of(locks: &[StoredLock], now_ms: u64) -> BTreeMap<u64, Holder> {
    let mut holders = BTreeMap::new();
    for lock in locks {
        let holder = holders.entry(lock.transaction_id).or_insert(Holder {
            home_slot: lock.home_slot,
            age_ms: 0,
        });
        let age_ms = now_ms.saturating_sub(lock.locked_at_ms);
        holder.age_ms = holder.age_ms.max(age_ms);
    }
    holders
}

impl Task for Resolver {
    const NAME: &str = "the check for unfinished transactions";
    const CADENCE: Cadence = Cadence::every_ms(500);

    async fn run(&mut self) -> Result<Next, Failure> {
        self.collect_ended_tasks();

        let shards = self.path.replication.led_shards();

        // The locks of a shard that this node no longer leads are for its new leader to report.
        self.scanned
            .retain(|shard_id, _| shards.contains_key(shard_id));
        for shard_id in self.reported.clone() {
            if !shards.contains_key(&shard_id) {
                self.publish_no_locks(shard_id);
            }
        }

        for (shard_id, shard) in shards {
            if let Err(failure) = self.check(&shard).await {
                log_failure(shard_id, Self::NAME, &failure);
            }
        }
        Ok(Next::Period)
    }
}
