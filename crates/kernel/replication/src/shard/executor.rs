//! The shard executor: one task that evaluates the shard's commands in order and proposes their
//! effects.
//!
//! ```text
//! mailbox ─► evaluate each waiting command against state ⊕ overlay ─► one proposal per batch ─► Raft
//!    ▲                                                                                           │
//!    └───────────── settled: overlay entry dropped ◄── applied, replies sent ◄───────────────────┘
//! ```
//!
//! The executor does not wait for a commit before it evaluates the next batch: the overlay contains
//! the effects in flight (proposed, but not applied yet), so later commands see them. The
//! [`Window`] limits the proposals in flight. While it is full, new commands wait, so batches grow
//! with the load. Without load, a command is proposed immediately.
//!
//! A reply waits for its batch's commit, even if its own command has no effects: the command may
//! have read effects in flight, and this node may no longer be the leader. A batch that has only
//! read is not proposed, and `unlogged` rules out both in another way. Replies that do not depend
//! on the state, for example the error for a killed call, are sent immediately.
//!
//! When leadership is lost, the overlay is dropped, and every waiting client gets an error. If a
//! proposal is rejected or its outcome is unknown, all proposals that were evaluated on top of it
//! are invalid. Replicas skip them when applying, since there is a gap in the sequence (see
//! `state_machine`). The executor waits until all proposals in flight have ended, and then starts
//! again from the applied state, with a new evaluator.
//!
//! For example, this is how the [`Leadership`] changes if Raft refuses the second of three
//! proposals:
//!
//! ```text
//! event                                   sequence   in flight   overlay    broken
//! the term begins                            0           0       empty       no
//! "put a 1" is proposed as #1                1           1       a=1         no
//! "increment a" is proposed as #2            2           2       a=2         no
//! #1 is applied                              2           1       a=2         no
//! "put b 7" is proposed as #3                3           2       a=2 b=7     no
//! #2 is refused                              3           1       a=2 b=7     yes
//! #3 is skipped: it does not follow #1       1           0       empty       no
//! ```
//!
//! Invariants:
//! - A proposal's sequence number is one more than that of the proposal it was evaluated on top of.
//! - Each proposal has at least one reply, and ends with exactly one [`Message::Settled`].
//! - Nothing is evaluated or proposed while the leadership is broken.
//! - The overlay is empty whenever no proposal is in flight and no batch is being filled.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cirrus_kv::{Overlay, ShardHead, revisions};
use cirrus_proto::cipher::Cipher;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_storage::ShardState;
use openraft::errors::ClientWriteError;
use prost::Message as _;
use tokio::time::Instant;

use crate::errors::{not_leader, outcome_unknown, replica_stopped};
use crate::health::clock::ShardClock;
use crate::raft::group::Group;
use crate::raft::splits::Splits;
use crate::raft::state_machine::{last_sequence_in_term, read_fence};
use crate::raft::types::{ApplyOutcome, Completion, ProposalBytes, WriteResult};
use crate::shard::batch_time::SHARED_TIME_TARGET;
use crate::shard::batcher::{Batch, BatchInput, PendingReply};
use crate::shard::evaluation::{Evaluation, EvaluationError};
use crate::shard::load::Load;
use crate::shard::mailbox::{Executed, Inbox, Mailbox, Message, Settlement};
use crate::shard::scheduler::Scheduler;
use crate::shard::sleep::Sleep;
use crate::shard::term::Leadership;
use crate::shard::unlogged::{Confirmer, Predecessors, UnloggedBatch};
use crate::shard::window::{Departure, Window};
use crate::state_view::StateView;

/// A leader gives [notice](crate::Replication::timer_notice) after each entry if a timer is due
/// within this time.
pub const TIMER_NOTICE_MS: u64 = 500;

/// Evaluates and proposes the commands of one shard.
pub(crate) struct Executor {
    pub(crate) shard_id: u32,
    pub(crate) group: Group,
    pub(crate) sleep: Arc<Sleep>,
    pub(crate) splits: Arc<Splits>,
    pub(crate) load: Arc<Load>,
    pub(crate) state: Arc<ShardState>,
    pub(crate) clock: Arc<ShardClock>,
    pub(crate) evaluation: Evaluation,
    pub(crate) mailbox: Mailbox,
    pub(crate) inbox: Inbox,
    pub(crate) window: Window,
    pub(crate) confirmer: Arc<Confirmer>,
    /// When the window opens or a waiter is due, whichever comes first.
    pub(crate) wakes_at: Option<Instant>,
    /// That of the latest [`Leadership`].
    pub(crate) epoch: u64,
    pub(crate) timer_notice: Arc<tokio::sync::Notify>,
    pub(crate) metrics: ExecutorMetrics,
    /// Counts the executor's rounds and batches, which shows that it is not stuck.
    pub(crate) steps: Arc<AtomicU64>,
}

