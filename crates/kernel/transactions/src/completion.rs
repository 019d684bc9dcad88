//! Brings a transaction's decision to the shards that it has locked. Every step may be repeated, by
//! any node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::transactions::commits;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::tasks::log_failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, ForgetCommit, LockReceipt, Resolution, Resolve, StoredCommit, Unlock, Unlocked, reply,
};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, ShardMap};
use cirrus_replication::Shard;
use cirrus_routing::{MAY_FORWARD, Router};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::spans;

/// A command is sent again after this time, since its connection may have been lost in silence.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100)).without_margin();
/// After this time, the rest is left to the [`Resolver`](crate::Resolver)s, so that a failed shard
/// does not pile up tasks here.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// Nobody waits for the deletion of commit records. So a shard's are gathered for this long, and
/// share a command.
const FORGET_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of commit records that one command deletes.
const FORGOTTEN_MAX: usize = 512;
/// Makes an Unlock look everywhere, for a lock whose buckets are not known.
pub(crate) const ALL_BUCKETS: u64 = u64::MAX;

/// How a transaction has ended.
#[derive(Clone)]
pub(crate) enum Decision {
    Committed(Box<StoredCommit>),
    /// It has written nothing to other shards, and never will.
    Aborted,
    /// Only its home shard's log can tell.
    Unknown,
}

/// A transaction that may still hold locks.
#[derive(Clone)]
pub(crate) struct Unfinished {
    pub(crate) transaction_id: u64,
    pub(crate) home_slot: u32,
    /// The locks to release.
    pub(crate) receipts: Vec<LockReceipt>,
    pub(crate) decision: Decision,
    /// The latest time at which one of its steps has happened, in Unix milliseconds.
    pub(crate) clock_ms: u64,
}

/// Whether the sender of an Unlock needs its answer soon.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    Awaited,
    /// The Unlock may wait for its shard's next log entry, as long as nobody needs the lock.
    Background,
}

/// Where a transaction may have locks in one shard.
struct ShardLocks {
    /// All of the shard's slots.
    slots: SlotRange,
    buckets: u64,
}

impl Unfinished {
    /// Returns the shards that have the slots of its receipts now. Both halves of a shard that was
    /// split have its locks.
    fn locks_by_shard(&self, map: &ShardMap) -> BTreeMap<u32, ShardLocks> {
        let mut shards = BTreeMap::new();
        for receipt in &self.receipts {
            let locked_slots = receipt.slots.unwrap_or(SlotRange::ALL);
            let mut slot = locked_slots.first;
            while slot <= locked_slots.last {
                let (shard_id, slots) = map.find(slot);
                let locks = shards
                    .entry(shard_id)
                    .or_insert(ShardLocks { slots, buckets: 0 });
                locks.buckets |= receipt.buckets;

                // `find` takes a slot beyond the last one for the last one, so `max` ensures that
                // the loop advances.
                slot = slots.last.max(slot) + 1;
            }
        }
        shards
    }

    /// Returns the Unlock for the shard with these slots.
    fn unlock_for(&self, slots: SlotRange, urgency: Urgency) -> Unlock {
        let mut unlock = match &self.decision {
            Decision::Committed(commit) => commits::unlock_of(commit, slots),
            Decision::Aborted | Decision::Unknown => Unlock {
                transaction_id: self.transaction_id,
                slots: Some(slots),
                clock_ms: self.clock_ms,
                ..Unlock::default()
            },
        };
        for receipt in &self.receipts {
            unlock.buckets |= receipt.buckets;
        }
        unlock.may_ride = urgency == Urgency::Background;
        unlock
    }

    /// Notes a shard's answer to its Unlock. Unless that has succeeded, the shard gets a receipt
    /// again, for the next try.
    fn note_answer(
        &mut self,
        shard_id: u32,
        locks: ShardLocks,
        answer: Result<Option<reply::Kind>, Failure>,
    ) {
        let failure = match answer.and_then(Unlocked::try_from) {
            Ok(unlocked) => {
                self.clock_ms = self.clock_ms.max(unlocked.clock_ms);
                return;
            }
            Err(failure) => failure,
        };

        log_failure(shard_id, "releasing a lock", &failure);
        self.receipts.push(LockReceipt {
            slots: Some(locks.slots),
            buckets: locks.buckets,
            ..LockReceipt::default()
        });
    }
}

/// Sends the commands that finish transactions.
#[derive(Clone)]
pub(crate) struct Completion {
    router: Arc<Router>,
    /// The transactions whose commit records are about to be deleted, by shard. Whoever adds a
    /// shard's first one deletes them all.
    unlocked: Arc<Mutex<BTreeMap<u32, Vec<u64>>>>,
}

