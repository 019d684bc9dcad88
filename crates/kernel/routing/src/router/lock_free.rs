//! Answers a request that only reads, but needs several shards, without locks or log entries.
//!
//! ```text
//! other shards   ── Fetch ──┐                       ┌── Validate ──┐
//! home                      └── barrier, snapshot ──┘              └── run ─► the answer
//!                    ▲                      ▲                           │
//!                    │              the read's moment                   │
//!                    └─────────────── it has missed more ───────────────┘
//! ```
//!
//! Invariants:
//! - Each run sees one moment: all its data was fetched before the snapshot's barrier began, and
//!   was found unchanged after the snapshot was taken.
//! - It decides nothing but the answer. Whatever goes wrong in another shard, and whichever limit
//!   is reached, the request then runs as a transaction, which cannot starve, and has the errors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_evaluator::{Claim, ReadRun, SnapshotRead};
use cirrus_kv::transactions::{FetchedData, Footprint, Needs, Stalls, steps_of_round};
use cirrus_kv::{describe, may_write};
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::{
    Command, Fetch, Fetched, Lock, RemoteRead, Table, Validated, command, query, query_result,
    reply,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Principal};
use cirrus_replication::{OwnedSnapshot, Shard};
use futures::future::{BoxFuture, try_join_all};
use prost::Message as _;
use tokio::time::Instant;

use super::Router;
use super::fetch_budget::{FetchBudget, FetchRoom};

/// Maximum number of such reads on a node. The large ones also need room in a [`FetchBudget`].
const RUNNING_MAX: usize = 256;
/// A read takes locks once it has met this many changes, or locks in its home shard.
const CONFLICTS_MAX: usize = 2;
/// The same once its discarded runs have taken this many times a call's limit on processor time.
/// Together with those of a transaction, that stays within what a library may overdraw.
const CPU_LIMITS_MAX: u64 = 2;
/// A read waits for another shard's answer for one part in this many of the time that it has left.
/// It does not begin again after a conflict if it has used more than such a part of its time.
const TIME_FRACTION: u32 = 4;

/// Bounds and counts a node's reads without locks.
pub(super) struct LockFreeReads {
    running: Limiter,
    budget: FetchBudget,
    answered: metrics::Counter,
    given_up: metrics::Counter,
}

impl LockFreeReads {
    pub(super) fn new() -> Self {
        metrics::describe_counter!(
            "cirrus_lock_free_reads_total",
            "Reads that needed several shards or met a lock. The outcome is `answered` if the read \
             took no locks, and otherwise `locked`. Label: `outcome`."
        );
        LockFreeReads {
            running: Limiter::new("reads without locks", RUNNING_MAX),
            budget: FetchBudget::new(),
            answered: metrics::counter!("cirrus_lock_free_reads_total", "outcome" => "answered"),
            given_up: metrics::counter!("cirrus_lock_free_reads_total", "outcome" => "locked"),
        }
    }

    /// Takes the permit for one read. Fails if the node or the caller has none left. The share is
    /// not that of the user who is read, since all members of a workspace may read it at once.
    fn admit(&self, principal: Principal<'_>) -> Result<Permit, Failure> {
        let tenant = match principal {
            Principal::Client(caller) => Tenant::of_caller(caller),
            Principal::Cluster => Tenant::NONE,
        };
        self.running.try_acquire(tenant)
    }
}

/// Why an attempt has no answer.
enum Setback {
    /// What it had fetched has changed.
    Changed,
    /// The request must run as a transaction.
    NeedsLocks,
    /// The client gets this error.
    Failed(Failure),
}

impl From<Failure> for Setback {
    fn from(failure: Failure) -> Self {
        Setback::Failed(failure)
    }
}

/// One request, through all its attempts.
struct LockFreeRead<'a> {
    router: &'a Router,
    home: &'a Shard,
    command: &'a Arc<Command>,
    seed: Option<Seed>,
    limits: Limits,
    began: Instant,
    deadline: Instant,
    conflicts: usize,
    discarded_runs: usize,
    discarded_cpu: Duration,
}

impl Router {
    /// Returns what a command needs first from other shards, if it is known to only read, and
    /// cannot be answered by its shard alone. The box keeps every command's future small.
    #[inline]
    pub(super) fn needs_of_read(&self, shard: &Shard, command: &Command) -> Option<Box<Needs>> {
        match &command.kind {
            Some(command::Kind::ReadCall(call)) => Some(Box::new(Needs::of_reads(&call.missed))),
            Some(command::Kind::Transact(request)) if !may_write(request) => {
                let reads = self.reads_of_remote_keys(shard, command)?;
                (!reads.is_empty()).then(|| Box::new(Needs::of_reads(&reads)))
            }
            _ => None,
        }
    }