/// The metrics of an executor.
pub(crate) struct ExecutorMetrics {
    pub(crate) batch_commands: metrics::Histogram,
    pub(crate) evaluate_seconds: metrics::Histogram,
    pub(crate) commit_seconds: metrics::Histogram,
}

impl ExecutorMetrics {
    pub(crate) fn new(shard_id: u32) -> Self {
        let shard = shard_id.to_string();
        ExecutorMetrics {
            batch_commands: metrics::histogram!("cirrus_batch_commands", "shard" => shard.clone()),
            evaluate_seconds: metrics::histogram!(
                "cirrus_evaluate_seconds",
                "shard" => shard.clone()
            ),
            commit_seconds: metrics::histogram!("cirrus_commit_seconds", "shard" => shard),
        }
    }

    fn record_evaluation(&self, batch: &Batch) {
        self.evaluate_seconds
            .record(batch.evaluated_in.as_secs_f64());
    }
}

impl Executor {
    /// Runs until it is stopped, or until evaluation cannot continue ([`EvaluationError`]). Then
    /// the group must be restarted.
    pub(crate) async fn run(mut self, mut scheduler: Box<Scheduler>) {
        let mut leadership: Option<Leadership> = None;
        while let Some(message) = self.next_message().await {
            self.steps.fetch_add(1, Ordering::Relaxed);
            let flow = self.handle_messages(message, &mut leadership, &mut scheduler);
            if flow.is_break() {
                return;
            }
            let flow = self.gather(&mut leadership, &mut scheduler).await;
            if flow.is_break() {
                return;
            }

            let Some(leading) = leadership.take() else {
                scheduler.reject_all(&not_leader(self.shard_id));
                continue;
            };
            match self.propose_waiting(leading, scheduler).await {
                Ok(input) => {
                    leadership = Some(input.leading);
                    scheduler = input.scheduler;
                }
                Err(error) => {
                    self.abort(error);
                    return;
                }
            }
        }
    }

    /// Waits for a message. Returns [`Message::Due`] if `wakes_at` comes first.
    async fn next_message(&mut self) -> Option<Message> {
        let Some(wakes_at) = self.wakes_at.take() else {
            return self.inbox.recv().await;
        };
        match tokio::time::timeout_at(wakes_at, self.inbox.recv()).await {
            Ok(message) => message,
            Err(_elapsed) => Some(Message::Due),
        }
    }

    /// Lets further commands arrive, and handles the messages that have come by then. They do not
    /// wake the executor meanwhile. Breaks if it must stop.
    async fn gather(
        &mut self,
        leadership: &mut Option<Leadership>,
        scheduler: &mut Scheduler,
    ) -> ControlFlow<()> {
        if leadership.is_some() {
            self.window.wait_for_wave(scheduler.runnable_count()).await;
        }
        // Yield once, so that other ready tasks run and sockets are polled: this way, commands that
        // arrive together are also evaluated together.
        tokio::task::yield_now().await;

        match self.inbox.try_recv() {
            Ok(message) => self.handle_messages(message, leadership, scheduler),
            Err(_empty) => ControlFlow::Continue(()),
        }
    }

    /// Handles `first`, and all messages that wait behind it. Breaks if the executor must stop.
    fn handle_messages(
        &mut self,
        first: Message,
        leadership: &mut Option<Leadership>,
        scheduler: &mut Scheduler,
    ) -> ControlFlow<()> {
        let mut next = Some(first);
        while let Some(message) = next {
            match message {
                Message::Command(envelope) => scheduler.push(envelope),
                Message::Lead { term } => *leadership = self.begin_leading(term),
                Message::Follow { term } => self.stop_leading(leadership, term),
                Message::Settled {
                    term,
                    sequence,
                    outcome,
                    took,
                } => {
                    scheduler.note_commit(took);
                    self.window.note_commit(took);
                    self.settle(leadership, term, sequence, outcome);
                }
                Message::Answered { term } => self.leave_window(leadership, term),
                Message::Event(event) => scheduler.handle(*event),
                // This only wakes the executor.
                Message::Due => {}
                Message::Stop => {
                    scheduler.reject_all(&replica_stopped());
                    self.close_inbox();
                    return ControlFlow::Break(());
                }
            }
            next = self.inbox.try_recv().ok();
        }
        ControlFlow::Continue(())
    }

