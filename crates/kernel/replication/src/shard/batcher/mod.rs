//! Fills one batch: evaluates the commands that the scheduler chooses, and collects their effects.
//! Each command sees the shard's applied state, the effects in flight (proposed, but not applied
//! yet), and the effects of earlier commands in its batch.
//!
//! For example, four commands leave this in a [`Batch`]:
//!
//! ```text
//! command                          effects    record      reply
//! put a 1                          a=1        1 effect    done
//! increment a                      a=2        1 effect    2
//! a call that fails                none       none        its error
//! put b 7, but b is locked         none       none        none: the scheduler keeps the command
//! (the end of the batch)           the commands' sessions, and the head
//! ```
//!
//! Invariants:
//! - A command's effects join the overlay and the batch together, or neither of them. If it has a
//!   request id, that joins the batch's sessions at the same moment.
//! - A batch with effects has a reply, and is therefore proposed.
//! - A command that changes the shard's slots is the last of its batch.

mod batch;
mod run;
mod thread_choice;

use std::any::Any;
use std::cell::Cell;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::sessions::{OpenSessions, Remembered, SmallReplies};
use cirrus_kv::users::tag_index;
use cirrus_kv::{Deferral, Scheduling, ShardHead, ViewError, effect, record_of, split};
use cirrus_platform::threads;
use cirrus_proto::cipher::Sealer;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Reply, reply};
use cirrus_proto::limits::{CurrentLimits, Limits};
use cirrus_proto::v1::Cause;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::ShardState;
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::run::run_command;
use self::thread_choice::thread_for;
use crate::health::clock::ShardClock;
use crate::shard::batch_time::BatchTime;
use crate::shard::command_view::{CommandView, Obstacle};
use crate::shard::evaluator::{Evaluated, Evaluator, ThreadKind};
use crate::shard::mailbox::{CommandResult, Envelope};
use crate::shard::prefetches;
use crate::shard::scheduler::{Grants, LocalLocks, Scheduler, TIME_SLICE};
use crate::shard::sealing::{Sealed, seal};
use crate::shard::term::Leadership;
use crate::shard::transactions::open::OpenTransactions;
use crate::state_view::StateView;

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
    pub(crate) first_command: Option<Arc<pb::Command>>,
    /// The shard's slots, if the last command has changed them, and the new shard's head if that
    /// command was a split.
    pub(crate) own_slots: Option<pb::OwnSlots>,
    pub(crate) new_shard_head: Option<pb::Effect>,
    /// Whether one of its commands needs a log entry even without effects.
    needs_entry: bool,
    /// The limits of all its commands.
    limits: Limits,
    /// The sessions that the batch writes at its end.
    sessions: OpenSessions,
    /// The size of the keys and values that the commands write, and of their replies.
    bytes: usize,
    /// The latest expiry time that a command has checked and found to have passed.
    expiry_ms: u64,
    pub(crate) evaluated_in: Duration,
    /// The number of commands that a split would turn into transactions across shards.
    cut_by_split: usize,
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
    pub(super) make_evaluator: EvaluatorFactory,
    /// Created when it is first needed in a term, and again after a panic.
    pub(super) evaluator: Option<Box<dyn Evaluator>>,
    pub(super) state: Arc<ShardState>,
    pub(super) clock: Arc<ShardClock>,
    pub(super) limits: CurrentLimits,
    pub(super) open: OpenTransactions,
    /// Whether the last batch ended at a command that needs the shard's thread.
    pub(super) needs_own_thread: bool,
    /// How long a simulated disk has made the last batch wait.
    pub(super) simulated_wait: Cell<Duration>,
}

/// A command that is done, before it joins its batch.
struct Change {
    evaluated: Evaluated,
    effects: Vec<pb::Effect>,
    /// What it writes in other shards.
    remote_effects: Vec<pb::Effect>,
    /// What it adds to the batch's sessions.
    remembered: Option<Remembered>,
    head: ShardHead,
}

/// Why a command is not done.
enum Stopped {
    /// Its client gets this error.
    Failed(Failure),
    /// It cannot run now, or not here. The shard's scheduler takes it.
    Deferred(Box<Deferral>),
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Self {
        Stopped::Failed(failure)
    }
}

impl From<Deferral> for Stopped {
    fn from(deferral: Deferral) -> Self {
        Stopped::Deferred(Box::new(deferral))
    }
}

/// What one evaluation learns from the scheduler.
struct CommandScheduling<'a> {
    thread: ThreadKind,
    applied: CommandView<'a>,
    local_locks: &'a LocalLocks,
    grants: &'a Grants,
    clock: &'a ShardClock,
}

