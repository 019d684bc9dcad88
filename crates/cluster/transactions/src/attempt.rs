//! One attempt at a transaction: rounds of locks and runs, until a run misses nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::transactions::{Contested, RemoteData, Replay};
use cirrus_kv::{Cost, Space, describe};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Lock, LockReceipt, Locked, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{CommandResult, Handover, OpenTransaction, RunOutcome, Shard};
use cirrus_routing::{Router, unexpected};
use futures::future::join_all;
use tokio::time::Instant;

use crate::completion::{Decision, Unfinished, send};
use crate::progress::{Progress, call_of};

/// The discarded runs of a call may together take this many times its limit on processor time,
/// since others wait for its locks meanwhile.
const CPU_LIMITS_MAX: u64 = 20;
/// A command may need a few records of other shards to note that its procedure has failed.
const RUNS_AFTER_REFUSAL: usize = 10;
/// A transaction that has waited this long for one round gives up its locks, so that a failed shard
/// does not keep other shards' users locked.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// The size at which the answers of one round are cut short, in bytes. Each shard gets its part of
/// it, but at least the minimum.
const ROUND_READ_BYTES: usize = 8 << 20;
const SHARD_READ_BYTES_MIN: usize = 64 << 10;

/// How an attempt has ended.
pub(crate) enum Ending {
    Answered(Box<CommandResult>),
    /// It has lost against another transaction. If that was in another shard, the next attempt
    /// first waits for this lock there.
    Conflict(Option<Box<(u32, Lock)>>),
    /// A shard has not answered.
    Unavailable(Failure),
}

pub(crate) struct Attempt<'a> {
    router: &'a Router,
    home: &'a Shard,
    handover: &'a Handover,
    limits: Limits,
    contested: &'a Contested,
    transaction: OpenTransaction,
    remote: Arc<RemoteData>,
    shards: BTreeSet<u32>,
    /// Where the transaction may have locks.
    receipts: Vec<LockReceipt>,
    decision: Decision,
}

impl<'a> Attempt<'a> {
    pub(crate) fn open(
        router: &'a Router,
        home: &'a Shard,
        handover: &'a Handover,
        contested: &'a Contested,
        limits: Limits,
    ) -> Result<Self, Failure> {
        Ok(Attempt {
            router,
            home,
            handover,
            limits,
            contested,
            transaction: OpenTransaction::new(home, rand::random::<u64>().max(1))?,
            remote: Arc::new(RemoteData::new(Replay {
                seed: rand::random(),
                now_ms: None,
            })),
            shards: [home.id()].into(),
            receipts: Vec::new(),
            decision: Decision::Aborted,
        })
    }

    /// Begins with these locks, by shard.
    pub(crate) async fn run(
        &mut self,
        mut locks: BTreeMap<u32, Lock>,
        progress: &mut Progress,
    ) -> Ending {
        let mut cpu = Duration::ZERO;
        let mut refused_at = None;
        for number in 1.. {
            if let Err(ending) = self.check_runs(number, cpu) {
                return ending;
            }
            if self.remote.refusal.is_some()
                && number > *refused_at.get_or_insert(number) + RUNS_AFTER_REFUSAL
            {
                break;
            }
            if let Err(ending) = self.lock(locks, progress).await {
                return ending;
            }
            let needs = match self
                .transaction
                .run(
                    self.home,
                    self.handover,
                    self.remote.clone(),
                    self.round_deadline(),
                )
                .await
            {
                RunOutcome::Incomplete(needs) => needs,
                RunOutcome::Conflict => return Ending::Conflict(None),
                RunOutcome::Closed => {
                    let text =
                        "the home shard has lost its leader, or a locked user is being erased";
                    return Ending::Unavailable(Failure::new(Reason::NotReady, text));
                }
                RunOutcome::Ended(result, commit) => {
                    self.decision = match (&*result, commit) {
                        (Ok(_), Some(commit)) => Decision::Committed(commit),
                        (Err(_), Some(_))
                        | (
                            Err(Failure {
                                reason: Reason::OutcomeUnknown,
                                ..
                            }),
                            None,
                        ) => Decision::Unknown,
                        (_, None) => Decision::Aborted,
                    };
                    return Ending::Answered(result);
                }
            };
            cpu += needs.cpu;
            progress.step("run", || {
                format!("run {number} with locks is discarded, since it needs more")
            });
            if !self.receipts.is_empty() {
                Arc::make_mut(&mut self.remote)
                    .replay
                    .now_ms
                    .get_or_insert(needs.now_ms);
            }
            locks = match self.router.shard_map() {
                Ok(map) => needs.by_shard(&map),
                Err(failure) => return Ending::Unavailable(failure),
            };
        }
        Ending::Answered(Box::new(Err(Failure::internal(
            "the command still needs other shards, although its procedure no longer runs",
        ))))
    }

