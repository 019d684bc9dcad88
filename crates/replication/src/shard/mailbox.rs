//! The mailbox of an executor. It holds a limited number of commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cirrus_proto::internal::v1::{Command, Reply};
use cirrus_proto::{Failure, Reason};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::shard::Submitted;
use crate::shard::evaluator::{Grant, Prepared};
use crate::shard::transactions::parking::Reservation;
use crate::shard::transactions::run::Run;

/// The outcome of a command. It is sent once a quorum has fsynced the effects and this replica has applied them.
pub type CommandResult = Result<Executed, Failure>;

/// A command that took effect.
#[derive(Clone, Debug)]
pub struct Executed {
    /// The reply for the client.
    pub reply: Reply,
    /// The log index of the entry that carried its effects.
    pub applied_index: u64,
}

/// A command on its way to the executor.
pub(crate) struct Envelope {
    /// The command. It is shared with the caller, who may have to send it to another node.
    pub(crate) command: Arc<Command>,
    pub(crate) deadline: Instant,
    pub(crate) reply_to: oneshot::Sender<CommandResult>,
    pub(crate) span: tracing::Span,
    /// Set by the side that claims the command first. The executor claims a command to evaluate it. The client claims it to give up, which
    /// guarantees that the command will have no effect.
    pub(crate) claimed: Arc<AtomicBool>,
    /// Whether the command must keep its order with the other ordered commands of its caller, as those of a pipeline must.
    pub(crate) is_ordered: bool,
    /// How often the command has yielded, and the result of its last preparation.
    pub(crate) yields: u8,
    pub(crate) prepared: Option<Prepared>,
    /// Set if this is a later run of a transaction across shards.
    pub(crate) run: Option<Arc<Run>>,
    /// Set once the command has met a lock.
    pub(crate) reservation: Option<Box<Reservation>>,
    pub(crate) grant: Option<Grant>,
}

impl Envelope {
    /// Wraps a command, and returns the end at which its reply arrives.
    #[inline]
    pub(crate) fn new(
        shard_id: u32,
        command: Arc<Command>,
        deadline: Instant,
        is_ordered: bool,
    ) -> (Envelope, Submitted) {
        let (reply_to, reply) = oneshot::channel();
        let claimed = Arc::new(AtomicBool::new(false));
        let envelope = Envelope {
            command,
            deadline,
            reply_to,
            span: tracing::Span::current(),
            claimed: claimed.clone(),
            is_ordered,
            yields: 0,
            prepared: None,
            run: None,
            reservation: None,
            grant: None,
        };
        (envelope, Submitted { shard_id, reply, claimed, deadline })
    }

    /// Claims the command for the executor. Returns false if its client has given up.
    pub(crate) fn claim(&self) -> bool {
        !self.claimed.swap(true, Ordering::AcqRel)
    }

    /// Releases the claim, because the command will be evaluated later. Until then, its client may give up.
    pub(crate) fn unclaim(&self) {
        self.claimed.store(false, Ordering::Release);
    }

    /// Answers the client without evaluating the command. A client that has given up ignores this.
    pub(crate) fn answer(self, result: CommandResult) {
        let _ = self.reply_to.send(result);
    }
}

/// A message for the executor.
pub(crate) enum Message {
    Command(Box<Envelope>),
    /// This replica has won an election, and has applied everything up to the first entry of its term.
    Lead {
        term: u64,
    },
    /// The replica's leadership in this term has ended.
    Follow {
        term: u64,
    },
    /// A proposal has ended.
    Settled {
        term: u64,
        sequence: u64,
        outcome: Settlement,
    },
    /// The preparation of a slow command has ended; without a result if it failed.
    Prepared {
        id: u64,
        prepared: Option<Prepared>,
    },
    /// All commands that arrived during a slow one are in the queue by now.
    Resume {
        id: u64,
    },
    /// A command that was handed over has its answer, so the later ones of its pipeline may run.
    Unblock {
        barrier: u64,
    },
    /// The wait of a parked command has ended.
    Waited {
        id: u64,
        outcome: Box<Result<Grant, Failure>>,
    },
    /// The window lets the next proposal leave, or a parked command is due.
    Due,
    Stop,
}

