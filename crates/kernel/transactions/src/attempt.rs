//! One attempt at a transaction: rounds of locks and runs, until a run misses nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::transactions::{
    Contested, FOLLOWED_GAP_MAX_MS, Needs, RemoteData, Settling, answer_bytes_max, steps_of_round,
};
use cirrus_kv::{Cost, Space, describe};
use cirrus_proto::internal::v1::{Lock, LockReceipt, Locked, StoredCommit, Table};
use cirrus_proto::limits::Limits;
use cirrus_proto::settings::WAIT_FOR_CLOCKS;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_replication::{CommandResult, Handover, OpenTransaction, RunOutcome, Shard};
use cirrus_routing::RequestPath;
use futures::future::join_all;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::completion::{ALL_BUCKETS, Decision, Unfinished, send};
use crate::progress::{Progress, call_of};
use crate::spans;

/// The discarded runs of a call may together take this many times its limit on processor time,
/// since others wait for its locks meanwhile.
const CPU_LIMITS_MAX: u64 = 20;
/// A command may need a few records of other shards to note that its procedure has failed.
const RUNS_AFTER_REFUSAL: usize = 10;
/// A transaction that has waited this long for one shard, or for one run, gives up its locks, so
/// that a failed shard does not keep other shards' users locked.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// A request that is refused because of its shards' clocks should pause at least this long.
const CLOCK_PAUSE_MIN: Duration = Duration::from_millis(100);

/// How an attempt has ended.
pub(crate) enum Ending {
    Answered(Box<CommandResult>),
    /// It has lost against another transaction. If that was in another shard, the next attempt
    /// first waits for this lock there.
    Conflict(Option<Box<LostLock>>),
    /// The next attempt must share no locks.
    NeedsOwnLocks,
    /// A shard has not answered.
    Unavailable(Failure),
}

impl Ending {
    fn failed(failure: Failure) -> Ending {
        Ending::Answered(Box::new(Err(failure)))
    }
}

/// Whether a transaction may share its locks with others of its home shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    Allowed,
    Forbidden,
}

/// Whether a user's lock may be shared. Sharers do not learn how much the others have stored, which
/// a quota would need.
pub(crate) fn is_shareable(path: &RequestPath, user: &[u8]) -> bool {
    path.evaluators.rights().quota_bytes(user) == 0
}

/// A Lock that a shard has refused, since another transaction was in the way.
pub(crate) struct LostLock {
    pub(crate) shard_id: u32,
    pub(crate) lock: Lock,
}

/// Returns the failure for an exceeded limit on transactions. `field` is the limit's setting.
fn too_large(field: &str, actual: usize, limit: usize, problem: &str) -> Failure {
    let text = format!("{problem}; nothing was changed");
    Failure::new(Reason::TransactionTooLarge, text)
        .with("field", field)
        .with("actual", actual)
        .with("limit", limit)
}

/// A transaction from its opening until it commits or gives up. A step that ends it returns the
/// [`Ending`] as its error.
pub(crate) struct Attempt<'a> {
    path: &'a RequestPath,
    home: &'a Shard,
    handover: &'a Handover,
    limits: Limits,
    contested: &'a Contested,
    transaction: OpenTransaction,
    remote: Arc<RemoteData>,
    settling: Settling,
    sharing: Sharing,
    /// Where the transaction may have locks.
    receipts: Vec<LockReceipt>,
    decision: Decision,
}

impl<'a> Attempt<'a> {
    pub(crate) fn open(
        path: &'a RequestPath,
        home: &'a Shard,
        handover: &'a Handover,
        contested: &'a Contested,
        settling: Settling,
        sharing: Sharing,
    ) -> Result<Self, Failure> {
        let transaction_id = rand::random::<u64>().max(1);
        if let Some(activity) = &handover.activity {
            activity.check()?;
            activity.set_lock(transaction_id);
        }

        let transaction = OpenTransaction::new(home, transaction_id)?;
        let mut remote = RemoteData::new(transaction_id);
        remote.ignores_clock_gaps = path.cluster.layout().setting(&WAIT_FOR_CLOCKS) == 0;

        Ok(Attempt {
            path,
            home,
            handover,
            limits: path.cluster.limits(),
            contested,
            transaction,
            remote: Arc::new(remote),
            settling,
            sharing,
            receipts: Vec::new(),
            decision: Decision::Aborted,
        })
    }

