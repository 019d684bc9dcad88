//! Fills one batch: evaluates the commands that the scheduler chooses, and collects their effects.
//! Each command sees the shard's applied state, the effects in flight (proposed, but not applied
//! yet), and the effects of earlier commands in its batch.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::transactions::{Blocked, Boundary, Footprint, Interruption, Isolation, locks};
use cirrus_kv::{Scheduling, ShardHead, Transaction, View, describe, record_of, split};
use cirrus_platform::threads;
use cirrus_proto::cipher::Sealer;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Reply, reply};
use cirrus_proto::limits::CurrentLimits;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::ShardState;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::health::clock::ShardClock;
use crate::shard::evaluator::{Attempt, Deferral, Evaluated, Evaluator, Stopped, ThreadKind};
use crate::shard::mailbox::{CommandResult, Envelope};
use crate::shard::scheduler::{LocalLocks, Scheduler, TIME_SLICE};
use crate::shard::sealing::{Sealed, seal};
use crate::shard::term::Leadership;
use crate::shard::transactions::run::OpenIds;
use crate::state_view::{MemoryView, StateView};

/// Maximum number of commands in one proposal.
const BATCH_COMMANDS_MAX: usize = 512;
/// A batch takes no further command once its effects have reached this size, in bytes.
const BATCH_BYTES_TARGET: usize = 1024 * 1024;
/// A batch on a runtime thread takes no further command once its evaluation has taken this long.
const SHARED_TIME_TARGET: Duration = Duration::from_millis(2);
/// A batch on the shard's own thread takes no further command once its evaluation has taken this
/// long.
pub(crate) const OWN_TIME_TARGET: Duration = Duration::from_millis(10);
/// A command whose preparation was outdated this often holds its shard up instead, so that it does
/// not starve.
const YIELDS_MAX: u8 = 3;
/// In a simulation, work takes no time. There, one of this many commands on the shard's own thread
/// counts as a whole time slice.
const SIMULATED_SLOW_ONE_IN: u32 = 32;

/// The results of the commands that were evaluated for one proposal.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) effects: Vec<pb::Effect>,
    pub(crate) commands: Vec<pb::CommandRecord>,
    pub(crate) replies: Vec<PendingReply>,
    /// The command of the first reply.
    pub(crate) first: Option<Arc<pb::Command>>,
    /// The shard's slots, if the last command has changed them, and the new shard's head if that
    /// command was a split.
    pub(crate) own_slots: Option<pb::OwnSlots>,
    pub(crate) new_shard_head: Option<pb::Effect>,
    bytes: usize,
    /// The latest expiry time that a command has checked and found to have passed.
    expiry_ms: u64,
    pub(crate) evaluated_in: Duration,
}

/// A reply to send once its batch is applied.
pub(crate) struct PendingReply {
    pub(crate) reply_to: oneshot::Sender<CommandResult>,
    pub(crate) result: Result<Reply, Failure>,
    pub(crate) span: tracing::Span,
}

/// The part of the executor's data that evaluating a batch requires. It moves to the evaluating
/// thread and back.
pub(crate) struct BatchInput {
    pub(crate) leading: Leadership,
    pub(crate) scheduler: Box<Scheduler>,
}

/// Creates a shard's evaluator.
pub(crate) type EvaluatorFactory = Arc<dyn Fn() -> Box<dyn Evaluator> + Send + Sync>;

/// Fills batches. It has the evaluator, and everything else that this needs except the commands.
pub(super) struct Batcher {
    pub(super) shard_id: u32,
    pub(super) make: EvaluatorFactory,
    /// Created when it is first needed in a term, and again after a panic.
    pub(super) evaluator: Option<Box<dyn Evaluator>>,
    pub(super) state: Arc<ShardState>,
    pub(super) clock: Arc<ShardClock>,
    pub(super) limits: CurrentLimits,
    pub(super) open: OpenIds,
    /// Whether the last batch ended at a command that needs the shard's thread.
    pub(super) needs_own_thread: bool,
}

/// A command that is done, before it joins its batch.
struct Change {
    evaluated: Evaluated,
    effects: Vec<pb::Effect>,
    /// What it writes in other shards.
    remote_effects: Vec<pb::Effect>,
    head: ShardHead,
}

