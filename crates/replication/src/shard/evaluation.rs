//! Evaluates the waiting commands and collects their effects in one batch. Each command sees the shard's applied state, the effects in
//! flight (proposed, but not applied yet), and the effects of earlier commands in its batch.
//!
//! If all commands of a batch are expected to be quick, they are evaluated on the executor's thread, since moving a batch to another thread
//! costs more than evaluating most commands. But the executor's thread belongs to the runtime, whose threads also carry heartbeats and must
//! not wait for users' code. A batch with a command that may run long is therefore evaluated on the shard's own thread: it moves there with
//! everything that evaluation needs, and returns afterwards. If a command turns out to be slow on the executor's thread, or needs the disk,
//! which may hang, it is stopped and evaluated again on the shard's thread.
//!
//! If a command panics, its client gets a final error, so that the command is not sent again to the next leader. The evaluator is dropped,
//! and the next batch gets a new one. If the evaluator cannot be created or the thread cannot be started, the executor ends, and its group
//! is restarted ([decision 28](../../../../docs/decisions/0028-a-panic-costs-its-command.md)).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

use cirrus_engine::transactions::Isolation;
use cirrus_engine::{ShardHead, Transaction, View, describe, record_of, split};
use cirrus_machine::threads;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::Reply;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::limits::CurrentLimits;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::ShardState;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::health::clock::ShardClock;
use crate::shard::evaluator::{Evaluator, Preparation, Prepared, Stopped, ThreadKind};
use crate::shard::mailbox::{CommandResult, Envelope};
use crate::shard::queue::Queue;
use crate::shard::sealing::seal;
use crate::shard::term::Leadership;
use crate::shard::transactions::conflicts::{Conflicts, Obstacle};
use crate::shard::transactions::parking::Parking;
use crate::state_view::{MemoryView, SnapshotView, StateView};

/// Maximum number of commands in one proposal.
const BATCH_COMMANDS_MAX: usize = 512;
/// A batch takes no further command once its effects have reached this size, in bytes.
const BATCH_BYTES_TARGET: usize = 1024 * 1024;
/// A batch on a runtime thread takes no further command once its evaluation has taken this long.
const SHARED_TIME_TARGET: Duration = Duration::from_millis(2);
/// A batch on the shard's own thread takes no further command once its evaluation has taken this long.
pub(crate) const OWN_TIME_TARGET: Duration = Duration::from_millis(10);

/// After a command that has taken this long, the commands that arrived in the meantime go before its user's next ones.
const SLOW_COMMAND: Duration = Duration::from_millis(20);
/// A command whose preparation was outdated this often holds its shard up instead, so that it does not starve.
const YIELDS_MAX: u8 = 3;

/// The results of the commands that were evaluated for one proposal.
pub(crate) struct Batch {
    pub(crate) effects: Vec<pb::Effect>,
    pub(crate) commands: Vec<pb::CommandRecord>,
    pub(crate) replies: Vec<PendingReply>,
    /// The shard's slots, if the last command has changed them, and the new shard's head if that command was a split.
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

/// The part of the executor's data that evaluating a batch requires. It moves to the evaluating thread and back.
pub(crate) struct BatchInput {
    pub(crate) leading: Leadership,
    pub(crate) waiting: Queue,
}

/// Creates a shard's evaluator.
pub(crate) type EvaluatorFactory = Arc<dyn Fn() -> Box<dyn Evaluator> + Send + Sync>;

/// The error that is returned if evaluation cannot continue.
pub(crate) struct EvaluationError {
    pub(crate) failure: Failure,
    /// The commands that are still waiting. Empty if they were lost as well.
    pub(crate) waiting: Queue,
}

/// Evaluates a shard's batches, one at a time.
pub(crate) struct Evaluation {
    shard_id: u32,
    state: Arc<ShardState>,
    limits: CurrentLimits,
    /// `None` while the shard's thread uses it, and also after an error has destroyed it ([`EvaluationError`]).
    batcher: Option<Box<Batcher>>,
    /// The shard's own thread. It is started for the first batch that may run long, and ends when this sender is dropped.
    own_thread: Option<mpsc::Sender<Job>>,
}

/// Fills batches. It has the evaluator, and everything else that this needs except the commands.
struct Batcher {
    shard_id: u32,
    make: EvaluatorFactory,
    /// Created when it is first needed, and again after a panic.
    evaluator: Option<Box<dyn Evaluator>>,
    state: Arc<ShardState>,
    clock: Arc<ShardClock>,
    limits: CurrentLimits,
    conflicts: Conflicts,
    /// Whether the last batch ended at a command that needs the shard's thread.
    has_deferred: bool,
}

/// A batch to evaluate on the shard's thread.
struct Job {
    batcher: Box<Batcher>,
    input: BatchInput,
    done: oneshot::Sender<(Box<Batcher>, BatchInput, Batch)>,
}

impl Evaluation {
    pub(crate) fn new(
        shard_id: u32,
        make: EvaluatorFactory,
        state: Arc<ShardState>,
        clock: Arc<ShardClock>,
        limits: CurrentLimits,
        conflicts: Conflicts,
    ) -> Self {
        let batcher = Batcher {
            shard_id,
            make,
            evaluator: None,
            state: state.clone(),
            clock,
            limits: limits.clone(),
            conflicts,
            has_deferred: false,
        };
        Evaluation { shard_id, state, limits, batcher: Some(Box::new(batcher)), own_thread: None }
    }