    /// Takes locks and runs the command in turn, until the attempt ends. The first round takes
    /// `locks`, which are given by shard. Each later one locks what the run before it has missed.
    pub(crate) async fn run(
        &mut self,
        mut locks: BTreeMap<u32, Lock>,
        progress: &mut Progress,
    ) -> Ending {
        let mut discarded_cpu = Duration::ZERO;
        let mut first_refused_run = None;
        for run_number in 1.. {
            if let Err(ending) = self.check_runs(run_number, discarded_cpu) {
                return ending;
            }

            // After a limit is exceeded, a few more runs may note that the procedure has failed.
            if self.remote.refusal.is_some() {
                let first_refused = *first_refused_run.get_or_insert(run_number);
                if run_number > first_refused + RUNS_AFTER_REFUSAL {
                    break;
                }
            }

            if let Err(ending) = self.lock(locks, progress).await {
                return ending;
            }
            let mut needs = match self.run_once().await {
                Ok(needs) => needs,
                Err(ending) => return ending,
            };
            if let Some(gap) = needs.clock_gap {
                return Ending::failed(clocks_apart(gap));
            }

            discarded_cpu += needs.cpu;
            progress.step("run", || {
                format!("run {run_number} with locks is discarded, since it needs more")
            });
            self.settling.note_discarded_run(&mut needs);
            locks = match self.path.router.shard_map() {
                Ok(map) => needs.by_shard(&map),
                Err(failure) => return Ending::Unavailable(failure),
            };
        }

        Ending::failed(Failure::bug(
            "the command still needs other shards, although its procedure no longer runs",
        ))
    }

    /// Runs the command with the locks taken so far. `Ok` means that the run was incomplete, and
    /// says what else must be locked. Every other outcome ends the attempt, so even a commit is
    /// returned as `Err`.
    async fn run_once(&mut self) -> Result<Needs, Ending> {
        Arc::make_mut(&mut self.remote).fixed_time_ms = self.settling.fixed_time_ms();
        let remote = self.remote.clone();
        let deadline = self.round_deadline();
        let outcome = self
            .transaction
            .run(self.home, self.handover, remote, deadline)
            .instrument(spans::run(self.home.id()))
            .await;

        match outcome {
            RunOutcome::Incomplete(needs) => Ok(needs),
            RunOutcome::Conflict => Err(Ending::Conflict(None)),
            RunOutcome::NeedsOwnLocks => Err(Ending::NeedsOwnLocks),
            RunOutcome::Closed => {
                let text = "the transaction's shard has lost its leader, or a user in the \
                            transaction is being erased; retry shortly";
                Err(Ending::Unavailable(Failure::new(Reason::NotReady, text)))
            }
            RunOutcome::Ended(result, commit) => {
                self.decision = decision_after(&result, commit);
                Err(Ending::Answered(result))
            }
        }
    }

    /// Checks whether the run with this number may begin, after the earlier ones have taken this
    /// much processor time.
    fn check_runs(&mut self, number: usize, cpu: Duration) -> Result<(), Ending> {
        const ADVICE: &str = "to need fewer runs, read all keys before using any of their values";

        let runs_max = self.limits.transaction_runs;
        if number > runs_max {
            let problem = format!(
                "the procedure is rerun whenever it accesses new keys in other shards, and \
                 has reached the limit of {runs_max} runs ({ADVICE})"
            );
            let failure = too_large("limits.transaction_runs", number, runs_max, &problem);
            return self.refuse(failure);
        }

        let cpu_ms = cpu.as_millis() as usize;
        let cpu_max_ms = self.limits.call_cpu_ms.saturating_mul(CPU_LIMITS_MAX) as usize;
        if cpu_ms > cpu_max_ms && !self.is_sql() {
            let earlier_runs = number - 1;
            let problem = format!(
                "the procedure is rerun whenever it accesses new keys in other shards, and \
                 {earlier_runs} runs took {cpu_ms} ms, above the limit of {cpu_max_ms} ms \
                 ({ADVICE})"
            );
            let failure = too_large("limits.call_cpu_ms", cpu_ms, cpu_max_ms, &problem);
            return self.refuse(failure);
        }
        Ok(())
    }

