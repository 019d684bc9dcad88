//! A command that needs other shards, on its way from the executor to the coordinator.

use std::convert::Infallible;
use std::sync::Arc;

use cirrus_diagnosis::{KillableWork, Monitor, Registration, listing};
use cirrus_kv::transactions::Needs;
use cirrus_proto::internal::v1::{Age, Command};
use cirrus_proto::v1::{self, ActivityKind};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::shard::mailbox::{CommandResult, Envelope, PlaceGuard};

/// A command whose first run has missed data of other shards. If this is dropped without an answer,
/// the outcome is unknown to the client.
pub struct Handover {
    /// The command's home shard.
    pub shard_id: u32,
    /// The first of that shard's slots.
    pub home_slot: u32,
    /// What the run has missed.
    pub needs: Needs,
    /// Set by [`Handover::register`].
    pub activity: Option<Arc<KillableWork>>,
    pub(crate) envelope: Box<Envelope>,
    pub(crate) guard: PlaceGuard,
    /// Taken out of the envelope, so that a kill can answer while the transaction still runs.
    reply_to: Mutex<Option<oneshot::Sender<CommandResult>>>,
}

impl Handover {
    pub(crate) fn new(
        shard_id: u32,
        home_slot: u32,
        needs: Needs,
        mut envelope: Box<Envelope>,
        guard: PlaceGuard,
    ) -> Handover {
        let (unused, _) = oneshot::channel();
        let reply_to = std::mem::replace(&mut envelope.reply_to, unused);
        Handover {
            shard_id,
            home_slot,
            needs,
            activity: None,
            envelope,
            guard,
            reply_to: Mutex::new(Some(reply_to)),
        }
    }

    /// Lets operators see and kill the transaction, until the result is dropped.
    pub fn register(&mut self, monitor: &Arc<Monitor>) -> Registration {
        let kind = ActivityKind::CrossShardTransaction;
        let registration = monitor.register(v1::Activity {
            shard_id: self.shard_id,
            description: self.envelope.summary(),
            ..listing(
                kind,
                self.command().principal(),
                self.envelope.visible_user(),
            )
        });
        if let Some(uncertainty) = self.envelope.uncertainty_of_kill() {
            registration.set_uncertainty(uncertainty);
        }
        self.activity = Some(registration.share());
        registration
    }

    /// Returns the age by which the command waits, in all shards.
    pub fn age(&self) -> Age {
        self.guard.place.age()
    }

    /// Returns the command.
    pub fn command(&self) -> &Arc<Command> {
        &self.envelope.command
    }

    /// Returns when the command reached its shard.
    pub fn queued_at(&self) -> Instant {
        self.envelope.queued_at
    }

    /// Returns the span of the client's request.
    pub fn span(&self) -> &tracing::Span {
        &self.envelope.span
    }

    /// Returns the client's deadline.
    pub fn deadline(&self) -> Instant {
        self.envelope.deadline
    }

    /// Sends the client its answer.
    pub fn answer(self, result: CommandResult) {
        self.answer_once(result);
    }

    /// Answers the client as soon as the transaction is killed, and never returns. If the answer
    /// waited for the transaction's end, the request might be sent again in the meantime.
    pub async fn answer_on_kill(&self, activity: &KillableWork) -> Infallible {
        let failure = activity.failure_on_kill().await;
        self.answer_once(Err(failure));
        std::future::pending().await
    }

    /// Whether the client has left, or has its answer.
    pub fn is_abandoned(&self) -> bool {
        let reply_to = self.reply_to.lock();
        reply_to.as_ref().is_none_or(oneshot::Sender::is_closed)
    }

    fn answer_once(&self, result: CommandResult) {
        if let Some(reply_to) = self.reply_to.lock().take() {
            // A client that has given up needs no answer.
            let _ = reply_to.send(result);
        }
    }
}