/// How a proposal ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Settlement {
    Applied,
    /// The proposal will never take effect.
    Rejected,
    /// The proposal may or may not take effect.
    Unknown,
}

/// The sending side of a mailbox. Only commands count towards its limit. Other messages need no limit, since the executor has only a few
/// proposals in flight.
#[derive(Clone)]
pub(crate) struct Mailbox {
    sender: mpsc::UnboundedSender<Message>,
    waiting: Arc<AtomicUsize>,
    bound: usize,
}

impl Mailbox {
    pub(crate) fn new(bound: usize) -> (Mailbox, Inbox) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        (Mailbox { sender, waiting: waiting.clone(), bound }, Inbox { receiver, waiting })
    }

    /// Queues a command. Fails immediately if the mailbox is full.
    pub(crate) fn submit(&self, envelope: Envelope) -> Result<(), Failure> {
        let before = self.waiting.fetch_add(1, Ordering::Relaxed);
        if before >= self.bound {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return Err(Failure::new(
                Reason::MailboxFull,
                format!("{before} commands wait for the shard, the limit is {}", self.bound),
            )
            .with("limit", self.bound)
            .with("actual", before)
            .retry_after(Duration::from_millis(20)));
        }
        self.send_counted(envelope)
    }

    /// Queues a step of a transaction that holds locks. The waiting commands may be waiting for just that, so it must not be refused.
    pub(crate) fn submit_beyond_bound(&self, envelope: Envelope) -> Result<(), Failure> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        self.send_counted(envelope)
    }

    #[inline]
    fn send_counted(&self, envelope: Envelope) -> Result<(), Failure> {
        self.sender.send(Message::Command(Box::new(envelope))).map_err(|_| {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            Failure::new(Reason::ShuttingDown, "the shard's executor has stopped")
        })
    }

    /// Sends the executor a message, unless it has stopped.
    pub(crate) fn tell(&self, message: Message) {
        let _ = self.sender.send(message);
    }

    /// Waits until the executor is gone.
    pub(crate) async fn closed(&self) {
        self.sender.closed().await;
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }
}

/// The receiving side of a mailbox.
pub(crate) struct Inbox {
    receiver: mpsc::UnboundedReceiver<Message>,
    waiting: Arc<AtomicUsize>,
}

impl Inbox {
    /// Waits for a message. Returns `None` once every sender is gone.
    pub(crate) async fn wait(&mut self) -> Option<Message> {
        self.receiver.recv().await
    }

    /// Returns the next message if one is waiting.
    pub(crate) fn poll(&mut self) -> Option<Message> {
        self.receiver.try_recv().ok()
    }

    /// Refuses further messages.
    pub(crate) fn close(&mut self) {
        self.receiver.close();
    }

    /// Makes room for new commands after this many were taken from the mailbox.
    pub(crate) fn release(&self, commands: usize) {
        self.depth().release(commands);
    }

    pub(crate) fn depth(&self) -> QueueDepth {
        QueueDepth(self.waiting.clone())
    }
}

/// Counts the commands that wait in a mailbox.
#[derive(Clone)]
pub(crate) struct QueueDepth(Arc<AtomicUsize>);

impl QueueDepth {
    pub(crate) fn release(&self, commands: usize) {
        self.0.fetch_sub(commands, Ordering::Relaxed);
    }

    /// Counts a command that returns to the mailbox, even if other commands have filled the mailbox in the meantime.
    pub(crate) fn requeue(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn envelope() -> Envelope {
        Envelope::new(1, Arc::default(), Instant::now(), false).0
    }

    #[test]
    fn a_full_mailbox_refuses_and_says_when_to_retry() {
        let (mailbox, inbox) = Mailbox::new(2);
        mailbox.submit(envelope()).unwrap();
        mailbox.submit(envelope()).unwrap();
        let failure = mailbox.submit(envelope()).unwrap_err();
        assert_eq!(failure.reason, Reason::MailboxFull);
        assert!(failure.retry_after.is_some());
        assert_eq!(mailbox.waiting(), 2);
        inbox.release(1);
        mailbox.submit(envelope()).unwrap();
    }
}