impl Scheduling for CommandScheduling<'_> {
    fn is_thread_shared(&self) -> bool {
        self.thread == ThreadKind::Shared
    }

    fn needs_own_thread(&self) -> bool {
        matches!(self.applied.obstacle(), Some(Obstacle::SharedThread))
    }

    fn needs_prefetch(&self) -> bool {
        matches!(self.applied.obstacle(), Some(Obstacle::Miss(_)))
    }

    fn may_prefetch(&self) -> bool {
        self.applied.may_prefetch()
    }

    fn forbid_prefetches(&self) {
        self.applied.forbid_prefetches();
    }

    fn expect_value(&self, key: &[u8]) -> Result<(), ViewError> {
        self.applied.expect_value(key)
    }

    fn read_ahead(&self, table: pb::Table, start: &[u8], end: &[u8]) -> Result<(), ViewError> {
        self.applied.read_ahead(table, start, end)
    }

    fn is_locked(&self, key: &[u8]) -> bool {
        self.local_locks.holder(key).is_some()
    }

    fn node_time_us(&self) -> Option<u64> {
        // A simulated disk only takes its time after the batch, but a sweep must see it pass.
        let waited_us = self.applied.simulated_wait().as_micros() as u64;
        Some(self.clock.node_time_us().saturating_add(waited_us))
    }
}

/// Runs `work`. If it panics, returns the panic's message.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    // A panic may leave the transaction and the evaluator half changed. That is safe, since both
    // are dropped afterwards.
    catch_unwind(AssertUnwindSafe(work)).map_err(panic_message)
}

fn panic_message(payload: Box<dyn Any + Send>) -> String {
    if let Some(text) = payload.downcast_ref::<String>() {
        return text.clone();
    }
    if let Some(text) = payload.downcast_ref::<&str>() {
        return (*text).to_owned();
    }
    "no message".to_owned()
}

/// Returns the answer to a command that has panicked.
pub(super) fn fault() -> Failure {
    Failure::internal(
        "the request failed because of an internal error, and nothing was written; see the node's \
         log",
    )
}

impl Batcher {
    /// Returns the thread that the next batch needs. Creates the evaluator if there is none.
    pub(super) fn choose_thread(&mut self, scheduler: &Scheduler) -> Result<ThreadKind, Failure> {
        let was_requested = std::mem::take(&mut self.needs_own_thread);
        let chosen = catch_panic(|| {
            let evaluator = self
                .evaluator
                .get_or_insert_with(|| (self.make_evaluator)());
            if was_requested {
                return ThreadKind::Own;
            }
            thread_for(&**evaluator, scheduler)
        });

        chosen.map_err(|panic| {
            let shard_id = self.shard_id;
            Failure::internal(format!(
                "shard {shard_id} cannot run commands because of a panic: {panic}; report this as \
                 a bug"
            ))
        })
    }

    /// Drops the evaluator, since its state is unknown after a panic.
    fn discard_evaluator(&mut self, panic: &str) {
        metrics::counter!("cirrus_evaluator_panics_total", "shard" => self.shard_id.to_string())
            .increment(1);
        tracing::error!(
            shard = self.shard_id,
            panic,
            "a command panicked and failed, but the shard keeps running; report this as a bug"
        );

        let evaluator = self.evaluator.take();
        if let Err(panic) = catch_panic(move || drop(evaluator)) {
            tracing::error!(
                shard = self.shard_id,
                panic,
                "the cleanup after a command's panic also panicked; report this as a bug"
            );
        }
    }

