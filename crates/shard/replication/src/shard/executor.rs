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
//! Every reply waits for a commit, even if its command has no effects: the command may have read
//! effects in flight, and only a commit proves that this node was still the leader when it
//! evaluated the command. Replies that do not depend on the state, for example the error for a
//! killed call, are sent immediately.
//!
//! When leadership is lost, the overlay is dropped, and every waiting client gets an error. If a
//! proposal is rejected or its outcome is unknown, all proposals that were evaluated on top of it
//! are invalid. Replicas skip them when applying, since there is a gap in the sequence (see
//! `state_machine`). The executor waits until all proposals in flight have ended, and then starts
//! again from the applied state.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::{Overlay, revisions};
use cirrus_proto::cipher::Cipher;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::ShardState;
use openraft::errors::ClientWriteError;
use prost::Message as _;
use tokio::time::Instant;

use crate::errors::{not_leader, outcome_unknown};
use crate::health::clock::ShardClock;
use crate::raft::group::Group;
use crate::raft::splits::Splits;
use crate::raft::state_machine::read_fence;
use crate::raft::types::{ApplyOutcome, Completion, ProposalBytes, WriteResult};
use crate::shard::batcher::{Batch, BatchInput, PendingReply};
use crate::shard::evaluation::{Evaluation, EvaluationError};
use crate::shard::load::Load;
use crate::shard::mailbox::{Executed, Inbox, Mailbox, Message, Settlement};
use crate::shard::scheduler::Scheduler;
use crate::shard::sleep::Sleep;
use crate::shard::term::Leadership;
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
    /// When the window opens or a waiter is due, whichever comes first.
    pub(crate) wakes_at: Option<Instant>,
    pub(crate) timer_notice: Arc<tokio::sync::Notify>,
    pub(crate) metrics: ExecutorMetrics,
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
            evaluate_seconds: metrics::histogram!("cirrus_evaluate_seconds", "shard" => shard.clone()),
            commit_seconds: metrics::histogram!("cirrus_commit_seconds", "shard" => shard),
        }
    }
}

impl Executor {
    /// Runs until it is stopped, or until evaluation cannot continue ([`EvaluationError`]). Then
    /// the group must be restarted.
    pub(crate) async fn run(mut self, mut scheduler: Box<Scheduler>) {
        let mut leadership: Option<Leadership> = None;
        while let Some(message) = self.next_message().await {
            // Yield once, so that other ready tasks run and sockets are polled: this way, commands
            // that arrive together are also evaluated together.
            tokio::task::yield_now().await;
            let mut next = Some(message);
            while let Some(message) = next {
                match message {
                    Message::Command(envelope) => scheduler.push(envelope),
                    Message::Lead { term } => leadership = self.begin(term),
                    Message::Follow { term }
                        if leadership
                            .as_ref()
                            .is_some_and(|leading| leading.term == term) =>
                    {
                        leadership = None;
                        self.evaluation.drop_evaluator();
                    }
                    Message::Follow { .. } | Message::Due => {}
                    Message::Settled {
                        term,
                        sequence,
                        outcome,
                    } => {
                        leadership = match leadership {
                            Some(leading) if leading.term == term => {
                                self.settle(leading, sequence, outcome)
                            }
                            other => other,
                        };
                    }
                    Message::Event(event) => scheduler.handle(*event),
                    Message::Stop => {
                        let failure = Failure::new(Reason::ShuttingDown, "the node is stopping");
                        scheduler.reject_all(&failure);
                        return self.close_inbox(&failure);
                    }
                }
                next = self.inbox.poll();
            }
            match leadership.take() {
                None => scheduler.reject_all(&not_leader(self.shard_id)),
                Some(leading) => match self.propose_waiting(leading, scheduler).await {
                    Ok(input) => {
                        leadership = Some(input.leading);
                        scheduler = input.scheduler;
                    }
                    Err(error) => return self.abort(error),
                },
            }
        }
    }

    async fn next_message(&mut self) -> Option<Message> {
        match self.wakes_at.take() {
            None => self.inbox.wait().await,
            Some(at) => tokio::time::timeout_at(at, self.inbox.wait())
                .await
                .unwrap_or(Some(Message::Due)),
        }
    }

    /// Loads the applied state to begin evaluating in a term, or to begin again after a failed
    /// proposal.
    fn begin(&self, term: u64) -> Option<Leadership> {
        let loaded = revisions::head_for_leader(&StateView(&self.state)).and_then(|head| {
            let fence = read_fence(&self.state).map_err(Failure::internal)?;
            Ok((
                head,
                if fence.term == term {
                    fence.sequence
                } else {
                    0
                },
            ))
        });
        match loaded {
            Ok((head, sequence)) => {
                self.clock.follow(head);
                Some(Leadership {
                    term,
                    head,
                    stored_clock_ms: head.clock_ms,
                    overlay: Overlay::new(),
                    sequence,
                    in_flight: 0,
                    split_sequence: None,
                    broken: false,
                    sealer: None,
                })
            }
            Err(failure) => {
                tracing::error!(shard = self.shard_id, term, %failure, "cannot lead: the state is unreadable");
                None
            }
        }
    }