    /// Begins to evaluate in a term, or begins again after a failed proposal. Returns `None` if the
    /// state is unreadable.
    fn begin_leading(&mut self, term: u64) -> Option<Leadership> {
        self.epoch += 1;
        match self.load_leadership(term) {
            Ok(leading) => {
                self.clock.follow(leading.head);
                Some(leading)
            }
            Err(failure) => {
                tracing::error!(
                    shard = self.shard_id,
                    term,
                    %failure,
                    "cannot lead the shard, because this node's replica is unreadable; check this \
                     node's disk, and see `cirrus status`"
                );
                None
            }
        }
    }

    /// Returns a leadership that continues from the applied state.
    fn load_leadership(&self, term: u64) -> Result<Leadership, Failure> {
        let head = revisions::head_for_leader(&StateView(&self.state))?;
        let fence = read_fence(&self.state).map_err(Failure::internal)?;
        let sequence = last_sequence_in_term(&fence, term);

        Ok(Leadership {
            term,
            epoch: self.epoch,
            head,
            stored_clock_ms: head.clock_ms,
            overlay: Overlay::new(),
            sequence,
            in_flight: 0,
            predecessors: Predecessors::after(sequence),
            split_sequence: None,
            broken: false,
            sealer: None,
            recent_writes: None,
        })
    }

    /// Drops the overlay and the evaluator, if this executor leads in `term`.
    fn stop_leading(&mut self, leadership: &mut Option<Leadership>, term: u64) {
        if let Some(leading) = leadership
            && leading.term == term
        {
            *leadership = None;
            self.evaluation.drop_evaluator();
        }
    }

    /// Records how a proposal has ended.
    fn settle(
        &mut self,
        leadership: &mut Option<Leadership>,
        term: u64,
        sequence: u64,
        outcome: Settlement,
    ) {
        // A proposal may end after the leadership in which it was made.
        let Some(leading) = leadership else {
            return;
        };
        if leading.term != term {
            return;
        }
        debug_assert!(
            leading.in_flight > 0 && sequence <= leading.sequence,
            "only a proposal in flight is settled"
        );

        leading.predecessors.settle(sequence, outcome);
        match outcome {
            Settlement::Applied => leading.overlay.settle(sequence),
            Settlement::Rejected | Settlement::Unknown => leading.broken = true,
        }

        if is_timer_due_soon(&leading.head) {
            self.timer_notice.notify_one();
        }

        // A split whose outcome is unknown may still take effect, so reads must go on waiting.
        if leading.split_sequence == Some(sequence) && outcome != Settlement::Unknown {
            self.splits.set_proposed_in(None);
        }

        self.leave_window(leadership, term);
    }

    /// Frees the place of a batch that has ended. After a failed proposal, the last such batch lets
    /// the leadership begin again.
    fn leave_window(&mut self, leadership: &mut Option<Leadership>, term: u64) {
        let Some(leading) = leadership else {
            return;
        };
        if leading.term != term {
            return;
        }

        leading.in_flight -= 1;
        if leading.broken && leading.in_flight == 0 {
            self.evaluation.drop_evaluator();
            *leadership = self.begin_leading(term);
        }
    }

    /// Fails all waiting commands. They had no effect, so another leader, or this one after its
    /// restart, can run them.
    fn abort(&mut self, error: EvaluationError) {
        let EvaluationError { failure, scheduler } = error;
        tracing::error!(
            shard = self.shard_id,
            %failure,
            "this node can no longer lead the shard; see `cirrus status`"
        );

        if let Some(mut scheduler) = scheduler {
            scheduler.reject_all(&replica_stopped());
        }
        self.close_inbox();
    }

    /// Answers the commands that have not reached the scheduler. If they were only dropped, their
    /// outcome would count as unknown.
    fn close_inbox(&mut self) {
        self.inbox.close();
        while let Ok(message) = self.inbox.try_recv() {
            if let Message::Command(envelope) = message {
                envelope.answer(Err(replica_stopped()));
            }
        }
    }

