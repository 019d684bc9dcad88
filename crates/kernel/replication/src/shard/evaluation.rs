//! Chooses the threads on which batches and preparations run.
//!
//! If all commands of a batch are expected to be quick, they are evaluated on the executor's
//! thread, since moving a batch to another thread costs more than evaluating most commands. But the
//! executor's thread belongs to the runtime, whose threads also carry heartbeats and must not wait
//! for users' code. A batch with a command that may run long is therefore evaluated on the shard's
//! own thread: it moves there with everything that evaluation needs, and returns afterwards. So
//! does a batch of many calls, which then uses a second processor. If a command turns out to be
//! slow on the executor's thread, it is stopped and evaluated again on the shard's thread.
//! `command_view` says what happens if it needs the disk, which may hang.
//!
//! If a command panics, its client gets a final error, so that the command is not sent again to the
//! next leader. The evaluator is dropped, and the next batch gets a new one. If the evaluator
//! cannot be created or the thread cannot be started, the executor ends, and its group is
//! restarted.

use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use cirrus_kv::transactions::{Interruption, Isolation};
use cirrus_kv::{ShardHead, Transaction, View, describe};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::limits::{CurrentLimits, Limits};
use cirrus_storage::ShardState;
use tokio::sync::oneshot;

use crate::health::clock::ShardClock;
use crate::shard::batcher::{Batch, BatchInput, Batcher, EvaluatorFactory, catch_panic, fault};
use crate::shard::evaluator::ThreadKind;
use crate::shard::mailbox::Mailbox;
use crate::shard::scheduler::{Event, PreparationJob, Prepared, RemoteView, Scheduler};
use crate::shard::term::Leadership;
use crate::shard::transactions::open::OpenTransactions;
use crate::state_view::SnapshotView;

/// The error that is returned if evaluation cannot continue.
pub(crate) struct EvaluationError {
    pub(crate) failure: Failure,
    /// The commands that are still waiting. `None` if they were lost as well.
    pub(crate) scheduler: Option<Box<Scheduler>>,
}

impl EvaluationError {
    /// No command of the batch has been evaluated, so all of them are still waiting.
    fn before_batch(failure: Failure, scheduler: Box<Scheduler>) -> Self {
        EvaluationError {
            failure,
            scheduler: Some(scheduler),
        }
    }

    /// The waiting commands are lost together with the shard's thread.
    fn thread_panicked(shard_id: u32) -> Self {
        let text = format!("the thread that evaluates for shard {shard_id} panicked");
        EvaluationError {
            failure: Failure::internal(text),
            scheduler: None,
        }
    }
}

/// Evaluates a shard's batches, one at a time.
pub(crate) struct Evaluation {
    shard_id: u32,
    state: Arc<ShardState>,
    clock: Arc<ShardClock>,
    limits: CurrentLimits,
    /// `None` while the shard's thread uses it, and also after an error has destroyed it
    /// ([`EvaluationError`]).
    batcher: Option<Box<Batcher>>,
    /// It is started for the first batch that may run long.
    own_thread: Option<OwnThread>,
}

/// The shard's own thread.
struct OwnThread {
    /// The thread ends when this is dropped.
    jobs: mpsc::Sender<Job>,
    handle: JoinHandle<()>,
}

/// Waits for a batch that the shard's thread still has, which happens only if the runtime shuts
/// down first. That thread could otherwise close the state while the process destroys RocksDB's
/// static variables, and so abort it.
impl Drop for Evaluation {
    fn drop(&mut self) {
        if self.batcher.is_none()
            && let Some(OwnThread { jobs, handle }) = self.own_thread.take()
        {
            drop(jobs);
            // The panic hook has reported a panic.
            drop(handle.join());
        }
    }
}

/// A batch to evaluate on the shard's thread.
struct Job {
    batcher: Box<Batcher>,
    input: BatchInput,
    done: oneshot::Sender<FinishedJob>,
}

/// What the shard's thread gives back: all that its [`Job`] has brought, and the batch.
struct FinishedJob {
    batcher: Box<Batcher>,
    input: BatchInput,
    batch: Batch,
}

impl Evaluation {
    pub(crate) fn new(
        shard_id: u32,
        make_evaluator: EvaluatorFactory,
        state: Arc<ShardState>,
        clock: Arc<ShardClock>,
        limits: CurrentLimits,
        open: OpenTransactions,
    ) -> Self {
        let batcher = Batcher {
            shard_id,
            make_evaluator,
            evaluator: None,
            state: state.clone(),
            clock: clock.clone(),
            limits: limits.clone(),
            open,
            needs_own_thread: false,
            simulated_wait: Default::default(),
        };
        Evaluation {
            shard_id,
            state,
            clock,
            limits,
            batcher: Some(Box::new(batcher)),
            own_thread: None,
        }
    }

    /// Drops the evaluator when leadership ends, or a proposal has failed. Its caches may rest on
    /// effects that will never be applied. They also hold users' data unencrypted, and only a
    /// leader's evaluator learns of erasures.
    pub(crate) fn drop_evaluator(&mut self) {
        let Some(batcher) = &mut self.batcher else {
            return;
        };
        if let Some(evaluator) = batcher.evaluator.take() {
            // Closing a thousand databases takes a while.
            threads::spawn_blocking(move || drop(evaluator));
        }
    }