    /// Runs a slow command's preparation on another thread. It sees a snapshot of the state, and the effects that are in flight now. If the
    /// preparation fails, the command is evaluated without it, and then shows the problem to its client.
    pub(crate) fn prepare(
        &self,
        leading: &Leadership,
        preparation: Preparation,
        done: impl FnOnce(Option<Prepared>) + Send + 'static,
    ) {
        let (state, limits, overlay, head) =
            (self.state.clone(), self.limits.get(), leading.overlay.clone(), leading.head);
        let shard = self.shard_id;
        let prepare = move || {
            let pinned = state.pin();
            let view = SnapshotView(pinned.snapshot(), state.cipher());
            catch_panic(|| preparation(&mut Transaction::new(&overlay.over(&view), head, &limits)))
        };
        threads::spawn_blocking(move || {
            done(prepare().inspect_err(|error| tracing::error!(shard, error, "preparing a slow command failed")).ok());
        });
    }

    /// Evaluates waiting commands for the next proposal, in order. Adds their effects to the overlay, where later commands see them.
    ///
    /// # Errors
    /// If the shard's evaluator cannot be created, or if its thread cannot be started or panics.
    pub(crate) async fn next_batch(&mut self, mut input: BatchInput) -> Result<(BatchInput, Batch), EvaluationError> {
        let panicked = |shard_id| EvaluationError {
            failure: Failure::internal(format!("the thread that evaluates for shard {shard_id} panicked")),
            waiting: Queue::default(),
        };
        let Some(mut batcher) = self.batcher.take() else { return Err(panicked(self.shard_id)) };
        match batcher.needs_thread(&input.waiting) {
            // A simulation has no other threads, so it runs everything here.
            Ok(needs_thread) if !needs_thread || threads::are_simulated() => {
                let thread = if needs_thread { ThreadKind::Own } else { ThreadKind::Shared };
                let batch = batcher.fill_batch(&mut input, thread);
                // Another leader may take over while commands are evaluated.
                threads::simulated_delay().await;
                self.batcher = Some(batcher);
                return Ok((input, batch));
            }
            Ok(_) => {}
            Err(failure) => return Err(EvaluationError { failure, waiting: input.waiting }),
        }
        let jobs = match &self.own_thread {
            Some(jobs) => jobs,
            None => match start_thread(self.shard_id) {
                Ok(jobs) => self.own_thread.insert(jobs),
                Err(failure) => return Err(EvaluationError { failure, waiting: input.waiting }),
            },
        };
        let (done, evaluated) = oneshot::channel();
        jobs.send(Job { batcher, input, done }).map_err(|_| panicked(self.shard_id))?;
        let (batcher, input, batch) = evaluated.await.map_err(|_| panicked(self.shard_id))?;
        self.batcher = Some(batcher);
        Ok((input, batch))
    }
}

fn start_thread(shard_id: u32) -> Result<mpsc::Sender<Job>, Failure> {
    let (sender, jobs) = mpsc::channel::<Job>();
    let serve = move || {
        for Job { mut batcher, mut input, done } in jobs {
            let batch = batcher.fill_batch(&mut input, ThreadKind::Own);
            // If this fails, the executor was stopped. Dropping the batch then closes its reply channels, so its clients get an error.
            let _ = done.send((batcher, input, batch));
        }
    };
    threads::spawn(format!("shard-{shard_id}"), serve)
        .map_err(|error| Failure::internal(format!("no thread for shard {shard_id}: {error}")))?;
    Ok(sender)
}

/// Runs `what`. If it panics, returns the panic's message.
fn catch_panic<T>(what: impl FnOnce() -> T) -> Result<T, String> {
    // A panic may leave the transaction and the evaluator half changed. That is safe, since both are dropped afterwards.
    catch_unwind(AssertUnwindSafe(what)).map_err(|payload| {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned()
    })
}

impl Batcher {
    /// Whether any of the next batch's commands needs the shard's thread. Creates the evaluator if there is none.
    fn needs_thread(&mut self, waiting: &Queue) -> Result<bool, Failure> {
        let answer = catch_panic(|| {
            let evaluator = self.evaluator.get_or_insert_with(|| (self.make)());
            std::mem::take(&mut self.has_deferred)
                || waiting.ready().take(BATCH_COMMANDS_MAX).any(|envelope| evaluator.may_run_long(&envelope.command))
        });
        answer.map_err(|panic| {
            Failure::internal(format!("the evaluator of shard {} does not start: {panic}", self.shard_id))
        })
    }