    /// Proposes waiting commands, as far as the window allows.
    async fn propose_waiting(
        &mut self,
        mut leading: Leadership,
        mut scheduler: Box<Scheduler>,
    ) -> Result<BatchInput, EvaluationError> {
        scheduler.advance();

        while !leading.broken && scheduler.runnable_count() > 0 {
            let departure = self.window.departure(
                leading.in_flight,
                leading.overlay.bytes(),
                scheduler.runnable_count(),
            );
            match departure {
                Departure::Now => {}
                Departure::At(opens_at) => {
                    self.wakes_at = Some(opens_at);
                    break;
                }
                Departure::AfterOne => break,
            }

            if leading.has_old_keys(&self.state) {
                // The effects in flight must leave the overlay first: see `Leadership::sealer`.
                if leading.in_flight > 0 {
                    break;
                }
                self.adopt_key_ring(&mut leading);
            }

            let input = BatchInput { leading, scheduler };
            let (input, batch) = self.evaluation.next_batch(input).await?;
            leading = input.leading;
            scheduler = input.scheduler;
            self.steps.fetch_add(1, Ordering::Relaxed);
            // Prefetches must not wait for the batches that follow.
            start_tasks(&mut scheduler);

            // There is nothing to propose if each command was deferred, or has its answer already.
            let Some(first_command) = &batch.first_command else {
                if batch.evaluated_in < SHARED_TIME_TARGET {
                    continue;
                }
                // The window does not limit such batches. A long queue of them must not keep the
                // runtime's other tasks waiting, nor the steps of transactions in the mailbox.
                self.mailbox.tell(Message::Due);
                break;
            };
            scheduler.note_evaluation(batch.evaluated_in);
            self.metrics.record_evaluation(&batch);
            self.load
                .record(first_command, batch.evaluated_in, batch.time_cut_by_split());
            self.window
                .note_proposed(batch.replies.len(), batch.evaluated_in);

            // The senders of the catalog's commands use the indexes of their entries.
            if batch.is_read_only() && self.shard_id != CATALOG_SHARD {
                self.answer_unlogged(&mut leading, batch.replies);
            } else {
                self.metrics
                    .batch_commands
                    .record(batch.replies.len() as f64);
                self.sleep.wake().await;
                self.propose(&mut leading, batch).await;
            }
        }

        if let Some(due_at) = scheduler.due_at() {
            self.wake_no_later_than(due_at);
        }
        self.start_preparations(&leading, &mut scheduler);
        Ok(BatchInput { leading, scheduler })
    }

    /// Has a batch without effects answered, and does not wait for that. The batch takes a place in
    /// the window like a proposal, which bounds the memory of its replies.
    fn answer_unlogged(&self, leading: &mut Leadership, replies: Vec<PendingReply>) {
        let predecessor = leading.predecessors.wait_for(leading.sequence);
        leading.in_flight += 1;

        let batch = UnloggedBatch {
            term: leading.term,
            predecessor,
            replies,
        };
        tokio::spawn(self.confirmer.clone().answer(batch));
    }

    /// Seals all further effects with the node's present key ring.
    fn adopt_key_ring(&self, leading: &mut Leadership) {
        debug_assert!(
            leading.overlay.is_empty(),
            "the overlay is empty when the key ring changes"
        );
        leading.sealer = self.state.cipher().and_then(Cipher::sealer);
    }

    fn wake_no_later_than(&mut self, at: Instant) {
        if self.wakes_at.is_none_or(|planned| at < planned) {
            self.wakes_at = Some(at);
        }
    }

    /// Starts the preparations for which deferred commands wait.
    fn start_preparations(&self, leading: &Leadership, scheduler: &mut Scheduler) {
        while let Some(job) = scheduler.take_preparation() {
            self.evaluation.prepare(leading, job, self.mailbox.clone());
        }
    }