    /// Returns a read for each key that a command names in other shards; `None` without a map.
    fn reads_of_remote_keys(&self, shard: &Shard, command: &Command) -> Option<Vec<RemoteRead>> {
        let map = self.shard_map().ok()?;
        let keys = describe(command).scope().keys();
        let reads = keys
            .filter(|key| map.shard_of(key) != shard.id())
            .map(|key| RemoteRead {
                table: Table::Data.into(),
                key: key.clone(),
                ..RemoteRead::default()
            });
        Some(reads.collect())
    }

    /// On the leader of its home shard: answers a command that only reads, and that is known to
    /// have these needs. Returns `None` if the shard's executor must run it instead.
    pub(super) fn read_without_locks<'a>(
        &'a self,
        home: &'a Shard,
        command: &'a Arc<Command>,
        seed: Option<Seed>,
        needs: Needs,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<reply::Kind>, Failure>> {
        Box::pin(async move {
            let Ok(_permit) = self.lock_free.admit(command.principal()) else {
                self.lock_free.given_up.increment(1);
                return Ok(None);
            };

            let mut read = LockFreeRead {
                router: self,
                home,
                command,
                seed: seed.or_else(|| seed_of_read_call(command)),
                limits: self.cluster.limits(),
                began: Instant::now(),
                deadline,
                conflicts: 0,
                discarded_runs: 0,
                discarded_cpu: Duration::ZERO,
            };
            let answer = read.answer(&needs).await;
            match &answer {
                Ok(None) => self.lock_free.given_up.increment(1),
                Ok(Some(_)) | Err(_) => self.lock_free.answered.increment(1),
            }
            answer.map_err(|failure| home.retryable_if_damaged(failure))
        })
    }
}