    /// Drops the evaluator, since its state is unknown after a panic.
    fn discard_evaluator(&mut self, panic: &str) {
        metrics::counter!("cirrus_evaluator_panics_total", "shard" => self.shard_id.to_string()).increment(1);
        tracing::error!(shard = self.shard_id, panic, "a command panicked; the next ones get a new evaluator");
        let evaluator = self.evaluator.take();
        if let Err(panic) = catch_panic(move || drop(evaluator)) {
            tracing::error!(shard = self.shard_id, panic, "dropping the evaluator panicked as well");
        }
    }

    fn fill_batch(&mut self, input: &mut BatchInput, thread: ThreadKind) -> Batch {
        let started = Instant::now();
        let BatchInput { leading, waiting } = input;
        let mut batch = Batch::new();
        leading.head.advance_to(self.clock.now());
        let required = |head: &ShardHead| (head.catalog_index, head.security_index, head.next_timer_ms);
        let required_before = required(&leading.head);
        while batch.replies.len() < BATCH_COMMANDS_MAX && batch.bytes < BATCH_BYTES_TARGET && batch.own_slots.is_none()
        {
            // All replies of a batch wait until the whole batch is applied. End the batch after some time, so that slow commands do not
            // delay the replies to earlier ones.
            let target = if thread == ThreadKind::Shared { SHARED_TIME_TARGET } else { OWN_TIME_TARGET };
            if started.elapsed() > target {
                break;
            }
            let Some(mut envelope) = waiting.pop() else { break };
            self.conflicts.depth.release(1);
            if !envelope.claim() {
                // The client gave up while the command waited, and has already received an error.
                continue;
            }
            if envelope.reply_to.is_closed() {
                // The client has disconnected, so nobody is waiting for the reply. Skip the command, which has had no effect yet.
                continue;
            }
            if envelope.deadline <= started {
                let text = "the deadline passed while the request waited for the shard";
                envelope.answer(Err(Failure::new(Reason::DeadlineExceeded, text)));
                continue;
            }
            let began = (thread == ThreadKind::Own).then(Instant::now);
            let evaluated =
                catch_panic(|| self.add_to_batch(leading, &mut envelope, &mut batch, &waiting.parking, thread));
            if began.is_some_and(|began| began.elapsed() > SLOW_COMMAND)
                && !matches!(evaluated, Ok(Err(Stopped::Yielded | Stopped::NeedsOwnThread)))
            {
                waiting.let_others_pass(envelope.command.clone());
            }
            let evaluated = match evaluated {
                Ok(evaluated) => evaluated,
                Err(panic) => {
                    self.discard_evaluator(&panic);
                    let text = "the request hit a fault in the node, which logged it; nothing was written";
                    envelope.answer(Err(Failure::internal(text)));
                    break;
                }
            };
            let result = match evaluated {
                Ok(Ok(mut reply)) => {
                    self.conflicts.conclude(&envelope, &mut reply, waiting);
                    Ok(reply)
                }
                Ok(Err(obstacle)) => {
                    self.conflicts.divert(envelope, *obstacle, leading.head.clock_ms, &mut waiting.parking);
                    continue;
                }
                Err(Stopped::NeedsOwnThread) if thread == ThreadKind::Shared || leading.has_old_keys(&self.state) => {
                    envelope.unclaim();
                    self.has_deferred = true;
                    self.conflicts.depth.requeue();
                    waiting.put_back(envelope);
                    break;
                }
                Err(Stopped::NeedsOwnThread) => Err(Failure::internal("a command gave up its own thread")),
                Err(Stopped::Waits) => Err(Failure::internal("a command waits for nothing")),
                Err(Stopped::Yielded) => match &mut self.evaluator {
                    Some(evaluator) => {
                        metrics::counter!("cirrus_commands_yielded_total", "shard" => self.shard_id.to_string())
                            .increment(1);
                        envelope.unclaim();
                        envelope.yields += 1;
                        self.conflicts.depth.requeue();
                        let preparation = evaluator.preparation(envelope.command.clone());
                        waiting.set_aside(envelope, preparation);
                        continue;
                    }
                    None => Err(Failure::internal("a command yielded without an evaluator")),
                },
                Err(Stopped::Failed(failure)) if is_final(failure.reason) => {
                    envelope.answer(Err(failure));
                    continue;
                }
                Err(Stopped::Failed(failure)) => Err(failure),
            };
            batch.replies.push(PendingReply { reply_to: envelope.reply_to, result, span: envelope.span });
        }
        // Later leaders need to know which catalog index the shard requires, so a new index must be stored even if there are no other
        // effects. They also need the clock if a reply treats a value as expired that has not expired according to the stored clock. In all
        // other cases, a batch without effects stores nothing.
        let relies_on_clock = batch.expiry_ms > leading.stored_clock_ms;
        let must_store = !batch.effects.is_empty() || required(&leading.head) != required_before || relies_on_clock;
        // A batch without replies is not proposed.
        if must_store && !batch.replies.is_empty() {
            batch.effects.push(leading.head.effect());
            leading.stored_clock_ms = leading.head.clock_ms;
        }
        batch.evaluated_in = started.elapsed();
        batch
    }