    fn settle(
        &self,
        mut leading: Leadership,
        sequence: u64,
        outcome: Settlement,
    ) -> Option<Leadership> {
        leading.in_flight -= 1;
        match outcome {
            Settlement::Applied => leading.overlay.settle(sequence),
            Settlement::Rejected | Settlement::Unknown => leading.broken = true,
        }
        if (1..leading.head.clock_ms + TIMER_NOTICE_MS).contains(&leading.head.next_timer_ms) {
            self.timer_notice.notify_one();
        }
        if leading.split_sequence == Some(sequence) && outcome != Settlement::Unknown {
            self.splits.set_proposed_in(None);
        }
        if leading.broken && leading.in_flight == 0 {
            self.begin(leading.term)
        } else {
            Some(leading)
        }
    }

    /// Fails all waiting commands. They had no effect, so another leader, or this one after its
    /// restart, can run them.
    fn abort(&mut self, EvaluationError { failure, scheduler }: EvaluationError) {
        tracing::error!(shard = self.shard_id, %failure, "cannot lead any more");
        if let Some(mut scheduler) = scheduler {
            scheduler.reject_all(&not_leader(self.shard_id));
        }
        self.close_inbox(&not_leader(self.shard_id));
    }

    /// Answers the commands that have not reached the scheduler. If they were only dropped, their
    /// outcome would count as unknown.
    fn close_inbox(&mut self, failure: &Failure) {
        self.inbox.close();
        while let Some(message) = self.inbox.poll() {
            if let Message::Command(envelope) = message {
                envelope.answer(Err(failure.clone()));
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
            match self.window.departure(
                leading.in_flight,
                leading.overlay.bytes(),
                scheduler.runnable_count(),
            ) {
                Departure::Now => {}
                Departure::At(at) => {
                    self.wakes_at = Some(at);
                    break;
                }
                Departure::AfterOne => break,
            }
            if leading.has_old_keys(&self.state) {
                if leading.in_flight > 0 {
                    break;
                }
                leading.sealer = self.state.cipher().and_then(Cipher::sealer);
            }
            let input = BatchInput { leading, scheduler };
            let (input, batch) = self.evaluation.next_batch(input).await?;
            BatchInput { leading, scheduler } = input;
            let Some(first) = &batch.first else { continue };
            self.metrics
                .batch_commands
                .record(batch.replies.len() as f64);
            self.metrics
                .evaluate_seconds
                .record(batch.evaluated_in.as_secs_f64());
            self.load.record(first, batch.evaluated_in);
            self.sleep.wake().await;
            self.window.note_proposed(batch.replies.len());
            self.propose(&mut leading, batch).await;
        }
        self.wakes_at = self.wakes_at.into_iter().chain(scheduler.due_at()).min();

        while let Some(task) = scheduler.take_task() {
            tokio::spawn(task);
        }
        while let Some(job) = scheduler.take_preparation() {
            self.evaluation.prepare(&leading, job, self.mailbox.clone());
        }
        Ok(BatchInput { leading, scheduler })
    }

    async fn propose(&mut self, leading: &mut Leadership, batch: Batch) {
        let term = leading.term;
        let sequence = leading.sequence + 1;
        let Batch {
            effects,
            commands,
            own_slots,
            new_shard_head,
            ..
        } = batch;
        if new_shard_head.is_some() {
            leading.split_sequence = Some(sequence);
            self.splits.set_proposed_in(Some(term));
        }
        let clock_ms = leading.head.clock_ms;
        let proposal = pb::Proposal {
            term,
            sequence,
            effects,
            commands,
            own_slots,
            new_shard_head,
            clock_ms,
        };
        for pending in &batch.replies {
            tracing::debug!(parent: &pending.span, sequence, "propose");
        }
        let completion = self.completion(term, sequence, batch.replies);
        leading.sequence = sequence;
        leading.in_flight += 1;
        let write = self
            .group
            .write(ProposalBytes::Loaded(Bytes::from(proposal.encode_to_vec())))
            .with_leader(term)
            .responder(completion);
        // This waits only while openraft's queue is full. A stopped group drops the completion,
        // which answers the clients and notifies this executor.
        let _ = write.await;
    }

    /// Returns the callback that runs once the proposal has ended. It sends the batch's replies,
    /// and then notifies the executor.
    fn completion(
        &self,
        term: u64,
        sequence: u64,
        replies: Vec<PendingReply>,
    ) -> Completion<WriteResult> {
        let mailbox = self.mailbox.clone();
        let shard_id = self.shard_id;
        let commit_seconds = self.metrics.commit_seconds.clone();
        let proposed = Instant::now();
        Completion::new(move |result| {
            let (outcome, index) = ending(&result);
            commit_seconds.record(proposed.elapsed().as_secs_f64());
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
            mailbox.tell(Message::Settled {
                term,
                sequence,
                outcome,
            });
        })
    }
}

/// Returns how a proposal ended, and its log index if it was applied.
fn ending(result: &Option<WriteResult>) -> (Settlement, u64) {
    match result {
        Some(Ok(response)) => match response.data {
            ApplyOutcome::Applied => (Settlement::Applied, response.log_id.index),
            ApplyOutcome::Skipped => (Settlement::Rejected, 0),
        },
        // The proposal was not added to the log.
        Some(Err(ClientWriteError::ForwardToLeader(_))) => (Settlement::Rejected, 0),
        Some(Err(_)) | None => (Settlement::Unknown, 0),
    }
}
