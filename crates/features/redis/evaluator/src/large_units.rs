//! Takes the steps of [large units](cirrus_redis_commands::large) on their shards' leaders.
//!
//! A run that may write holds its user's lock from its first step to its last, and both have the
//! request id. So a repeated request waits for the earlier attempt, and then finds its reply.
//!
//! A unit waits for its user's slot, then for the node's [`Budget`], and only then for the lock. So
//! it holds up no writer while it queues.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use cirrus_diagnosis::{Registration, Uncertainty, listing, visible_user};
use cirrus_evaluator::{
    Claim, NodeContext, check_rights, growth_since, pause_after_part, without_effect,
};
use cirrus_kv::staged_changes::{ReadSet, StagedChange};
use cirrus_kv::transactions::{Footprint, Interruption, Isolation};
use cirrus_kv::{ShardHead, Transaction, describe, split};
use cirrus_limiter::UserSlots;
use cirrus_platform::chance::Seed;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::redis_commit::Step;
use cirrus_proto::internal::v1::{
    ChangePart, ChangeSets, Command, RedisCommit, RedisExecute, RedisFinish, RedisKeyLock,
    SweepPages, reply,
};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    Activity, ActivityKind, RedisExecuteResponse, RedisResult, RedisRoute, RedisUnit,
};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::Postponement;
use cirrus_redis_commands::inspection::first_command_name;
use cirrus_redis_commands::large::{self, Outcome};
use cirrus_replication::{
    Executed, LocalLock, LockOutcome, OwnedSnapshot, Shard, TransactionPermit,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::budget::{Allowance, Budget, Grant};
use crate::guard::{Runner, guarded};
use crate::open_replies::{OpenReplies, OpenReply};
use crate::reply_reader::ReplyReader;
use crate::reply_rights::ReplyRights;

/// Once a unit runs, it goes on beyond its request's deadline, and each step may take this long.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a reply may wait until the replaced pages are freed.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(2);

/// The large units on a node.
pub(crate) struct LargeUnits {
    context: NodeContext,
    slots: UserSlots,
    budget: Budget,
    replies: Arc<OpenReplies>,
    reply_reader: Arc<ReplyReader>,
}

impl LargeUnits {
    pub(crate) fn new(context: &NodeContext) -> Arc<LargeUnits> {
        metrics::describe_counter!(
            "cirrus_redis_large_commands_total",
            "Redis commands, transactions and scripts that were so large that they ran in the \
             background."
        );
        let replies = Arc::new(OpenReplies::default());
        Arc::new(LargeUnits {
            context: context.clone(),
            slots: UserSlots::default(),
            budget: Budget::new(&context.settings.limits, &replies),
            reply_reader: Arc::new(ReplyReader::new(context, &replies)),
            replies,
        })
    }

    /// Returns what serves the units' replies.
    pub(crate) fn reply_reader(&self) -> &Arc<ReplyReader> {
        &self.reply_reader
    }

    /// Serves a request with the route for large units. This node must lead the shard.
    ///
    /// # Errors
    /// Like those of the executor. After OUTCOME_UNKNOWN, the unit may still be running.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        shard: &Arc<Shard>,
        command: &Arc<Command>,
        request: &RedisExecute,
        deadline: Instant,
    ) -> Result<RedisExecuteResponse, Failure> {
        check_rights(&self.context.rights, shard, command, deadline).await?;
        let kind = ActivityKind::LargeRedisCommand;
        let user = visible_user(&request.key).unwrap_or_default();
        let activity = self.context.quarantine.monitor().register(Activity {
            shard_id: shard.id(),
            description: request
                .units
                .first()
                .map(|unit| first_command_name(&unit.commands))
                .unwrap_or_default(),
            ..listing(kind, command.principal(), user)
        });
        let unit = Arc::new(Unit {
            activity,
            node: self.clone(),
            shard: shard.clone(),
            command: command.clone(),
            request: request.clone(),
            erasures: self.context.rights.erasures_of(routing_key(&request.key))?,
            deadline,
        });
        // A sender that had to wait for the end of a killed unit might send it again.
        let result = tokio::select! {
            biased;
            outcome = unit.clone().spawn() => outcome?,
            failure = unit.activity.failure_on_kill() => return Err(failure),
        };
        Ok(RedisExecuteResponse {
            results: vec![result],
        })
    }
}