    /// Evaluates commands until the batch is full, its time is up, or no command may run.
    pub(super) fn fill_batch(&mut self, input: &mut BatchInput, thread: ThreadKind) -> Batch {
        let BatchInput { leading, scheduler } = input;
        debug_assert!(
            !leading.broken,
            "nothing is evaluated on top of a failed proposal"
        );

        // The clock is read only once, so all commands of a batch see the same time.
        leading.head.advance_to(self.clock.now());
        scheduler.set_clock(leading.head.clock_ms);
        tag_index::begin_if_empty(
            &mut leading.head,
            &leading.overlay.over(&StateView(&self.state)),
        );
        let head_before = leading.head;

        let started = Instant::now();
        let mut time = BatchTime::start(started, thread, scheduler.runnable_count());

        let simulated_time = threads::simulated_command_time();
        let mut now = started;
        let mut batch = Batch {
            limits: self.limits.get(),
            sessions: self.open_sessions(),
            ..Batch::default()
        };
        while batch.has_room() && time.allows_more(now) {
            let Some(mut envelope) = scheduler.next(now) else {
                break;
            };
            let outcome = catch_panic(|| {
                let change =
                    self.evaluate(leading, &mut envelope, &mut batch, scheduler, thread)?;
                let mut reply = self.add_to_batch(leading, &envelope, &mut batch, change)?;
                leading.report_last_write(&envelope.command, &mut reply);
                Ok(reply)
            });

            let command_started = now;
            now = match simulated_time {
                Some(took) => now + took,
                None => Instant::now(),
            };
            scheduler.charge(&envelope, time_taken(now - command_started, thread));

            let flow = match outcome {
                Ok(outcome) => self.handle_outcome(envelope, outcome, scheduler, &mut batch),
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

        let replies = batch.replies.iter_mut();
        scheduler.close_grants(replies.filter_map(|reply| reply.result.as_mut().ok()));
        batch.store_sessions(leading);
        batch.store_head_if_needed(leading, &head_before);
        batch.evaluated_in = now - started;
        debug_assert!(
            batch.effects.is_empty() || batch.first_command.is_some(),
            "a batch with effects has a reply"
        );
        batch
    }

    /// Returns the sessions of a new batch.
    fn open_sessions(&self) -> OpenSessions {
        let small_replies = match self.state.cipher() {
            Some(_) => SmallReplies::OwnRecords,
            None => SmallReplies::Inline,
        };
        OpenSessions::new(small_replies)
    }

    /// Acts on a command's outcome. Breaks if the batch must end.
    fn handle_outcome(
        &mut self,
        envelope: Box<Envelope>,
        outcome: Result<Reply, Stopped>,
        scheduler: &mut Scheduler,
        batch: &mut Batch,
    ) -> ControlFlow<()> {
        match outcome {
            Ok(mut reply) => {
                self.report_open_transaction(&envelope.command, &mut reply);
                scheduler.complete(&envelope, &mut reply);
                batch.add_reply(*envelope, Ok(reply));
            }
            Err(Stopped::Failed(failure)) if is_final(failure.reason) => {
                scheduler.fail(envelope, failure);
            }
            Err(Stopped::Failed(failure)) => {
                // The failure may rest on effects in flight, so it waits for the commit as well.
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

    /// Adds to the reply of a `Resolve` whether the transaction is still open, which the state does
    /// not show.
    #[inline]
    fn report_open_transaction(&self, command: &pb::Command, reply: &mut Reply) {
        if let Some(Kind::Resolve(resolve)) = &command.kind
            && let Some(reply::Kind::Resolution(resolution)) = &mut reply.kind
        {
            resolution.is_open =
                resolution.commit.is_none() && self.open.contains(resolve.transaction_id);
        }
    }

    /// Evaluates one command against the applied state and the overlay, without changing either.
    fn evaluate(
        &mut self,
        leading: &Leadership,
        envelope: &mut Envelope,
        batch: &mut Batch,
        scheduler: &Scheduler,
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
            && !run.may_commit(leading, envelope.preparation.is_some())
        {
            return Err(Deferral::NewTransaction.into());
        }

        let discardable_time = if self.state.is_disk_slow() {
            prefetches::time_left(envelope)
        } else {
            None
        };
        let scheduling = CommandScheduling {
            thread,
            applied: CommandView::new(&self.state, thread, discardable_time, &self.simulated_wait),
            local_locks: scheduler.local_locks(),
            grants: scheduler.grants(),
            clock: &self.clock,
        };
        let view = leading.overlay.over(&scheduling.applied);
        let outcome = run_command(evaluator, envelope, &view, leading.head, &scheduling, batch);

        if matches!(&outcome, Err(Stopped::Failed(failure)) if failure.is_kill()) {
            return outcome;
        }

        // A read may have failed only because it needed the disk, or a newer key ring. Whatever
        // the run has made of that is meaningless.
        let deferral = match scheduling.applied.obstacle() {
            Some(Obstacle::Miss(miss)) => {
                let took = scheduling.applied.run_time();
                prefetches::deferral(miss, took, envelope, evaluator, scheduler, &self.state)
            }
            Some(Obstacle::SharedThread) => Deferral::OwnThread,
            None if leading.has_old_keys(&self.state) => Deferral::KeyRing,
            None => return outcome,
        };
        Err(deferral.into())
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
        debug_assert!(
            batch.own_slots.is_none(),
            "a change of the slots ends the batch"
        );
        let Change {
            evaluated,
            mut effects,
            remote_effects,
            remembered,
            mut head,
        } = change;
        let command = &*envelope.command;
        let sealer = leading.sealer.as_deref();

        // The history only lists commands that write, if only to their sessions. It also lists a
        // split, since a restore can only stop before a listed command.
        let changes_slots = head.own_slots != leading.head.own_slots;
        let has_effects = !effects.is_empty() || !remote_effects.is_empty();
        let has_writes = has_effects || remembered.is_some() || changes_slots;
        let mut record = if has_writes {
            Some(command_record(command, evaluated.procedure))
        } else {
            None
        };

        // What a transaction writes in other shards is stored here, in its commit record.
        if !remote_effects.is_empty()
            && let Some(run) = &envelope.run
            && let Some(record) = &mut record
        {
            let sealed = self.seal(sealer, command, &remote_effects)?;
            let remote_writes = match sealed {
                Some(sealed) => sealed.effects,
                None => remote_effects.clone(),
            };
            let commit_effects = run.commit(&effects, remote_writes, record, &mut head);
            effects.extend(commit_effects);
        }
        let sealed = self.seal(sealer, command, &effects)?;
        let expiries = match &record {
            Some(record) => self.missed_expiries(sealer, command, record, &effects, &head)?,
            None => None,
        };

        if changes_slots {
            if let Some(Kind::SplitShard(request)) = &command.kind {
                let new_shard_head = split::new_head(request, head)?;
                batch.new_shard_head = Some(new_shard_head.effect());
            }
            batch.own_slots = head.own_slots;
        }

        // Nothing fails from here on. The overlay gets the effects unsealed, for later commands to
        // read, under the sequence number that this batch's proposal will have.
        leading.head = head;
        leading.overlay.push(leading.sequence + 1, &effects);
        leading.note_writes(&effects);
        if let Some(run) = &envelope.run {
            run.pass_on(&remote_effects, leading);
        }

        // Only the log needs these removals, since the command writes the same keys.
        if let Some(expiries) = expiries {
            batch.commands.push(pb::CommandRecord {
                cause: Cause::Expiry.into(),
                effect_count: expiries.effects.len() as u32,
                generations: expiries.generations,
                ..pb::CommandRecord::default()
            });
            batch.add_effects(expiries.effects);
        }

        let logged = sealed.unwrap_or(Sealed {
            effects,
            generations: Vec::new(),
        });
        if let Some(mut record) = record {
            record.effect_count = logged.effects.len() as u32;
            record.generations = logged.generations;
            if let Some(remembered) = remembered {
                record.session_number = batch.sessions.add(command, remembered);
            }
            batch.commands.push(record);
        }
        batch.add_effects(logged.effects);
        Ok(evaluated.reply)
    }

    /// Returns the removals of the expired values that a command replaces, if there are any. They
    /// precede the command in the log, as if a sweep had come just in time.
    fn missed_expiries(
        &self,
        sealer: Option<&dyn Sealer>,
        command: &pb::Command,
        record: &pb::CommandRecord,
        effects: &[pb::Effect],
        head: &ShardHead,
    ) -> Result<Option<Sealed>, Failure> {
        // A transaction that has extended a TTL in time may reach this shard after the old expiry.
        let written_at_ms = match record.committed_at_ms {
            0 => head.clock_ms,
            committed_at_ms => committed_at_ms,
        };
        let removals = effect::missed_expiries(effects, written_at_ms);
        if removals.is_empty() || record.cause() == Cause::Maintenance {
            return Ok(None);
        }

        let sealed = self.seal(sealer, command, &removals)?;
        Ok(Some(sealed.unwrap_or(Sealed {
            effects: removals,
            generations: Vec::new(),
        })))
    }

    /// Returns the effects with users' data sealed; `None` unless the cluster encrypts.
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
        if self.state.cipher().is_none() {
            return Ok(None);
        }

        let sealed = seal(sealer, evaluator, command, effects)?;
        Ok(Some(sealed))
    }
}

/// Describes a command for the history. `procedure` is the name and library version of the
/// procedure that ran, if any.
#[inline]
fn command_record(command: &pb::Command, procedure: Option<(String, u64)>) -> pb::CommandRecord {
    let (procedure, library_version) = procedure.unwrap_or_default();
    pb::CommandRecord {
        procedure,
        library_version,
        ..record_of(command)
    }
}

/// Returns the time that a command is charged for. See [`SIMULATED_SLOW_ONE_IN`].
fn time_taken(measured: Duration, thread: ThreadKind) -> Duration {
    if thread == ThreadKind::Own
        && threads::are_simulated()
        && rand::random_ratio(1, SIMULATED_SLOW_ONE_IN)
    {
        return TIME_SLICE;
    }
    measured
}

/// Whether a failure is independent of the state that the command read, because the call was
/// stopped or never ran. If so, the reply need not wait for a commit. Nor should it: if leadership
/// were lost before the commit, the command would be forwarded and run again.
pub fn is_final(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::CallKilled
            | Reason::SqlKilled
            | Reason::CallTimeout
            | Reason::CallMemory
            | Reason::ProcedureSuspended
            | Reason::LibraryBusy
            | Reason::Quarantined
            | Reason::ShareExceeded
            | Reason::LibraryBudgetExceeded
    )
}