    /// Evaluates one command, and adds its effects to the batch and the overlay, unless it meets an obstacle.
    fn add_to_batch(
        &mut self,
        leading: &mut Leadership,
        envelope: &mut Envelope,
        batch: &mut Batch,
        parking: &Parking,
        thread: ThreadKind,
    ) -> Result<Result<Reply, Box<Obstacle>>, Stopped> {
        let _evaluating = envelope.span.enter();
        tracing::debug!("evaluate");
        let (memory, state) = (MemoryView::new(&self.state), StateView(&self.state));
        let base: &dyn View = if thread == ThreadKind::Shared { &memory } else { &state };
        let view = leading.overlay.over(base);
        let Some(evaluator) = &mut self.evaluator else {
            return Err(Failure::internal("a batch began without an evaluator").into());
        };
        let (command, sealer, mut head) = (&*envelope.command, leading.sealer.as_deref(), leading.head);
        split::check_slots(command, &head)?;
        match self.conflicts.check(envelope, (&view, &head), (leading.term, sealer), parking) {
            _ if memory.needs_disk() => return Err(Stopped::NeedsOwnThread),
            checked => {
                if let Some(obstacle) = checked? {
                    return Ok(Err(obstacle));
                }
            }
        }
        let boundary = needs_isolation(command, &head).then(|| evaluator.boundary(&head)).transpose()?;
        let mut isolation = boundary.map(|boundary| Isolation::new(&view, &head, boundary, describe(command).scope()));
        if let Some(run) = &envelope.run {
            isolation = isolation.map(|isolation| isolation.with_remote(&run.remote));
            head.revision = head.revision.max(run.remote.revision());
            // A preparation would not see the other shards' data.
            evaluator.resume(Box::new(()), false);
        } else if let Some(prepared) = envelope.prepared.take() {
            evaluator.resume(prepared, envelope.yields < YIELDS_MAX);
        }
        let limits = self.limits.get();
        let mut transaction = match &isolation {
            Some(isolation) => Transaction::isolated(isolation, head, &limits),
            None => Transaction::new(&view, head, &limits),
        };
        let cpu_before = envelope.run.as_ref().map(|_| cirrus_machine::threads::cpu_time());
        let evaluated = evaluator.evaluate(command, &mut transaction, thread);
        if memory.needs_disk() || leading.has_old_keys(&self.state) {
            return Err(Stopped::NeedsOwnThread);
        }
        let was_killed = matches!(&evaluated, Err(Stopped::Failed(failure)) if failure.reason == Reason::CallKilled);
        if let Some(boundary) = boundary.filter(|_| transaction.is_discarded() && !was_killed)
            && let Some(interruption) = isolation.as_ref().and_then(Isolation::take_interruption)
        {
            let cpu = cpu_before.map(|before| cirrus_machine::threads::cpu_time().saturating_sub(before));
            return Ok(Err(Obstacle::of_run(interruption, boundary, cpu.unwrap_or_default())?));
        }
        batch.expiry_ms = batch.expiry_ms.max(transaction.expiry().latest_ms());
        if let Some(wait) = matches!(evaluated, Err(Stopped::Waits)).then(|| evaluator.take_wait()).flatten() {
            return Ok(Err(Box::new(Obstacle::Database(wait))));
        }
        let evaluated = evaluated?;
        let (mut effects, mut head) = transaction.finish();
        let seal = |effects: &[pb::Effect]| {
            self.state.cipher().map(|_| seal(sealer, &**evaluator, command, effects)).transpose()
        };
        let (procedure, library_version) = evaluated.procedure.unwrap_or_default();
        let mut record =
            (!effects.is_empty()).then(|| pb::CommandRecord { procedure, library_version, ..record_of(command) });
        if let (Some(run), Some(isolation), Some(record)) = (&envelope.run, &isolation, &mut record)
            && let writes = isolation.take_remote_effects(&mut effects)
            && !writes.is_empty()
        {
            let writes = seal(&writes)?.map_or(writes, |sealed| sealed.effects);
            effects.append(&mut run.commit(writes, record, &mut head));
        }
        let (sealed, generations) = seal(&effects)?.map(|sealed| (sealed.effects, sealed.generations)).unzip();
        if head.own_slots != leading.head.own_slots {
            if let Some(Kind::SplitShard(request)) = &command.kind {
                batch.new_shard_head = Some(split::new_head(request, head)?.effect());
            }
            batch.own_slots = head.own_slots;
        }
        leading.head = head;
        let (effect_count, generations) = (effects.len() as u32, generations.unwrap_or_default());
        batch.commands.extend(record.map(|record| pb::CommandRecord { effect_count, generations, ..record }));
        leading.overlay.push(leading.sequence + 1, &effects);
        let effects = sealed.unwrap_or(effects);
        batch.bytes += effects.iter().map(effect_bytes).sum::<usize>();
        batch.effects.extend(effects);
        Ok(Ok(evaluated.reply))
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

impl Batch {
    fn new() -> Self {
        Batch {
            effects: Vec::new(),
            commands: Vec::new(),
            replies: Vec::new(),
            own_slots: None,
            new_shard_head: None,
            bytes: 0,
            expiry_ms: 0,
            evaluated_in: Duration::ZERO,
        }
    }
}

/// Whether a failure is independent of the state that the command read, because the call was stopped or never ran. If so, the reply need
/// not wait for a commit. Nor should it: if leadership were lost before the commit, the command would be forwarded and run again.
pub fn is_final(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::CallKilled
            | Reason::CallTimeout
            | Reason::CallMemory
            | Reason::ProcedureSuspended
            | Reason::LibraryBusy
            | Reason::ShareExceeded
            | Reason::LibraryBudgetExceeded
    )
}

fn effect_bytes(effect: &pb::Effect) -> usize {
    effect.key.len() + if let Some(pb::effect::Change::Put(value)) = &effect.change { value.len() } else { 0 }
}