    /// Checks whether the run with this number may begin, after the earlier ones have taken this
    /// much processor time.
    fn check_runs(&mut self, number: usize, cpu: Duration) -> Result<(), Ending> {
        const ADVICE: &str = "a loop needs fewer if it reads all keys before it uses a value";
        let limit = self.limits.transaction_runs;
        if number > limit {
            let text = format!(
                "the request still found new keys in other shards after the limit of {limit} runs \
                 ({ADVICE})"
            );
            return self.refuse(text, "limits.transaction_runs", number, limit);
        }
        let actual = cpu.as_millis() as usize;
        let limit = self.limits.call_cpu_ms.saturating_mul(CPU_LIMITS_MAX) as usize;
        if actual > limit && describe(self.handover.command()).properties().cost != Cost::Sql {
            let text = format!(
                "{} runs took {actual} ms and still found new keys in other shards, above the \
                 limit of {limit} ms ({ADVICE})",
                number - 1
            );
            return self.refuse(text, "limits.call_cpu_ms", actual, limit);
        }
        Ok(())
    }

    /// Ends a client's request that has exceeded a limit. The cluster's own commands, such as a
    /// schedule's, would only be sent again. They go on instead, and their procedure fails. So does
    /// a call that wants its trace even if it fails.
    fn refuse(
        &mut self,
        text: String,
        field: &str,
        actual: usize,
        limit: usize,
    ) -> Result<(), Ending> {
        let failure = Failure::new(
            Reason::TransactionTooLarge,
            format!("{text}; nothing was changed"),
        );
        let failure = failure
            .with("field", field)
            .with("actual", actual)
            .with("limit", limit);
        let command = self.handover.command();
        if command.caller.is_some()
            && !call_of(command).is_some_and(|call| call.failure_in_response || call.dry_run)
        {
            return Err(Ending::Answered(Box::new(Err(failure))));
        }
        Arc::make_mut(&mut self.remote)
            .refusal
            .get_or_insert(failure);
        Ok(())
    }

    /// Ends the attempt, so that it cannot commit any more.
    pub(crate) fn close(self) -> Unfinished {
        Unfinished {
            transaction_id: self.transaction.id(),
            home_slot: self.handover.home_slot,
            receipts: self.receipts,
            decision: self.decision,
            clock_ms: self.home.clock().now().now_ms,
        }
    }

    fn round_deadline(&self) -> Instant {
        self.handover.deadline().min(Instant::now() + ROUND_TIMEOUT)
    }