    /// Whether the command is SQL, to which the limit on a call's processor time does not apply.
    fn is_sql(&self) -> bool {
        describe(self.handover.command()).properties().cost == Cost::Sql
    }

    fn check_read_bytes(&mut self) -> Result<(), Ending> {
        let actual = self.remote.bytes();
        let limit = self.limits.transaction_read_bytes;
        if actual <= limit {
            return Ok(());
        }

        let problem = format!(
            "the request reads {actual} bytes from other shards, above the limit of {limit}; \
             read less, or give the keys a common hash tag"
        );
        let failure = too_large("limits.transaction_read_bytes", actual, limit, &problem);
        self.refuse(failure)
    }

    /// Handles an exceeded limit. For a client's request, returns `Err`, which ends the attempt
    /// with the failure. For the cluster's own commands, such as a schedule's, that would only
    /// cause a retry. So this stores the failure and returns `Ok`, and the next run makes the
    /// procedure fail with it. A client's call is treated the same way, so that it still gets its
    /// trace, and is listed among the failed calls.
    fn refuse(&mut self, failure: Failure) -> Result<(), Ending> {
        let command = self.handover.command();
        let is_from_client = matches!(command.principal(), Principal::Client(_));
        if is_from_client && call_of(command).is_none() {
            return Err(Ending::failed(failure));
        }

        let remote = Arc::make_mut(&mut self.remote);
        remote.refusal.get_or_insert(failure);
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

    /// Sends one round of Locks, in the steps of [`steps_of_round`].
    async fn lock(
        &mut self,
        mut locks: BTreeMap<u32, Lock>,
        progress: &mut Progress,
    ) -> Result<(), Ending> {
        if locks.is_empty() {
            return Ok(());
        }

        self.fill_in(&mut locks);
        for step in steps_of_round(locks) {
            self.lock_at_once(step, progress).await?;
            // The next run only fails with the refusal, and needs no more data for that.
            if self.remote.refusal.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Sends Locks, and waits for all their answers, so that none arrives after its Unlock.
    async fn lock_at_once(
        &mut self,
        locks: BTreeMap<u32, Lock>,
        progress: &mut Progress,
    ) -> Result<(), Ending> {
        let deadline = self.round_deadline();
        let requests = locks
            .iter()
            .map(|(shard_id, lock)| self.send(*shard_id, lock, deadline));
        let answers = join_all(requests).await;
        progress.step("lock", || describe_round(&locks));

        self.accept_answers(locks, answers)?;
        self.check_read_bytes()
    }

    /// Completes the Locks of a round, which so far only say what they lock and read.
    fn fill_in(&self, locks: &mut BTreeMap<u32, Lock>) {
        // A transaction that holds nothing, and asks for nothing else, cannot be part of a
        // deadlock.
        let may_wait = self.receipts.is_empty() && locks.len() == 1;
        let needs_space = describe(self.handover.command()).properties().space == Space::Needed;
        let read_bytes_max = answer_bytes_max(locks.len());

        for (shard_id, lock) in locks {
            lock.transaction_id = self.transaction.id();
            lock.age = Some(self.handover.age());
            lock.home_slot = self.handover.home_slot;
            lock.may_wait = may_wait;
            lock.needs_space = needs_space;
            lock.has_fixed_time = self.settling.fixed_time_ms().is_some();
            lock.read_bytes_max = read_bytes_max;
            lock.may_share = self.may_share(*shard_id, lock);
            self.contested.add_to(lock);
        }
    }

    /// Whether other transactions of the home shard may hold a lock together with this one.
    fn may_share(&self, shard_id: u32, lock: &Lock) -> bool {
        // Writes to the home's own users are not passed on.
        self.sharing == Sharing::Allowed
            && shard_id != self.home.id()
            && lock.ranges.is_empty()
            && !lock.has_fixed_time
            && lock.reads.iter().all(|read| read.table() == Table::Data)
            && lock.users.iter().all(|user| is_shareable(self.path, user))
    }

    /// Takes in the answers to a round of Locks. It goes through all of them even if one ends the
    /// attempt, since the others' locks must be released.
    fn accept_answers(
        &mut self,
        locks: BTreeMap<u32, Lock>,
        answers: Vec<Result<Locked, Failure>>,
    ) -> Result<(), Ending> {
        let mut lost = None;
        let mut worst_failure: Option<Failure> = None;
        for ((shard_id, lock), answer) in locks.into_iter().zip(answers) {
            let failure = match answer {
                Ok(locked) if locked.conflicts => {
                    lost = Some(Box::new(LostLock { shard_id, lock }));
                    continue;
                }
                Ok(locked) => {
                    self.accept_lock(lock, locked);
                    continue;
                }
                Err(failure) => failure,
            };

            // The next run misses the same data again, and the shard map has the split by then.
            let was_split = self.path.router.learn_split(&failure);
            if was_split {
                continue;
            }

            // The lock may have been stored. Without its receipt, the Unlock looks in all buckets.
            if failure.reason == Reason::OutcomeUnknown {
                self.receipts.push(LockReceipt {
                    slots: lock.slots,
                    buckets: ALL_BUCKETS,
                    ..LockReceipt::default()
                });
            }

            // Report the first failure that is not caused by a failover, or else the last failure.
            let has_lasting_failure = worst_failure
                .as_ref()
                .is_some_and(|earlier| !earlier.suggests_failover());
            if !has_lasting_failure {
                worst_failure = Some(failure);
            }
        }

        // A failover may soon pass by itself. The client should know of any other failure.
        match worst_failure {
            Some(failure) if failure.suggests_failover() => Err(Ending::Unavailable(failure)),
            Some(failure) => Err(Ending::failed(failure)),
            None if lost.is_some() => Err(Ending::Conflict(lost)),
            None => Ok(()),
        }
    }

    /// Notes a lock that was granted, and makes the data that came with it available to later runs.
    fn accept_lock(&mut self, lock: Lock, locked: Locked) {
        // The commit must not have an earlier time than any of its locks.
        self.home.clock().catch_up(locked.clock_ms);

        // A Lock without a receipt only reads more of what has been locked, and checked, before.
        if let Some(receipt) = locked.receipt {
            let now_ms = self.home.clock().now().now_ms;
            self.settling.note_lock(locked.written_at_ms, now_ms);
            self.receipts.push(receipt);
        }
        Arc::make_mut(&mut self.remote).add(lock.users, locked);
    }

    async fn send(&self, shard_id: u32, lock: &Lock, deadline: Instant) -> Result<Locked, Failure> {
        send(&self.path.router, shard_id, lock.clone().into(), deadline)
            .await?
            .try_into()
    }
}

/// Returns the refusal of a request that reads the time, and whose shards' clocks are this far
/// apart.
fn clocks_apart(gap: Duration) -> Failure {
    // The later clock runs at half speed, so the gap cannot close any sooner.
    let excess = gap.saturating_sub(Duration::from_millis(FOLLOWED_GAP_MAX_MS));
    let pause = (2 * excess).max(CLOCK_PAUSE_MIN);

    let gap_ms = gap.as_millis() as u64;
    let text = format!(
        "the request reads the time, but the clocks of its shards are {gap_ms} ms apart, above \
         the limit of {FOLLOWED_GAP_MAX_MS} ms; nothing was changed. Retry later, or accept times \
         that go backwards with `cirrus cluster settings set {} 0`",
        WAIT_FOR_CLOCKS.name
    );
    Failure::new(Reason::ClocksApart, text)
        .with("actual", gap_ms)
        .with("limit", FOLLOWED_GAP_MAX_MS)
        .retry_after(pause)
}

/// Returns how a transaction has ended, given the answer and the commit record of its last run.
fn decision_after(result: &CommandResult, commit: Option<Box<StoredCommit>>) -> Decision {
    match (result, commit) {
        (Ok(_), Some(commit)) => Decision::Committed(commit),
        // After an error, the record may or may not be stored.
        (Err(_), Some(_)) => Decision::Unknown,
        (Err(failure), None) if failure.reason == Reason::OutcomeUnknown => Decision::Unknown,
        (_, None) => Decision::Aborted,
    }
}

fn describe_round(locks: &BTreeMap<u32, Lock>) -> String {
    let mut parts = Vec::new();
    for (shard_id, lock) in locks {
        let users = lock.users.len();
        let ranges = lock.ranges.len();
        let reads = lock.reads.len();
        parts.push(format!(
            "shard {shard_id} (users: {users}, ranges: {ranges}, reads: {reads})"
        ));
    }
    parts.join(", ")
}