impl LockFreeRead<'_> {
    async fn answer(&mut self, first_needs: &Needs) -> Result<Option<reply::Kind>, Failure> {
        loop {
            match self.attempt(first_needs.clone()).await {
                Ok(reply) => return Ok(Some(reply)),
                Err(Setback::Failed(failure)) => return Err(failure),
                Err(Setback::NeedsLocks) => return Ok(None),
                Err(Setback::Changed) => {
                    self.conflicts += 1;
                    if !self.may_go_on_after_conflict() {
                        return Ok(None);
                    }
                }
            }
        }
    }

    fn may_go_on_after_conflict(&self) -> bool {
        let time = self.deadline.saturating_duration_since(self.began);
        self.conflicts < CONFLICTS_MAX && self.began.elapsed() < time / TIME_FRACTION
    }

    /// Fetches data and runs the request in turn, until a run misses nothing.
    async fn attempt(&mut self, mut needs: Needs) -> Result<reply::Kind, Setback> {
        let mut fetched = FetchedData::default();
        let mut stalls = Stalls::default();

        let router = self.router;
        let command = self.command;
        let user = describe(command).scope().user();
        let tenant = Tenant::of_principal_for_user(command.principal(), user);
        let mut room = router.lock_free.budget.room_for(tenant);

        // Nearly every request reads its first user, so a run that meets this lock would be wasted.
        let mut awaited = Footprint::of_key(user);
        loop {
            if self.home.may_have_locks() {
                self.home
                    .await_unlocked(awaited.clone(), self.deadline)
                    .await?;
            }
            self.fetch(&needs, &mut fetched, &mut room).await?;

            match self.run_at_one_moment(&mut fetched).await? {
                ReadRun::Done(reply) => return Ok(reply),
                ReadRun::NeedsExecutor => return Err(Setback::NeedsLocks),
                ReadRun::Blocked(footprint) => {
                    self.conflicts += 1;
                    if !self.may_go_on_after_conflict() {
                        return Err(Setback::NeedsLocks);
                    }
                    awaited.add(footprint);
                    needs = Needs::default();
                }
                ReadRun::Incomplete(missed) => {
                    self.discarded_runs += 1;
                    self.discarded_cpu += missed.cpu;
                    stalls.note_discarded_run(&missed);
                    if stalls.are_too_many() || self.has_run_too_much() {
                        return Err(Setback::NeedsLocks);
                    }
                    needs = missed;
                }
            }
        }
    }

    fn has_run_too_much(&self) -> bool {
        let cpu_max_ms = self.limits.call_cpu_ms.saturating_mul(CPU_LIMITS_MAX);
        self.discarded_runs >= self.limits.transaction_runs
            || self.discarded_cpu > Duration::from_millis(cpu_max_ms)
    }

    /// Asks all shards that have some of what is needed, and adds their answers to `fetched`.
    async fn fetch(
        &self,
        needs: &Needs,
        fetched: &mut FetchedData,
        room: &mut FetchRoom<'_>,
    ) -> Result<(), Setback> {
        let wanted = needs.by_shard(&*self.router.shard_map()?);
        for step in steps_of_round(wanted) {
            self.fetch_at_once(step, fetched, room).await?;
        }
        Ok(())
    }

    /// Asks some shards for what a transaction would read with these Locks.
    async fn fetch_at_once(
        &self,
        wanted: BTreeMap<u32, Lock>,
        fetched: &mut FetchedData,
        room: &mut FetchRoom<'_>,
    ) -> Result<(), Setback> {
        let Ok(read_bytes_max) = room.reserve_round(fetched.remote().bytes(), wanted.len()) else {
            return Err(Setback::NeedsLocks);
        };
        let queries = wanted.iter().map(|(shard_id, of_shard)| {
            let fetch = Fetch {
                slots: of_shard.slots,
                reads: of_shard.reads.clone(),
                read_bytes_max,
            };
            self.ask(*shard_id, query::Kind::Fetch(fetch))
        });
        let answers = try_join_all(queries).await?;

        for ((shard_id, of_shard), answer) in wanted.into_iter().zip(answers) {
            let answer = Fetched::try_from(answer)?;
            self.charge(&answer);
            fetched.add(shard_id, of_shard, answer);
        }

        let held_bytes = fetched.remote().bytes();
        if held_bytes > self.limits.transaction_read_bytes || room.resize(held_bytes).is_err() {
            return Err(Setback::NeedsLocks);
        }
        Ok(())
    }

    /// Charges the request for what it has fetched, even if its runs use little of that. The other
    /// shard cannot, since a Fetch is the cluster's own query.
    fn charge(&self, answer: &Fetched) {
        let claim = Claim::of_command(self.command);
        let is_written = false;
        let shares = self.router.evaluators.shares();
        shares.charge_bytes(claim, answer.encoded_len(), is_written);
    }

    /// Takes a snapshot of the home shard, and runs the request on it, unless what was fetched
    /// before has changed.
    async fn run_at_one_moment(&self, fetched: &mut FetchedData) -> Result<ReadRun, Setback> {
        self.home.read_barrier(self.deadline).await?;
        let snapshot = OwnedSnapshot::of(self.home.state());
        let remote_clock_ms = self.validate(fetched).await?;

        let read = SnapshotRead {
            command: self.command.clone(),
            seed: self.seed,
            snapshot,
            remote: fetched.remote().clone(),
            remote_clock_ms,
            limits: self.limits,
        };
        let evaluators = &self.router.evaluators;
        Ok(evaluators
            .run_on_snapshot(self.home, read, self.deadline)
            .await?)
    }

    /// Checks that nothing has changed since it was fetched, and lets the home shard's clock follow
    /// the others. Returns the earliest of their stored clocks, in Unix milliseconds.
    async fn validate(&self, fetched: &mut FetchedData) -> Result<Option<u64>, Setback> {
        let (shard_ids, validations): (Vec<_>, Vec<_>) = fetched.validations().into_iter().unzip();
        let queries = shard_ids
            .iter()
            .zip(validations)
            .map(|(shard_id, validate)| self.ask(*shard_id, query::Kind::Validate(validate)));
        let answers = try_join_all(queries).await?;

        let clock = self.home.clock();
        let mut clocks_ms = Vec::new();
        for (shard_id, answer) in shard_ids.into_iter().zip(answers) {
            let validated = Validated::try_from(answer)?;
            if !validated.is_unchanged {
                return Err(Setback::Changed);
            }
            if !clock.is_followed_everywhere(validated.clock_ms) {
                return Err(Setback::NeedsLocks);
            }

            // The run's time must not be earlier than any in the data that it sees.
            clock.catch_up(validated.clock_ms);
            clocks_ms.push(validated.clock_ms);
            fetched.note_unchanged(shard_id, validated.applied);
        }
        Ok(clocks_ms.into_iter().min())
    }

    /// Sends a linearizable query to another shard.
    async fn ask(
        &self,
        shard_id: u32,
        kind: query::Kind,
    ) -> Result<Option<query_result::Kind>, Setback> {
        let now = Instant::now();
        let deadline = now + self.deadline.saturating_duration_since(now) / TIME_FRACTION;
        let answer = self.router.ask_shard(shard_id, kind, deadline).await;
        answer.map_err(|failure| {
            tracing::debug!(shard = shard_id, %failure, "a read takes locks after all");
            Setback::NeedsLocks
        })
    }
}

/// Returns the seed with which a call has run as a query, if the command is such a call.
fn seed_of_read_call(command: &Command) -> Option<Seed> {
    let Some(command::Kind::ReadCall(call)) = &command.kind else {
        return None;
    };
    Seed::from_slice(&call.seed)
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::{Caller, CallerKind};

    use super::*;

    #[test]
    fn one_end_user_cannot_push_the_others_back_to_locks() {
        let reads = LockFreeReads::new();
        let admit = |user: &'static str| {
            let caller = Caller {
                kind: CallerKind::Account.into(),
                name: "shop".into(),
                only_user: user.into(),
                ..Caller::default()
            };
            reads.admit(Principal::Client(&caller))
        };

        let flood: Vec<_> = (0..RUNNING_MAX).map(|_| admit("mallory")).collect();
        assert!(flood.iter().any(Result::is_err));
        assert!(admit("ada").is_ok());
    }
}