    /// Sends one round of Locks, and waits for all their answers, so that none arrives after its
    /// Release.
    async fn lock(
        &mut self,
        mut locks: BTreeMap<u32, Lock>,
        progress: &mut Progress,
    ) -> Result<(), Ending> {
        if locks.is_empty() {
            return Ok(());
        }
        self.shards.extend(locks.keys());
        let actual = self.shards.len();
        let limit = self.limits.transaction_shards;
        if actual > limit && self.remote.refusal.is_none() {
            let text = format!("the request needs {actual} shards, above the limit of {limit}");
            return self.refuse(text, "limits.transaction_shards", actual, limit);
        }
        let shared = Lock {
            transaction_id: self.transaction.id(),
            age: Some(self.handover.age()),
            home_slot: self.handover.home_slot,
            may_wait: self.receipts.is_empty() && locks.len() == 1,
            needs_space: describe(self.handover.command()).properties().space == Space::Needed,
            read_bytes_max: (ROUND_READ_BYTES / locks.len()).max(SHARD_READ_BYTES_MIN) as u64,
            ..Lock::default()
        };
        for lock in locks.values_mut() {
            let Lock {
                slots,
                users,
                ranges,
                reads,
                ..
            } = std::mem::take(lock);
            *lock = Lock {
                slots,
                users,
                ranges,
                reads,
                ..shared.clone()
            };
            self.contested.add_to(lock);
        }
        let deadline = self.round_deadline();
        let answers = join_all(
            locks
                .iter()
                .map(|(shard_id, lock)| self.send(*shard_id, lock, deadline)),
        )
        .await;
        progress.step("lock", || describe_round(&locks));
        let mut contested = None;
        let mut failed = None::<Failure>;
        for ((shard_id, lock), answer) in locks.into_iter().zip(answers) {
            match answer {
                Ok(locked) if locked.conflicts => contested = Some(Box::new((shard_id, lock))),
                Ok(locked) => {
                    self.home.clock().catch_up(locked.clock_ms);
                    self.receipts.extend(locked.receipt);
                    Arc::make_mut(&mut self.remote).add(lock.users, locked);
                }
                // The next run misses the same data again, and the shard map has the split by then.
                Err(failure) if self.router.learn_split(&failure) => {}
                Err(failure) => {
                    if failure.reason == Reason::OutcomeUnknown {
                        self.receipts.push(LockReceipt {
                            slots: lock.slots,
                            buckets: u64::MAX,
                            ..LockReceipt::default()
                        });
                    }
                    failed = Some(
                        failed
                            .filter(|first| !is_temporary(first))
                            .unwrap_or(failure),
                    );
                }
            }
        }
        let actual = self.remote.bytes();
        let limit = self.limits.transaction_read_bytes;
        match failed {
            Some(failure) if is_temporary(&failure) => Err(Ending::Unavailable(failure)),
            Some(failure) => Err(Ending::Answered(Box::new(Err(failure)))),
            None if contested.is_some() => Err(Ending::Conflict(contested)),
            None if actual > limit => {
                let text = format!(
                    "the request reads {actual} bytes from other shards, above the limit of \
                     {limit}"
                );
                self.refuse(text, "limits.transaction_read_bytes", actual, limit)
            }
            None => Ok(()),
        }
    }

    async fn send(&self, shard_id: u32, lock: &Lock, deadline: Instant) -> Result<Locked, Failure> {
        match send(self.router, shard_id, Kind::Lock(lock.clone()), deadline).await? {
            reply::Kind::Locked(locked) => Ok(locked),
            other => Err(unexpected(other)),
        }
    }
}

/// Whether another shard's failure may soon pass by itself. Otherwise the client should know of it.
fn is_temporary(failure: &Failure) -> bool {
    use Reason::{DeadlineExceeded, NoLeader, NotLeader, NotReady, OutcomeUnknown, ShuttingDown};
    matches!(
        failure.reason,
        NoLeader | NotLeader | NotReady | ShuttingDown | OutcomeUnknown | DeadlineExceeded
    )
}

fn describe_round(locks: &BTreeMap<u32, Lock>) -> String {
    let parts = locks.iter().map(
        |(
            shard_id,
            Lock {
                users,
                ranges,
                reads,
                ..
            },
        )| {
            format!(
                "shard {shard_id} (users: {}, ranges: {}, reads: {})",
                users.len(),
                ranges.len(),
                reads.len()
            )
        },
    );
    parts.collect::<Vec<_>>().join(", ")
}