    /// Passes a batch to Raft as the next proposal of the sequence. Does not wait for its commit.
    async fn propose(&mut self, leading: &mut Leadership, batch: Batch) {
        debug_assert!(!leading.broken, "nothing builds on a failed proposal");
        debug_assert!(!batch.replies.is_empty(), "each proposal has a reply");

        let term = leading.term;
        let sequence = leading.sequence + 1;

        // Reads must begin to wait before any follower can apply the split: see
        // `Shard::is_splitting`.
        if batch.new_shard_head.is_some() {
            leading.split_sequence = Some(sequence);
            self.splits.set_proposed_in(Some(term));
        }

        let proposal = pb::Proposal {
            term,
            sequence,
            effects: batch.effects,
            commands: batch.commands,
            own_slots: batch.own_slots,
            new_shard_head: batch.new_shard_head,
            clock_ms: leading.head.clock_ms,
        };
        for pending in &batch.replies {
            tracing::debug!(parent: &pending.span, sequence, "propose");
        }
        let completion = self.completion(term, sequence, batch.replies);
        leading.sequence = sequence;
        leading.in_flight += 1;

        let encoded = Bytes::from(proposal.encode_to_vec());
        let write = self
            .group
            .write(ProposalBytes::Loaded(encoded))
            .with_leader(term)
            .responder(completion);
        // This waits only while openraft's queue is full. A stopped group drops the completion,
        // which answers the clients and notifies this executor.
        let _ = write.await;
    }

    /// Returns the callback that runs once the proposal has ended. It sends the batch's replies,
    /// and then notifies the executor.
    fn completion(
        &mut self,
        term: u64,
        sequence: u64,
        replies: Vec<PendingReply>,
    ) -> Completion<WriteResult> {
        let mailbox = self.mailbox.clone();
        let shard_id = self.shard_id;
        let commit_seconds = self.metrics.commit_seconds.clone();
        let wave_member = self.window.join_wave(replies.len());
        let proposed_at = Instant::now();

        Completion::new(move |result| {
            let end = ProposalEnd::of(result.as_ref());
            commit_seconds.record(proposed_at.elapsed().as_secs_f64());

            // No client's next command must find its last one still in the wave.
            drop(wave_member);
            end.send_replies(shard_id, replies);
            mailbox.tell(Message::Settled {
                term,
                sequence,
                outcome: end.outcome,
                took: proposed_at.elapsed(),
            });
        })
    }
}

/// Starts the tasks for which deferred commands wait.
fn start_tasks(scheduler: &mut Scheduler) {
    while let Some(task) = scheduler.take_task() {
        tokio::spawn(task);
    }
}

/// Whether a timer is due within [`TIMER_NOTICE_MS`].
fn is_timer_due_soon(head: &ShardHead) -> bool {
    let horizon_ms = head.clock_ms + TIMER_NOTICE_MS;
    let has_timer = head.next_timer_ms != 0;
    has_timer && head.next_timer_ms < horizon_ms
}

/// How a proposal has ended.
#[derive(Clone, Copy)]
struct ProposalEnd {
    outcome: Settlement,
    /// The proposal's log index if it was applied; otherwise 0.
    index: u64,
}

impl ProposalEnd {
    const REJECTED: ProposalEnd = ProposalEnd {
        outcome: Settlement::Rejected,
        index: 0,
    };
    const UNKNOWN: ProposalEnd = ProposalEnd {
        outcome: Settlement::Unknown,
        index: 0,
    };

    /// Interprets openraft's result. There is none if the group has stopped.
    fn of(result: Option<&WriteResult>) -> ProposalEnd {
        match result {
            Some(Ok(response)) => match response.data {
                ApplyOutcome::Applied => ProposalEnd {
                    outcome: Settlement::Applied,
                    index: response.log_id.index,
                },
                ApplyOutcome::Skipped => ProposalEnd::REJECTED,
            },
            // The proposal was not added to the log.
            Some(Err(ClientWriteError::ForwardToLeader(_))) => ProposalEnd::REJECTED,
            Some(Err(_)) | None => ProposalEnd::UNKNOWN,
        }
    }

    /// Answers the clients of the proposal's commands.
    fn send_replies(self, shard_id: u32, replies: Vec<PendingReply>) {
        let ProposalEnd { outcome, index } = self;
        for pending in replies {
            tracing::debug!(parent: &pending.span, ?outcome, index, "applied");
            let result = match outcome {
                Settlement::Applied => pending.result.map(|reply| Executed {
                    reply,
                    applied_index: index,
                }),
                Settlement::Rejected => Err(not_leader(shard_id)),
                Settlement::Unknown => Err(outcome_unknown(shard_id)),
            };
            // If this fails, the client has given up and is no longer waiting.
            let _ = pending.reply_to.send(result);
        }
    }
}
