//! Delivers many messages of one sender in their receivers' shard.
//!
//! A batch is one transaction across shards, which locks only the sender. It evaluates an ordinary
//! `RunTimer` for each message, in a nested transaction. So pauses, cordons, quotas and failures
//! are treated as for a single message.
//!
//! Each of the sender's own requests waits for one batch at most. The change feed shows a batch as
//! one change, and for a restore its receivers are each other's partners.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_catalog::CATALOG_WAIT;
use cirrus_evaluator::{Claim, ShardEvaluator, evaluated};
use cirrus_kv::Transaction;
use cirrus_kv::timers::Timer;
use cirrus_kv::transactions::{DeliveryView, SenderData};
use cirrus_platform::chance::Seed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    Caller, Command, DeliverMessages, MessagesDelivered, RunTimer, TimerOutcome, TimerTurn,
    Unbatched, reply,
};
use cirrus_proto::v1::TimerId;
use cirrus_replication::{Attempt, Evaluated, Evaluator as _, Outcome, is_final};
use cirrus_timer_engine::batch::{self, FetchedQueue};
use tokio::time::Instant;

use super::attempt;

/// A batch begins no further delivery after this time, since the shard's clients wait for it.
const BATCH_TIME: Duration = Duration::from_millis(10);
/// Nor does it once it has written this many bytes.
const WRITTEN_BYTES_MAX: usize = 512 << 10;

/// A handler never moves to another thread, and the batch allows no prefetch.
const NESTED_ATTEMPT: Attempt = Attempt {
    is_prepared: false,
    may_yield: false,
    prefetched_bytes: 0,
};

/// The code that a message runs. The history names only one for each command.
#[derive(PartialEq, Eq)]
struct Handler {
    procedure: String,
    version: Option<u64>,
}

/// What has become of the first message of a queue.
enum Delivery {
    Attempted(TimerTurn),
    NotDue,
    /// It is left for another batch.
    Remaining,
    /// It needs a transaction of its own. If its handler has begun, this is the seed of that run.
    Unbatched(Option<Seed>),
}

/// One run of a batch.
struct Batch<'e> {
    evaluator: &'e mut ShardEvaluator,
    began: Instant,
    /// That of the first attempt.
    handler: Option<Handler>,
    /// The same, for the history, once an attempt has succeeded.
    procedure: Option<(String, u64)>,
    /// The messages whose runs were discarded, and whose seeds are in the reply.
    handed_back: Vec<Timer>,
    reply: MessagesDelivered,
}

pub(super) fn deliver(
    evaluator: &mut ShardEvaluator,
    request: &DeliverMessages,
    transaction: &mut Transaction<'_>,
) -> Outcome {
    batch::check(request)?;
    if has_rate_quota(evaluator, &request.sender) {
        return Ok(all_unbatched(request));
    }

    // As for a single message, the sender pays, and only a first run waits for its turn.
    let anonymous = Caller::default();
    let claim = Claim::of_caller(&anonymous, &request.sender);
    if !transaction.is_across_shards()
        && let Err(refusal) = evaluator.node.shares.check_debt(claim)
    {
        return Ok(postponed(&refusal));
    }

    // A drop of one user's messages is only fenced into that user's shard. It must hold them back
    // here, too.
    if let Some(remote) = transaction.remote_data() {
        let index = remote.catalog_index();
        evaluator.node.catalog.snapshot(index, CATALOG_WAIT)?;
    }

    // A prefetch would keep the sender locked for longer, and would repeat earlier handlers.
    transaction.scheduling().forbid_prefetches();
    let queues = batch::fetch(request, transaction)?;

    let mut batch = Batch {
        evaluator,
        began: Instant::now(),
        handler: None,
        procedure: None,
        handed_back: Vec::new(),
        reply: MessagesDelivered::default(),
    };
    for queue in &queues {
        if transaction.is_discarded() {
            break;
        }
        batch.deliver_queue(queue, transaction)?;
    }

    if transaction.is_discarded() {
        debug_assert!(
            batch.reply.turns.is_empty(),
            "no batch is discarded after a delivery has counted"
        );
        return Err(Failure::deferred());
    }

    // Until here, the batch might have run again, and would then have needed the same seeds.
    for message in &batch.handed_back {
        batch.evaluator.calls.forget_seed(message);
    }
    Ok(Evaluated {
        procedure: batch.procedure,
        ..reply_with(batch.reply)
    })
}

/// Whether a user may only make so many requests, or use so much processor time. Only the node that
/// leads the user's own shard can keep count of these.
fn has_rate_quota(evaluator: &ShardEvaluator, user: &[u8]) -> bool {
    let policy = evaluator.node.rights.policy();
    let quota = policy.quota(user);
    quota.is_some_and(|quota| quota.requests_per_second > 0 || quota.cpu_percent > 0)
}

fn all_unbatched(request: &DeliverMessages) -> Evaluated {
    let receivers = request.receivers.iter();
    let reply = MessagesDelivered {
        unbatched: receivers.map(|name| unbatched(name, None)).collect(),
        ..MessagesDelivered::default()
    };
    reply_with(reply)
}

/// Returns the reply for a batch whose sender has used up its share of this node for a while.
fn postponed(refusal: &Failure) -> Evaluated {
    reply_with(MessagesDelivered {
        turns: vec![attempt::postponed_turn(refusal)],
        ..MessagesDelivered::default()
    })
}