    /// Runs a slow command's preparation on another thread. It sees a snapshot of the state, and
    /// the effects that are in flight now.
    pub(crate) fn prepare(&self, leading: &Leadership, job: PreparationJob, mailbox: Mailbox) {
        let shard = self.shard_id;
        let state = self.state.clone();
        let clock = self.clock.clone();
        let limits = self.limits.get();
        let overlay = leading.overlay.clone();
        let head = leading.head;

        threads::spawn_blocking(move || {
            let pinned = state.pin();
            let applied = SnapshotView::new(&state, &pinned);
            let view = overlay.over(&applied);
            let place = job.place;

            let outcome = catch_panic(|| run_preparation(job, &view, head, &clock, &limits));
            let prepared = match outcome {
                Ok(prepared) => prepared,
                Err(panic) => {
                    tracing::error!(
                        shard,
                        panic,
                        "the preparation of a slow command panicked; this is a bug in Cirrus, \
                         please report it"
                    );
                    Prepared::Failed(fault())
                }
            };
            mailbox.notify(Event::Prepared(place, prepared));
        });
    }

    /// Evaluates waiting commands for the next proposal, in order. Adds their effects to the
    /// overlay, where later commands see them.
    ///
    /// # Errors
    /// If the shard's evaluator cannot be created, or if its thread cannot be started or panics.
    pub(crate) async fn next_batch(
        &mut self,
        mut input: BatchInput,
    ) -> Result<(BatchInput, Batch), EvaluationError> {
        let Some(mut batcher) = self.batcher.take() else {
            return Err(EvaluationError::thread_panicked(self.shard_id));
        };
        let thread = match batcher.choose_thread(&input.scheduler) {
            Ok(thread) => thread,
            Err(failure) => return Err(EvaluationError::before_batch(failure, input.scheduler)),
        };

        // A simulation has no other threads, so it runs everything here.
        if thread == ThreadKind::Shared || threads::are_simulated() {
            let batch = batcher.fill_batch(&mut input, thread);
            // Another leader may take over while commands are evaluated.
            match threads::simulated_command_time() {
                Some(_) => tokio::time::sleep(batch.evaluated_in).await,
                None => threads::simulated_delay().await,
            }
            let disk_wait = batcher.simulated_wait.take();
            if !disk_wait.is_zero() {
                tokio::time::sleep(disk_wait).await;
            }
            self.batcher = Some(batcher);
            return Ok((input, batch));
        }

        let running = self.start_job(input, batcher)?;
        let Ok(finished) = running.await else {
            return Err(EvaluationError::thread_panicked(self.shard_id));
        };
        self.batcher = Some(finished.batcher);
        Ok((finished.input, finished.batch))
    }

    /// Sends a batch's input to the shard's own thread for evaluation. Returns the receiver for the
    /// result.
    fn start_job(
        &mut self,
        input: BatchInput,
        batcher: Box<Batcher>,
    ) -> Result<oneshot::Receiver<FinishedJob>, EvaluationError> {
        let jobs = match self.own_thread() {
            Ok(jobs) => jobs,
            Err(failure) => return Err(EvaluationError::before_batch(failure, input.scheduler)),
        };

        let (done, running) = oneshot::channel();
        let job = Job {
            batcher,
            input,
            done,
        };
        match jobs.send(job) {
            Ok(()) => Ok(running),
            Err(_) => Err(EvaluationError::thread_panicked(self.shard_id)),
        }
    }

    /// Returns the queue of the shard's own thread. Starts the thread if there is none yet.
    fn own_thread(&mut self) -> Result<&mpsc::Sender<Job>, Failure> {
        let thread = match self.own_thread.take() {
            Some(thread) => thread,
            None => start_thread(self.shard_id)?,
        };
        Ok(&self.own_thread.insert(thread).jobs)
    }
}

fn start_thread(shard_id: u32) -> Result<OwnThread, Failure> {
    let (jobs, received) = mpsc::channel();
    match threads::spawn(format!("shard-{shard_id}"), move || run_jobs(received)) {
        Ok(handle) => Ok(OwnThread { jobs, handle }),
        Err(error) => Err(Failure::internal(format!(
            "cannot start shard {shard_id}'s thread: {error}"
        ))),
    }
}

/// The loop of the shard's own thread.
fn run_jobs(jobs: mpsc::Receiver<Job>) {
    for job in jobs {
        let Job {
            mut batcher,
            mut input,
            done,
        } = job;
        let batch = batcher.fill_batch(&mut input, ThreadKind::Own);

        let finished = FinishedJob {
            batcher,
            input,
            batch,
        };
        // If this fails, the executor was stopped. Dropping the batch then closes its reply
        // channels, so its clients get an error.
        let _ = done.send(finished);
    }
}

/// Runs a preparation on a view that no longer changes.
pub(super) fn run_preparation(
    job: PreparationJob,
    view: &dyn View,
    head: ShardHead,
    clock: &ShardClock,
    limits: &Limits,
) -> Prepared {
    let PreparationJob {
        command,
        remote,
        mut preparation,
        ..
    } = job;
    let Some(RemoteView { data, shard_slots }) = remote else {
        let outcome = preparation.run(&command, &mut Transaction::new(view, head, limits));
        return match outcome {
            Ok(()) => Prepared::Done(preparation),
            Err(failure) => Prepared::Failed(failure),
        };
    };

    // Users' locks only matter when the command itself is evaluated.
    let without_locks = ShardHead {
        lock_buckets: 0,
        ..head
    };
    let isolation = Isolation::new(
        view,
        &without_locks,
        shard_slots,
        describe(&command).scope(),
    )
    .with_remote(&data, clock.clocks_of_run(&head, &data));
    if let Err(failure) = preparation.run(
        &command,
        &mut Transaction::isolated(&isolation, head, limits),
    ) {
        return Prepared::Failed(failure);
    }

    match isolation.take_interruption() {
        Some(Interruption::Incomplete(needs)) => Prepared::Incomplete(needs),
        Some(Interruption::Blocked(_)) | None => Prepared::Done(preparation),
    }
}