impl Completion {
    pub(crate) fn new(router: &Arc<Router>) -> Self {
        Completion {
            router: router.clone(),
            unlocked: Arc::default(),
        }
    }

    /// On the home shard's leader: releases all of a transaction's locks, and then deletes its
    /// commit record.
    pub(crate) async fn finish(&self, home: &Shard, mut unfinished: Unfinished) {
        let mut retries = RETRY.start_for(FINISH_TIMEOUT);
        loop {
            let deadline = Instant::now() + COMMAND_TIMEOUT;
            let is_unlocked = self
                .try_unlock(&mut unfinished, Urgency::Background, deadline)
                .await;
            if is_unlocked {
                break;
            }
            if !retries.can_retry() {
                return;
            }
            retries.pause().await;
        }

        if matches!(unfinished.decision, Decision::Committed(_)) {
            self.forget(home, unfinished.transaction_id, unfinished.clock_ms)
                .await;
        }
    }

    /// Has a commit record deleted soon, at a later time than `clock_ms`. If that fails, the record
    /// is found again later.
    pub(crate) async fn forget(&self, home: &Shard, transaction_id: u64, clock_ms: u64) {
        home.clock().catch_up(clock_ms);
        let is_first = {
            let mut unlocked = self.unlocked.lock();
            let of_shard = unlocked.entry(home.id()).or_default();
            of_shard.push(transaction_id);
            of_shard.len() == 1
        };
        if !is_first {
            return;
        }

        tokio::time::sleep(FORGET_INTERVAL).await;
        let gathered = self.unlocked.lock().remove(&home.id()).unwrap_or_default();
        let deletions = gathered
            .chunks(FORGOTTEN_MAX)
            .map(|transaction_ids| delete_records(home, transaction_ids.to_vec()));
        join_all(deletions).await;
    }

    /// Finds out the decision if necessary, and sends each shard its Unlock once. Returns whether
    /// no lock is left.
    pub(crate) async fn try_unlock(
        &self,
        unfinished: &mut Unfinished,
        urgency: Urgency,
        deadline: Instant,
    ) -> bool {
        if unfinished.receipts.is_empty() {
            return true;
        }
        let Ok(map) = self.router.shard_map() else {
            return false;
        };

        if matches!(unfinished.decision, Decision::Unknown) {
            let (home_id, _) = map.find(unfinished.home_slot);
            if let Err(failure) = self.resolve(home_id, unfinished, deadline).await {
                log_failure(home_id, "asking how a transaction has ended", &failure);
            }
        }
        // A transaction that may have committed, or may still do so, keeps its locks.
        if matches!(unfinished.decision, Decision::Unknown) {
            return false;
        }

        let shards = unfinished.locks_by_shard(&map);
        let unlocks = shards.iter().map(|(shard_id, locks)| {
            let unlock = unfinished.unlock_for(locks.slots, urgency);
            send(&self.router, *shard_id, Kind::Unlock(unlock), deadline)
        });
        let answers = join_all(unlocks).await;

        unfinished.receipts.clear();
        for ((shard_id, locks), answer) in shards.into_iter().zip(answers) {
            unfinished.note_answer(shard_id, locks, answer);
        }
        unfinished.receipts.is_empty()
    }

    /// Asks the home shard how a transaction has ended, and notes the answer in `unfinished`.
    async fn resolve(
        &self,
        home_id: u32,
        unfinished: &mut Unfinished,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let question = Resolve {
            transaction_id: unfinished.transaction_id,
            home_slot: unfinished.home_slot,
        };
        let answer = send(&self.router, home_id, Kind::Resolve(question), deadline).await?;
        let resolution = Resolution::try_from(answer)?;

        unfinished.clock_ms = unfinished.clock_ms.max(resolution.clock_ms);
        unfinished.decision = match resolution.commit {
            Some(commit) => Decision::Committed(Box::new(commit)),
            None if resolution.is_open => Decision::Unknown,
            None => Decision::Aborted,
        };
        Ok(())
    }
}

async fn delete_records(home: &Shard, transaction_ids: Vec<u64>) {
    let command = Command::own(Kind::ForgetCommit(ForgetCommit { transaction_ids }));
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    if let Err(failure) = home.execute(command, deadline).await {
        log_failure(home.id(), "deleting commit records", &failure);
    }
}

/// Sends one of the cluster's own commands to a shard's leader, and returns the reply.
pub(crate) async fn send(
    router: &Router,
    shard_id: u32,
    kind: Kind,
    deadline: Instant,
) -> Result<Option<reply::Kind>, Failure> {
    let span = spans::command(shard_id, &kind);
    let routed = router
        .command(shard_id, Command::own(kind), deadline, MAY_FORWARD)
        .instrument(span)
        .await?;
    Ok(routed.value.reply.kind)
}
