//! A command on its way through a shard's executor, as its sender sees it.
//!
//! At the deadline, the sender and the executor race for the command's [`Ticket`]:
//!
//! ```text
//! who has claimed it    the executor            the sender gets
//! the sender            skips the command       DEADLINE_EXCEEDED: the command has no effect
//! the executor          evaluates the command   OUTCOME_UNKNOWN: the command may yet take effect
//! ```

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cirrus_proto::{Failure, Reason};
use futures::task::AtomicWaker;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::errors::outcome_unknown;
use crate::shard::mailbox::CommandResult;

/// What a command's sender and the executor know of each other before the reply.
#[derive(Default)]
pub(crate) struct Ticket {
    /// Set by the side that claims the command first. The executor claims a command to evaluate it.
    /// The sender claims it to give up, which guarantees that the command will have no effect.
    is_claimed: AtomicBool,
    /// Set once the command waits for something other than the executor, such as a lock.
    is_blocked: AtomicBool,
    /// Wakes the sender when `is_blocked` is set.
    sender_waker: AtomicWaker,
}

impl Ticket {
    /// Claims the command. Returns false if the other side has it.
    pub(crate) fn claim(&self) -> bool {
        let was_claimed = self.is_claimed.swap(true, Ordering::AcqRel);
        !was_claimed
    }

    /// Releases the executor's claim, because the command will be evaluated later. Until then, its
    /// sender may give up.
    pub(crate) fn unclaim(&self) {
        self.is_claimed.store(false, Ordering::Release);
    }

    pub(crate) fn mark_blocked(&self) {
        self.is_blocked.store(true, Ordering::Release);
        self.sender_waker.wake();
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Acquire)
    }
}

/// A command that was queued for the executor.
pub struct Submitted {
    pub(super) shard_id: u32,
    pub(super) reply: oneshot::Receiver<CommandResult>,
    pub(super) ticket: Arc<Ticket>,
    pub(super) deadline: Instant,
}

impl Submitted {
    /// Waits for the reply, but not beyond the deadline.
    ///
    /// # Errors
    /// Like [`Shard::execute`](super::Shard::execute).
    pub fn outcome(self) -> impl Future<Output = CommandResult> {
        self.outcome_holding(())
    }

    /// Like [`Self::outcome`]. Drops `permit` as soon as the command waits for a lock, so that it
    /// holds no place that others need.
    ///
    /// # Errors
    /// Like [`Shard::execute`](super::Shard::execute).
    pub async fn outcome_holding<P>(mut self, permit: P) -> CommandResult {
        let mut permit = Some(permit);
        let reply = std::future::poll_fn(|context| {
            let reply = Pin::new(&mut self.reply).poll(context);
            if reply.is_pending() {
                // The waker is registered before the check, so that no change of the flag is
                // missed.
                self.ticket.sender_waker.register(context.waker());
                if self.ticket.is_blocked() {
                    drop(permit.take());
                }
            }
            reply
        });

        match tokio::time::timeout_at(self.deadline, reply).await {
            Ok(Ok(result)) => result,
            // The command was dropped without an answer, perhaps after it had been proposed.
            Ok(Err(_closed)) => Err(outcome_unknown(self.shard_id)),
            Err(_elapsed) => Err(self.give_up()),
        }
    }

    /// Withdraws the command if that is still possible, and returns the error for its client.
    fn give_up(&self) -> Failure {
        let shard_id = self.shard_id;
        let is_withdrawn = self.ticket.claim();
        if is_withdrawn {
            let text = format!(
                "the deadline passed while the request waited for shard {shard_id}; this attempt \
                 had no effect, so retry with backoff"
            );
            return Failure::new(Reason::DeadlineExceeded, text);
        }

        let text = format!(
            "shard {shard_id} did not commit the request before its deadline, but may still commit \
             it; check the outcome, or retry with the same request id"
        );
        Failure::new(Reason::OutcomeUnknown, text)
    }
}