/// One request for a large unit.
struct Unit {
    activity: Registration,
    node: Arc<LargeUnits>,
    shard: Arc<Shard>,
    command: Arc<Command>,
    request: RedisExecute,
    /// How often the user had been erased when it began.
    erasures: u32,
    /// It waits for its turn until then.
    deadline: Instant,
}

/// A unit that has run.
struct Run {
    outcome: Outcome,
    snapshot: OwnedSnapshot,
    rights: ReplyRights,
    /// Whether it has found a key expired at a time that the shard has not stored yet.
    relies_on_clock: bool,
}

/// How a run ends, unless it fails.
enum RunEnd {
    Done(Box<Run>),
    /// Transactions across shards have locked these users.
    Blocked(Footprint),
}

/// How an attempt with some allowance ends, unless it fails.
enum Attempt {
    Finished(Box<RedisResult>),
    /// It has had no effect.
    NeedsFullAllowance,
}

impl Unit {
    fn user(&self) -> &[u8] {
        routing_key(&self.request.key)
    }

    fn claim(&self) -> Claim<'_> {
        Claim::of_command(&self.command)
    }

    fn may_write(&self) -> bool {
        self.request.request_id.is_some()
    }

    /// Executes the unit in a task, which goes on if the request ends.
    async fn spawn(self: Arc<Self>) -> Result<RedisResult, Failure> {
        let _sender = self.activity.sender_guard();
        if self.may_write() && !self.request.is_first_attempt {
            self.activity.set_uncertainty(Uncertainty::OtherAttempt);
        }

        let context = &self.node.context;
        let policy = context.rights.policy();
        let turn = context.shares.enter(self.claim(), &policy, self.deadline);
        if let Err(refusal) = turn.await {
            return self.activity.conclude(Err(refusal));
        }

        match timeout_at(self.deadline, tokio::spawn(self.clone().execute())).await {
            Ok(joined) => self.activity.conclude(joined.map_err(Failure::internal)?),
            Err(_elapsed) => {
                self.activity.check()?;
                let message = "the deadline passed, but the large command is still running and may \
                               take effect; check the outcome before retrying";
                Err(Failure::new(Reason::OutcomeUnknown, message))
            }
        }
    }

    async fn execute(self: Arc<Self>) -> Result<RedisResult, Failure> {
        metrics::counter!("cirrus_redis_large_commands_total").increment(1);

        // The last step can only check the watched keys of its own shard.
        let mut watched = self.request.units.iter().flat_map(|unit| &unit.watched);
        if watched.any(|watch| routing_key(&watch.key) != self.user()) {
            self.activity.begin_commit()?;
            return Ok(large::rerouted(RedisRoute::Unspecified));
        }

        let mut allowance = Allowance::Initial;
        if !self.may_write() {
            return self.execute_within(&mut allowance, None).await;
        }

        let unit = self.clone();
        let finding = threads::spawn_blocking(move || large::named_keys(&unit.request));
        let named_keys = finding.await.map_err(Failure::internal)?;

        // Somebody may change a key that the unit uses without naming it.
        let all_keys = RedisKeyLock::default();
        for keys in [named_keys, all_keys] {
            match self.execute_after_waiters(&mut allowance, keys).await {
                Err(failure) if failure.reason == Reason::ConditionFailed => {}
                outcome => return outcome,
            }
        }

        // No lock keeps keys from expiring, but in the executor, time stands still.
        self.finish(large::rerouted(RedisRoute::Unspecified), None)
            .await
    }

    /// Repeats the unit while it is postponed for blocked clients. It holds nothing in between.
    async fn execute_after_waiters(
        self: &Arc<Self>,
        allowance: &mut Allowance,
        mut lock: RedisKeyLock,
    ) -> Result<RedisResult, Failure> {
        let mut job = self.request.jobs.first().copied().unwrap_or_default();
        let mut postponement = None;
        loop {
            lock.job = Some(job);
            let result = self.execute_within(allowance, Some(lock.clone())).await?;
            if !result.is_postponed {
                return Ok(result);
            }
            lock.claimed_keys = result.wait.unwrap_or_default().keys;

            let postponement = postponement.get_or_insert_with(Postponement::begin);
            postponement.pause().await;
            job.is_overdue = postponement.is_overdue();
        }
    }

    /// Executes the unit with these keys locked, and raises the allowance if that is too small.
    async fn execute_within(
        self: &Arc<Self>,
        allowance: &mut Allowance,
        keys: Option<RedisKeyLock>,
    ) -> Result<RedisResult, Failure> {
        let slot = timeout_at(self.deadline, self.node.slots.acquire(self.user()));
        let _slot = slot.await.map_err(|_| waited_too_long())??;

        // A repeated request must not wait for the memory that its own reply holds.
        if let (Some(id), Some(keys)) = (&self.request.request_id, &keys)
            && self.node.replies.has_reply_to(id)
        {
            match self.lock(keys.clone()).await? {
                ControlFlow::Break(earlier_result) => return Ok(earlier_result),
                ControlFlow::Continue(_lock) => {
                    let owner = self.command.principal();
                    self.node.replies.close_uncommitted(owner, self.user(), id);
                }
            }
        }

        loop {
            // No earlier attempt has had an effect.
            self.activity.cancel_commit();
            self.activity.check()?;

            let reserving = self.node.budget.reserve(self.user(), *allowance);
            let reserved = timeout_at(self.deadline, reserving).await;
            let grant = reserved.map_err(|_| waited_too_long())??;

            let _lock = match &keys {
                Some(keys) => match self.lock(keys.clone()).await? {
                    ControlFlow::Continue(lock) => Some(lock),
                    ControlFlow::Break(earlier_result) => return Ok(earlier_result),
                },
                None => None,
            };
            match self.run_and_finish(*allowance, grant).await? {
                Attempt::Finished(result) => return Ok(*result),
                Attempt::NeedsFullAllowance => *allowance = Allowance::Full,
            }
        }
    }

    /// Takes the user's lock, unless an earlier attempt has finished, or the unit is postponed.
    async fn lock(
        &self,
        keys: RedisKeyLock,
    ) -> Result<ControlFlow<RedisResult, LocalLock>, Failure> {
        let step = self.step(Step::Lock(keys));
        let locking =
            self.shard
                .execute_locking(step, large::lock_name(self.user()), self.deadline);
        let LockOutcome::Granted(lock, executed) = locking.await.map_err(without_effect)? else {
            return Err(waited_too_long());
        };
        self.activity.set_lock(lock.id());
        Ok(match result_of(*executed) {
            Some(earlier_result) => ControlFlow::Break(earlier_result),
            None => ControlFlow::Continue(lock),
        })
    }

    async fn run_and_finish(
        self: &Arc<Self>,
        allowance: Allowance,
        grant: Grant<'_>,
    ) -> Result<Attempt, Failure> {
        let _in_progress = self.delay_planned_changes().await?;

        let Run {
            outcome,
            snapshot,
            rights,
            relies_on_clock,
        } = *self.run(allowance).await?;
        let Outcome { mut answer, change } = outcome;
        if answer.is_out_of_memory && allowance == Allowance::Initial {
            return Ok(Attempt::NeedsFullAllowance);
        }
        if relies_on_clock {
            self.shard.store_clock(step_deadline()).await?;
        }

        let (Some(part), Some(replies)) = (&mut answer.result.next_part, answer.replies) else {
            let result = self.finish(answer.result, change).await?;
            return Ok(Attempt::Finished(Box::new(result)));
        };
        part.holder_node_id = self.node.context.settings.node_id;
        let reply_id = part.reply_id;

        // The reply is opened before the commit. If this node loses its leadership meanwhile, a
        // retry may get the stored result from the next leader before this node has learned of it.
        let reply = OpenReply {
            owner: self.command.principal().into_owned(),
            shard_id: self.shard.id(),
            limits: self.shard.limits(),
            user: self.user().to_vec(),
            request_id: self.request.request_id.clone(),
            has_written: change
                .as_ref()
                .is_some_and(|change| !change.commit.writes.is_empty()),
            memory_bytes: replies.memory_bytes() + rights.memory_bytes(),
            replies: Mutex::new(replies),
            snapshot: Box::new(snapshot),
            rights,
            erasures: self.erasures,
        };
        let open_replies = &self.node.replies;
        open_replies.open(reply_id, reply);

        let finished = self.finish(answer.result, change).await;
        open_replies.settle(reply_id, &finished, |bytes| grant.keep(bytes))?;
        Ok(Attempt::Finished(Box::new(finished?)))
    }

    async fn delay_planned_changes(&self) -> Result<TransactionPermit, Failure> {
        let quiescence = self.shard.quiescence();
        if let Some(permit) = quiescence.admit(quiescence.mark_arrival()) {
            return Ok(permit);
        }
        quiescence.wait_until_resumed(self.deadline).await;
        Err(Failure::new(
            Reason::NoLeader,
            "the shard is changing its leader or being split; retry shortly",
        ))
    }

    /// Runs the unit on a snapshot that has all acknowledged writes.
    async fn run(self: &Arc<Self>, allowance: Allowance) -> Result<Box<Run>, Failure> {
        self.shard.read_barrier(self.deadline).await?;

        let mut users = Footprint::of_key(&self.request.key);
        loop {
            if self.shard.may_have_locks() {
                self.shard.await_unlocked(users, self.deadline).await?;
            }

            let unit = self.clone();
            let running = threads::spawn_blocking(move || {
                unit.node
                    .context
                    .shares
                    .measure(unit.claim(), || unit.run_on_snapshot(allowance))
            });
            match running.await.map_err(Failure::internal)?? {
                RunEnd::Done(run) => return Ok(run),
                RunEnd::Blocked(locked_users) if Instant::now() < self.deadline => {
                    users = locked_users
                }
                RunEnd::Blocked(_) => return Err(waited_too_long()),
            }
        }
    }

    /// Blocks.
    fn run_on_snapshot(&self, allowance: Allowance) -> Result<RunEnd, Failure> {
        let context = &self.node.context;
        let limits = self.shard.limits();
        let snapshot = OwnedSnapshot::of(self.shard.state());
        let head = self.shard.clock().head_now(&snapshot)?;
        split::check_slots(&self.command, &head)?;

        let reads = ReadSet::new(&snapshot, head.clock_ms);
        let shard_slots = context.catalog.slots_of(self.shard.id(), &head)?;
        let isolation = Isolation::new(&reads, &head, shard_slots, describe(&self.command).scope());
        let mut transaction = Transaction::isolated(&isolation, head, &allowance.limits(&limits));
        transaction.set_read_only(!self.may_write());
        transaction.set_seed(Some(Seed::draw()));
        transaction.set_durable_clock(ShardHead::load(&snapshot)?.clock_ms);

        let policy_before = context.rights.policy();
        let start = transaction.savepoint();
        let answer = guarded(context, &self.command, |scope, supervisor| {
            Runner::default().run_large(&self.request, &mut transaction, scope, supervisor)
        });
        let relies_on_clock = transaction.relies_on_clock();
        let rights = ReplyRights::new(&policy_before, &reads);

        let outcome = match isolation.take_interruption() {
            Some(Interruption::Blocked(blocked)) => return Ok(RunEnd::Blocked(blocked.footprint)),
            Some(Interruption::Incomplete(_)) => Outcome::for_executor(),
            None => {
                if answer
                    .as_ref()
                    .is_ok_and(|answer| !answer.result.is_aborted)
                {
                    let policy = context.rights.policy();
                    let growth = growth_since(&policy, &transaction, start)?;
                    context.stored.check(self.shard.id(), &growth)?;
                }
                Outcome::new(self.user(), answer, transaction, &reads, &limits)?
            }
        };
        Ok(RunEnd::Done(Box::new(Run {
            outcome,
            snapshot,
            rights,
            relies_on_clock,
        })))
    }

    /// Stores the change, and the result under the request's id, unless a watched key has changed.
    async fn finish(
        &self,
        result: RedisResult,
        change: Option<StagedChange>,
    ) -> Result<RedisResult, Failure> {
        let unit = &self.request.units[0];
        let has_watches = !unit.watched.is_empty() && result.reroute.is_none();
        if !self.may_write() && !has_watches {
            self.activity.begin_commit()?;
            return Ok(result);
        }

        let mut finish = RedisFinish {
            watches: has_watches.then(|| RedisUnit {
                commands: Default::default(),
                ..unit.clone()
            }),
            commit: None,
            result: Some(result),
        };
        let Some(StagedChange { parts, commit }) = change else {
            return self.send_finish(finish).await;
        };

        let staged_sets = commit.staged.clone().unwrap_or_default();
        finish.commit = Some(commit);
        let finished = match self.stage(parts).await {
            Ok(()) => self.send_finish(finish).await,
            Err(failure) => Err(without_effect(failure)),
        };
        if !finished.as_ref().is_ok_and(|result| !result.is_aborted) {
            self.discard(staged_sets).await;
        }
        self.sweep_for_quota().await;
        finished
    }

    async fn stage(&self, parts: Vec<ChangePart>) -> Result<(), Failure> {
        for part in parts {
            self.activity.check()?;
            let began = Instant::now();
            self.shard
                .execute(self.step(Step::Stage(part)), step_deadline())
                .await?;
            pause_after_part(began).await;
        }
        Ok(())
    }

    async fn send_finish(&self, finish: RedisFinish) -> Result<RedisResult, Failure> {
        self.activity.begin_commit()?;
        let step = self.step(Step::Finish(Box::new(finish)));
        let executed = self.shard.execute(step, step_deadline()).await?;
        result_of(executed).ok_or_else(|| Failure::bug("a large Redis command returned no result"))
    }

    /// Frees the replaced pages at once if they count towards a quota. A removal would otherwise
    /// take its user above that.
    async fn sweep_for_quota(&self) {
        let has_quota = self.node.context.rights.quota_bytes(self.user()) > 0;

        // The periodic sweep does whatever is left, also after a failure.
        let deadline = Instant::now() + SWEEP_TIMEOUT;
        while has_quota && Instant::now() < deadline {
            let sweep = Command::own(Kind::SweepPages(SweepPages { merges: false }));
            let swept = self.shard.execute(sweep, deadline).await;
            match swept.map(|executed| executed.reply.kind) {
                Ok(Some(reply::Kind::Sweep(outcome))) if outcome.more => {}
                _ => return,
            }
        }
    }

    async fn discard(&self, sets: ChangeSets) {
        let step = self.step(Step::Discard(sets));
        if let Err(failure) = self.shard.execute(step, step_deadline()).await {
            tracing::debug!(%failure, "staged pages stay until they count as abandoned");
        }
    }

    fn step(&self, step: Step) -> Command {
        let request_id = match step {
            Step::Lock(_) | Step::Finish(_) => self.request.request_id.clone(),
            Step::Stage(_) | Step::Discard(_) => None,
        };
        let commit = RedisCommit {
            key: self.request.key.clone(),
            request_id,
            needs_no_space: self.request.needs_no_space,
            erasures: self.erasures,
            step: Some(step),
        };
        Command::new(
            self.command.principal(),
            Kind::RedisCommit(Box::new(commit)),
        )
    }
}

fn step_deadline() -> Instant {
    Instant::now() + STEP_TIMEOUT
}

fn result_of(executed: Executed) -> Option<RedisResult> {
    match executed.reply.kind? {
        reply::Kind::Redis(mut response) => response.results.pop(),
        _ => None,
    }
}

fn waited_too_long() -> Failure {
    let message = "the deadline passed while a large command was queued; this attempt had no \
                   effect, so retry with backoff";
    Failure::new(Reason::DeadlineExceeded, message)
}