/// What one evaluation learns from the scheduler, and asks of it.
struct CommandScheduling<'a> {
    thread: ThreadKind,
    /// The state, as a shared thread reads it.
    memory: MemoryView<'a>,
    has_requested_thread: Cell<bool>,
    local_locks: &'a LocalLocks,
}

impl Scheduling for CommandScheduling<'_> {
    fn is_thread_shared(&self) -> bool {
        self.thread == ThreadKind::Shared
    }

    fn request_own_thread(&self) {
        self.has_requested_thread.set(true);
    }

    fn needs_own_thread(&self) -> bool {
        self.has_requested_thread.get() || self.memory.needs_disk()
    }

    fn is_locked(&self, key: &[u8]) -> bool {
        self.local_locks.holder(key).is_some()
    }
}

/// Runs `what`. If it panics, returns the panic's message.
pub(super) fn catch_panic<T>(what: impl FnOnce() -> T) -> Result<T, String> {
    // A panic may leave the transaction and the evaluator half changed. That is safe, since both
    // are dropped afterwards.
    catch_unwind(AssertUnwindSafe(what)).map_err(|payload| {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        text.or_else(|| payload.downcast_ref::<&str>().copied())
            .unwrap_or("no message")
            .to_owned()
    })
}

/// Returns the answer to a command that has panicked.
pub(super) fn fault() -> Failure {
    Failure::internal("the request hit a fault in the node, which logged it; nothing was written")
}

impl Batcher {
    /// Returns the thread that the next batch needs. Creates the evaluator if there is none.
    pub(super) fn choose_thread(&mut self, scheduler: &Scheduler) -> Result<ThreadKind, Failure> {
        let was_requested = std::mem::take(&mut self.needs_own_thread);
        let may_run_long = catch_panic(|| {
            let evaluator = self.evaluator.get_or_insert_with(|| (self.make)());
            was_requested
                || scheduler
                    .upcoming()
                    .take(BATCH_COMMANDS_MAX)
                    .any(|command| evaluator.may_run_long(command))
        });
        match may_run_long {
            Ok(true) => Ok(ThreadKind::Own),
            Ok(false) => Ok(ThreadKind::Shared),
            Err(panic) => Err(Failure::internal(format!(
                "the evaluator of shard {} does not start: {panic}",
                self.shard_id
            ))),
        }
    }

    /// Drops the evaluator, since its state is unknown after a panic.
    fn discard_evaluator(&mut self, panic: &str) {
        metrics::counter!("cirrus_evaluator_panics_total", "shard" => self.shard_id.to_string())
            .increment(1);
        tracing::error!(
            shard = self.shard_id,
            panic,
            "a command panicked; the next ones get a new evaluator"
        );
        let evaluator = self.evaluator.take();
        if let Err(panic) = catch_panic(move || drop(evaluator)) {
            tracing::error!(
                shard = self.shard_id,
                panic,
                "dropping the evaluator panicked as well"
            );
        }
    }

    pub(super) fn fill_batch(&mut self, input: &mut BatchInput, thread: ThreadKind) -> Batch {
        let BatchInput { leading, scheduler } = input;
        leading.head.advance_to(self.clock.now());
        scheduler.set_clock(leading.head.clock_ms);
        let head_before = leading.head;

        // All replies of a batch wait until the whole batch is applied. End the batch after some
        // time, so that slow commands do not delay the replies to earlier ones.
        let started = Instant::now();
        let ends_at = started
            + if thread == ThreadKind::Shared {
                SHARED_TIME_TARGET
            } else {
                OWN_TIME_TARGET
            };
        let mut now = started;
        let mut batch = Batch::default();
        while batch.has_room() && now <= ends_at {
            let Some(mut envelope) = scheduler.next(now) else {
                break;
            };
            let outcome = catch_panic(|| {
                let change = self.evaluate(
                    leading,
                    &mut envelope,
                    &mut batch,
                    scheduler.local_locks(),
                    thread,
                )?;
                Ok(self.add_to_batch(leading, &envelope, &mut batch, change)?)
            });

            let began = now;
            now = Instant::now();
            scheduler.charge(&envelope, time_taken(now - began, thread));

            let flow = match outcome {
                Ok(outcome) => self.settle(envelope, outcome, scheduler, &mut batch),
                Err(panic) => {
                    self.discard_evaluator(&panic);
                    scheduler.fail(envelope, fault());
                    ControlFlow::Break(())
                }
            };
            if flow.is_break() {
                break;
            }
        }

        batch.store_head_if_needed(leading, &head_before);
        batch.evaluated_in = now - started;
        batch
    }