fn reply_with(delivered: MessagesDelivered) -> Evaluated {
    evaluated(reply::Kind::MessagesDelivered(Box::new(delivered)))
}

fn unbatched(receiver: &Bytes, seed: Option<Seed>) -> Unbatched {
    let seed = seed.map(|seed| Bytes::copy_from_slice(&seed.to_bytes()));
    Unbatched {
        receiver: receiver.clone(),
        seed: seed.unwrap_or_default(),
    }
}

impl Batch<'_> {
    /// Delivers a queue's messages in order, as far as possible, and notes in the reply what is
    /// left of them.
    fn deliver_queue(
        &mut self,
        queue: &FetchedQueue,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        let receiver = &queue.id.receiver;
        for number in 0..queue.fetched_count {
            match self.deliver_first(&queue.id, transaction)? {
                Delivery::Attempted(turn) => {
                    let is_delivered = turn.outcome() == TimerOutcome::Done;
                    self.reply.turns.push(turn);
                    if !is_delivered {
                        return Ok(());
                    }
                }
                Delivery::NotDue if number > 0 => return Ok(()),
                // The sender's shard has found it due, and has the last word on that.
                Delivery::NotDue => {
                    self.reply.unbatched.push(unbatched(receiver, None));
                    return Ok(());
                }
                Delivery::Unbatched(seed) => {
                    self.reply.unbatched.push(unbatched(receiver, seed));
                    return Ok(());
                }
                Delivery::Remaining => {
                    self.reply.remaining.push(receiver.clone());
                    return Ok(());
                }
            }
        }

        if queue.has_more {
            self.reply.remaining.push(receiver.clone());
        }
        Ok(())
    }

    /// Whether the batch must end. It first decides on one message, so that it always gets further.
    fn is_full(&self, transaction: &Transaction<'_>) -> bool {
        let has_begun = !self.reply.turns.is_empty() || !self.reply.unbatched.is_empty();
        let is_over_limit = transaction.write_set_bytes() >= WRITTEN_BYTES_MAX
            || self.began.elapsed() >= BATCH_TIME;
        has_begun && is_over_limit
    }

    /// Makes an attempt for the first message of a queue, and adds its writes to the batch's.
    fn deliver_first(
        &mut self,
        queue: &TimerId,
        transaction: &mut Transaction<'_>,
    ) -> Result<Delivery, Failure> {
        if self.is_full(transaction) {
            return Ok(Delivery::Remaining);
        }
        let sender_data = if self.reply.turns.is_empty() {
            SenderData::MayBeFetched
        } else {
            SenderData::AsFetched
        };
        let Some(view) = DeliveryView::new(transaction, queue, sender_data)? else {
            return Ok(Delivery::Unbatched(None));
        };

        let mut nested = view.begin();
        let delivery = self.attempt(queue, &mut nested)?;
        if matches!(delivery, Delivery::Attempted(_)) {
            let (effects, head) = nested.finish();
            transaction.commit_nested(effects, head);
        }
        Ok(delivery)
    }

    /// Evaluates the first message of a queue, unless it has another handler than the batch.
    fn attempt(
        &mut self,
        queue: &TimerId,
        nested: &mut Transaction<'_>,
    ) -> Result<Delivery, Failure> {
        let due = Timer::due(nested, queue);
        if nested.is_discarded() {
            return Ok(Delivery::Unbatched(None));
        }
        let Some(message) = due? else {
            return Ok(Delivery::NotDue);
        };

        let handler = Handler {
            version: self.evaluator.calls.version_of_handler(&message, nested)?,
            procedure: message.stored.procedure.clone(),
        };
        if self.handler.as_ref().is_some_and(|own| *own != handler) {
            return Ok(Delivery::Remaining);
        }

        let Some(evaluated) = self.evaluate(queue, nested)? else {
            self.handed_back.push(message);
            return Ok(Delivery::Unbatched(nested.seed()));
        };
        let turn = TimerTurn::try_from(evaluated.reply.kind)?;
        if turn == TimerTurn::default() {
            return Ok(Delivery::NotDue);
        }

        if let Some(procedure) = evaluated.procedure {
            // A release may have been deployed since the version was looked up.
            if self.procedure.as_ref().is_some_and(|own| *own != procedure) {
                return Ok(Delivery::Remaining);
            }
            self.procedure = Some(procedure);
        }
        self.handler = Some(handler);
        Ok(Delivery::Attempted(turn))
    }

    /// Returns `None` if the run is discarded, or would have to wait.
    fn evaluate(
        &mut self,
        queue: &TimerId,
        nested: &mut Transaction<'_>,
    ) -> Result<Option<Evaluated>, Failure> {
        let run = RunTimer {
            id: Some(queue.clone()),
            ..RunTimer::default()
        };
        let command = Arc::new(Command::own(run.into()));

        match self.evaluator.evaluate(&command, nested, NESTED_ATTEMPT) {
            // After the quarantine has aborted a handler, no transaction may be used any more.
            Err(failure) if is_final(failure.reason) => Err(failure),
            _ if nested.is_discarded() => Ok(None),
            outcome => outcome.map(Some),
        }
    }
}
