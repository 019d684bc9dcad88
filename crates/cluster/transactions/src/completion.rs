//! Brings a transaction's decision to the shards that it has locked. Every step may be repeated, by
//! any node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::transactions::commits;
use cirrus_platform::tasks::log_failure;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, ForgetCommit, LockReceipt, Release, Resolve, StoredCommit, reply,
};
use cirrus_proto::v1::SlotRange;
use cirrus_replication::Shard;
use cirrus_routing::{Router, unexpected};
use futures::future::join_all;
use tokio::time::Instant;

/// A command is sent again after this time, since its connection may have been lost in silence.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// After this time, the rest is left to the [`Resolver`](crate::Resolver)s, so that a failed shard
/// does not pile up tasks here.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// Nobody waits for the deletion of commit records. So they are deleted together at the multiples
/// of this time, and share a log entry.
const FORGET_TICK_MS: u64 = 100;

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

impl Unfinished {
    fn release_for(&self, slots: SlotRange) -> Release {
        let buckets = self
            .receipts
            .iter()
            .fold(0, |buckets, receipt| buckets | receipt.buckets);
        match &self.decision {
            Decision::Committed(commit) => {
                let release = commits::release_of(commit, slots);
                Release {
                    buckets: release.buckets | buckets,
                    ..release
                }
            }
            Decision::Aborted | Decision::Unknown => {
                let transaction_id = self.transaction_id;
                let clock_ms = self.clock_ms;
                Release {
                    transaction_id,
                    slots: Some(slots),
                    buckets,
                    clock_ms,
                    ..Release::default()
                }
            }
        }
    }
}

#[derive(Clone)]
pub(crate) struct Completion {
    router: Arc<Router>,
}

impl Completion {
    pub(crate) fn new(router: &Arc<Router>) -> Self {
        Completion {
            router: router.clone(),
        }
    }

    /// On the home shard's leader: releases all of a transaction's locks, and then deletes its
    /// commit record.
    pub(crate) async fn finish(&self, home: &Shard, unfinished: &Unfinished) {
        let mut unfinished = unfinished.clone();
        let gives_up = Instant::now() + FINISH_TIMEOUT;
        while !self
            .try_release(&mut unfinished, Instant::now() + COMMAND_TIMEOUT)
            .await
        {
            if Instant::now() >= gives_up {
                return;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        if matches!(unfinished.decision, Decision::Committed(_)) {
            tokio::time::sleep(Duration::from_millis(
                FORGET_TICK_MS - home.clock().now().now_ms % FORGET_TICK_MS,
            ))
            .await;
            self.forget(home, unfinished.transaction_id, unfinished.clock_ms)
                .await;
        }
    }

    /// Deletes a commit record. If that fails, the record is found again later.
    pub(crate) async fn forget(&self, home: &Shard, transaction_id: u64, clock_ms: u64) {
        let command = Command::own(Kind::ForgetCommit(ForgetCommit {
            transaction_id,
            clock_ms,
        }));
        if let Err(failure) = home
            .execute(command, Instant::now() + COMMAND_TIMEOUT)
            .await
        {
            log_failure(home.id(), "deleting a commit record", &failure);
        }
    }

    /// Finds out the decision if necessary, and sends each shard its Release once. Returns whether
    /// no lock is left.
    pub(crate) async fn try_release(&self, unfinished: &mut Unfinished, deadline: Instant) -> bool {
        if unfinished.receipts.is_empty() {
            return true;
        }
        let Ok(map) = self.router.shard_map() else {
            return false;
        };
        if matches!(unfinished.decision, Decision::Unknown) {
            let home_id = map.find(unfinished.home_slot).0;
            if let Err(failure) = self.resolve(home_id, unfinished, deadline).await {
                log_failure(home_id, "asking how a transaction has ended", &failure);
            }
            if matches!(unfinished.decision, Decision::Unknown) {
                return false;
            }
        }
        // Both halves of a shard that was split have its locks.
        let mut shards = BTreeMap::new();
        for LockReceipt { slots, buckets, .. } in &unfinished.receipts {
            let SlotRange { mut first, last } = slots.unwrap_or(SlotRange::ALL);
            while first <= last {
                let (shard_id, slots) = map.find(first);
                shards.entry(shard_id).or_insert((slots, 0)).1 |= buckets;
                first = slots.last.max(first) + 1;
            }
        }
        let releases = shards.iter().map(|(shard_id, (slots, _))| {
            send(
                &self.router,
                *shard_id,
                Kind::Release(unfinished.release_for(*slots)),
                deadline,
            )
        });
        let answers = join_all(releases).await;
        unfinished.receipts.clear();
        for ((shard_id, (slots, buckets)), answer) in shards.into_iter().zip(answers) {
            match answer {
                Ok(reply::Kind::Released(released)) => {
                    unfinished.clock_ms = unfinished.clock_ms.max(released.clock_ms)
                }
                other => {
                    log_failure(
                        shard_id,
                        "releasing a lock",
                        &other.map_or_else(|failure| failure, unexpected),
                    );
                    unfinished.receipts.push(LockReceipt {
                        slots: Some(slots),
                        buckets,
                        ..LockReceipt::default()
                    });
                }
            }
        }
        unfinished.receipts.is_empty()
    }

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
        let resolution =
            match send(&self.router, home_id, Kind::Resolve(question), deadline).await? {
                reply::Kind::Resolution(resolution) => resolution,
                other => return Err(unexpected(other)),
            };
        unfinished.clock_ms = unfinished.clock_ms.max(resolution.clock_ms);
        unfinished.decision = match resolution.commit {
            Some(commit) => Decision::Committed(Box::new(commit)),
            None if resolution.is_open => Decision::Unknown,
            None => Decision::Aborted,
        };
        Ok(())
    }
}

/// Sends one of the cluster's own commands to a shard's leader, and returns the reply.
pub(crate) async fn send(
    router: &Router,
    shard_id: u32,
    kind: Kind,
    deadline: Instant,
) -> Result<reply::Kind, Failure> {
    let routed = router
        .command(shard_id, Command::own(kind), deadline, true)
        .await?;
    routed.value.reply.kind.ok_or_else(|| unexpected("nothing"))
}