    /// Acts on a command's outcome. Breaks if the batch must end.
    fn settle(
        &mut self,
        envelope: Box<Envelope>,
        outcome: Result<Reply, Stopped>,
        scheduler: &mut Scheduler,
        batch: &mut Batch,
    ) -> ControlFlow<()> {
        match outcome {
            Ok(mut reply) => {
                if let (Some(Kind::Resolve(resolve)), Some(reply::Kind::Resolution(resolution))) =
                    (&envelope.command.kind, &mut reply.kind)
                {
                    resolution.is_open =
                        resolution.commit.is_none() && self.open.contains(resolve.transaction_id);
                }
                scheduler.complete(&envelope, &mut reply);
                batch.add_reply(*envelope, Ok(reply));
            }
            Err(Stopped::Failed(failure)) if is_final(failure.reason) => {
                scheduler.fail(envelope, failure)
            }
            Err(Stopped::Failed(failure)) => {
                scheduler.finish(&envelope);
                batch.add_reply(*envelope, Err(failure));
            }
            Err(Stopped::Deferred(deferral)) => {
                self.needs_own_thread = matches!(*deferral, Deferral::OwnThread);
                let needs_new_batch = matches!(*deferral, Deferral::OwnThread | Deferral::KeyRing);
                scheduler.defer(envelope, *deferral);
                if needs_new_batch {
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// Evaluates one command. Whatever it has concluded from a read that failed for want of the
    /// disk or the new key ring is void.
    fn evaluate(
        &mut self,
        leading: &Leadership,
        envelope: &mut Envelope,
        batch: &mut Batch,
        local_locks: &LocalLocks,
        thread: ThreadKind,
    ) -> Result<Change, Stopped> {
        let evaluator = self
            .evaluator
            .as_deref_mut()
            .expect("the evaluator is created before each batch");
        // The thread was chosen before the batch, during which further commands may have come up.
        if thread == ThreadKind::Shared && evaluator.may_run_long(&envelope.command) {
            return Err(Deferral::OwnThread.into());
        }
        split::check_slots(&envelope.command, &leading.head)?;
        if let Some(run) = &envelope.run
            && !run.may_commit(&self.open, leading.term, leading.sealer.as_deref())
        {
            return Err(Deferral::NewTransaction.into());
        }

        let memory = MemoryView::new(&self.state);
        let scheduling = CommandScheduling {
            thread,
            memory,
            has_requested_thread: Cell::new(false),
            local_locks,
        };
        let state = StateView(&self.state);
        let applied: &dyn View = if thread == ThreadKind::Shared {
            &scheduling.memory
        } else {
            &state
        };
        let view = leading.overlay.over(applied);
        let outcome = run_command(
            evaluator,
            envelope,
            &view,
            leading.head,
            &self.limits,
            &scheduling,
            batch,
        );

        if scheduling.needs_own_thread() {
            assert_eq!(
                thread,
                ThreadKind::Shared,
                "a command has asked for the thread that it has"
            );
            return Err(Deferral::OwnThread.into());
        }
        if leading.has_old_keys(&self.state) {
            return Err(Deferral::KeyRing.into());
        }
        outcome
    }

    /// Adds a command's effects to the batch and the overlay. If this fails, it has changed
    /// neither.
    fn add_to_batch(
        &self,
        leading: &mut Leadership,
        envelope: &Envelope,
        batch: &mut Batch,
        change: Change,
    ) -> Result<Reply, Failure> {
        let Change {
            evaluated,
            mut effects,
            remote_effects,
            mut head,
        } = change;
        let command = &*envelope.command;
        let sealer = leading.sealer.as_deref();

        let (procedure, library_version) = evaluated.procedure.unwrap_or_default();
        let writes = !effects.is_empty() || !remote_effects.is_empty();
        let mut record = writes.then(|| pb::CommandRecord {
            procedure,
            library_version,
            ..record_of(command)
        });
        if let (Some(run), Some(record)) = (&envelope.run, &mut record)
            && !remote_effects.is_empty()
        {
            let sealed = self.seal(sealer, command, &remote_effects)?;
            let remote_effects = sealed.map_or(remote_effects, |sealed| sealed.effects);
            let commit_record = run.commit(remote_effects, record, &mut head);
            effects.extend(commit_record);
        }
        let sealed = self.seal(sealer, command, &effects)?;

        if head.own_slots != leading.head.own_slots {
            if let Some(Kind::SplitShard(request)) = &command.kind {
                batch.new_shard_head = Some(split::new_head(request, head)?.effect());
            }
            batch.own_slots = head.own_slots;
        }
        leading.head = head;
        leading.overlay.push(leading.sequence + 1, &effects);

        let effect_count = effects.len() as u32;
        let Sealed {
            effects,
            generations,
        } = sealed.unwrap_or(Sealed {
            effects,
            generations: Default::default(),
        });
        batch
            .commands
            .extend(record.map(|record| pb::CommandRecord {
                effect_count,
                generations,
                ..record
            }));
        batch.bytes += effects.iter().map(effect_bytes).sum::<usize>();
        batch.effects.extend(effects);
        Ok(evaluated.reply)
    }

    /// Returns `None` unless the cluster encrypts.
    fn seal(
        &self,
        sealer: Option<&dyn Sealer>,
        command: &pb::Command,
        effects: &[pb::Effect],
    ) -> Result<Option<Sealed>, Failure> {
        let evaluator = self
            .evaluator
            .as_deref()
            .expect("the evaluator is created before each batch");
        self.state
            .cipher()
            .map(|_| seal(sealer, evaluator, command, effects))
            .transpose()
    }
}

/// Runs a command in a transaction of its own, which respects users' locks and the ends of the
/// shard.
fn run_command(
    evaluator: &mut dyn Evaluator,
    envelope: &mut Envelope,
    view: &dyn View,
    mut head: ShardHead,
    limits: &CurrentLimits,
    scheduling: &CommandScheduling<'_>,
    batch: &mut Batch,
) -> Result<Change, Stopped> {
    let _evaluating = envelope.span.enter();
    tracing::debug!("evaluate");
    let command = &envelope.command;
    if let Some(Kind::Lock(lock)) = &command.kind {
        check_users_are_free(lock, view, &head)?;
    }

    let boundary = needs_isolation(command, &head)
        .then(|| evaluator.boundary(&head))
        .transpose()?;
    envelope.boundary = boundary;
    let mut isolation =
        boundary.map(|boundary| Isolation::new(view, &head, boundary, describe(command).scope()));
    if let Some(run) = &envelope.run {
        isolation = isolation.map(|isolation| isolation.with_remote(&run.remote));
        head.revision = head.revision.max(run.remote.revision());
    }
    let mut transaction = match &isolation {
        Some(isolation) => Transaction::isolated(isolation, head, &limits.get()),
        None => Transaction::new(view, head, &limits.get()),
    };
    transaction.set_scheduling(scheduling);

    let is_prepared = envelope.preparation.is_some();
    if let Some(preparation) = envelope.preparation.take() {
        preparation.deliver();
    }
    let attempt = Attempt {
        thread: scheduling.thread,
        is_prepared,
        may_yield: envelope.yields < YIELDS_MAX,
    };
    let cpu_before = envelope.run.as_ref().map(|_| threads::cpu_time());
    let outcome = evaluator.evaluate(command, &mut transaction, attempt);

    // A call that an operator has killed must not run again.
    let was_killed =
        matches!(&outcome, Err(Stopped::Failed(failure)) if failure.reason == Reason::CallKilled);
    if let Some(boundary) = boundary.filter(|_| !was_killed)
        && let Some(interruption) = isolation.as_ref().and_then(Isolation::take_interruption)
    {
        let cpu = cpu_before.map_or(Duration::ZERO, |before| {
            threads::cpu_time().saturating_sub(before)
        });
        return Err(stopped_by(interruption, boundary, cpu));
    }
    batch.expiry_ms = batch.expiry_ms.max(transaction.expiry().latest_ms());

    let evaluated = outcome?;
    let (mut effects, head) = transaction.finish();
    let remote_effects = match &isolation {
        Some(isolation) if envelope.run.is_some() => isolation.take_remote_effects(&mut effects),
        _ => Vec::new(),
    };
    Ok(Change {
        evaluated,
        effects,
        remote_effects,
        head,
    })
}

fn check_users_are_free(lock: &pb::Lock, view: &dyn View, head: &ShardHead) -> Result<(), Stopped> {
    let footprint = Footprint::of_lock(lock);
    let holders = locks::against_lock(view, head.lock_buckets, lock.transaction_id, &footprint)?;
    if holders.is_empty() {
        return Ok(());
    }
    let mut blocked = Blocked {
        footprint,
        ..Blocked::default()
    };
    blocked.add_holders(&holders);
    Err(Deferral::UserLocks(blocked).into())
}

/// `cpu` is the processor time of the discarded run.
fn stopped_by(interruption: Interruption, boundary: Boundary, cpu: Duration) -> Stopped {
    match interruption {
        Interruption::Blocked(blocked) => Deferral::UserLocks(blocked).into(),
        Interruption::Incomplete(mut needs) if boundary.is_open => {
            needs.cpu = cpu;
            Deferral::OtherShards {
                needs,
                home_slot: boundary.slots.first,
            }
            .into()
        }
        Interruption::Incomplete(_) => Failure::cross_shard().into(),
    }
}

/// Whether a command may meet a lock, or need another shard.
#[inline]
fn needs_isolation(command: &pb::Command, head: &ShardHead) -> bool {
    match command.kind {
        Some(Kind::Put(_) | Kind::Delete(_) | Kind::Increment(_)) => head.lock_buckets != 0,
        _ => describe(command).properties().isolated,
    }
}

fn time_taken(measured: Duration, thread: ThreadKind) -> Duration {
    if thread == ThreadKind::Own
        && threads::are_simulated()
        && rand::random_ratio(1, SIMULATED_SLOW_ONE_IN)
    {
        return TIME_SLICE;
    }
    measured
}

impl Batch {
    fn has_room(&self) -> bool {
        self.replies.len() < BATCH_COMMANDS_MAX
            && self.bytes < BATCH_BYTES_TARGET
            && self.own_slots.is_none()
    }

    fn add_reply(&mut self, envelope: Envelope, result: Result<Reply, Failure>) {
        self.first.get_or_insert(envelope.command);
        self.replies.push(PendingReply {
            reply_to: envelope.reply_to,
            result,
            span: envelope.span,
        });
    }

    /// Later leaders need to know which catalog index the shard requires, so a new index must be
    /// stored even if there are no other effects. They also need the clock if a reply treats a
    /// value as expired that has not expired according to the stored clock. In all other cases, a
    /// batch without effects stores nothing.
    fn store_head_if_needed(&mut self, leading: &mut Leadership, before: &ShardHead) {
        let required =
            |head: &ShardHead| (head.catalog_index, head.security_index, head.next_timer_ms);
        let relies_on_clock = self.expiry_ms > leading.stored_clock_ms;
        let must_store = !self.effects.is_empty()
            || required(&leading.head) != required(before)
            || relies_on_clock;

        // A batch without replies is not proposed.
        if must_store && !self.replies.is_empty() {
            self.effects.push(leading.head.effect());
            leading.stored_clock_ms = leading.head.clock_ms;
        }
    }
}

/// Whether a failure is independent of the state that the command read, because the call was
/// stopped or never ran. If so, the reply need not wait for a commit. Nor should it: if leadership
/// were lost before the commit, the command would be forwarded and run again.
pub fn is_final(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::CallKilled
            | Reason::CallTimeout
            | Reason::CallMemory
            | Reason::ProcedureSuspended
            | Reason::LibraryBusy
            | Reason::Quarantined
            | Reason::ShareExceeded
            | Reason::LibraryBudgetExceeded
    )
}

fn effect_bytes(effect: &pb::Effect) -> usize {
    effect.key.len()
        + if let Some(pb::effect::Change::Put(value)) = &effect.change {
            value.len()
        } else {
            0
        }
}
