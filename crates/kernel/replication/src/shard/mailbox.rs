//! The mailbox of an executor. It holds a limited number of commands.

use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cirrus_diagnosis::{KillableWork, NAME_BYTES_MAX, Uncertainty, visible_user};
use cirrus_kv::{Preparation, describe};
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Reply};
use cirrus_proto::v1::{RequestId, SlotRange};
use cirrus_proto::{Failure, Principal, Reason};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::errors::replica_stopped;
use crate::shard::prefetches::Prefetches;
use crate::shard::runs::Runs;
use crate::shard::scheduler::{Event, LockRequest, Place};
use crate::shard::submitted::{Submitted, Ticket};
use crate::shard::transactions::run::Run;

/// How long the client of a refused command should wait.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Until one part in this many of the mailbox is full, commands are not counted by user. That saves
/// a lock and a table in the usual case.
const UNSHARED_FRACTION: usize = 16;

/// The outcome of a command. It is sent once a quorum has fsynced the effects and this replica has
/// applied them.
pub type CommandResult = Result<Executed, Failure>;

/// A command that took effect.
#[derive(Clone, Debug)]
pub struct Executed {
    /// The reply for the client.
    pub reply: Reply,
    /// The log index of the entry that carried its effects. If it needed no entry, all that it has
    /// read was applied by this index.
    pub applied_index: u64,
}

/// Names a sequence of commands that must take effect in the order in which they were submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PipelineId(u64);

impl PipelineId {
    /// Returns an id that no other pipeline in this process has.
    pub fn unique() -> PipelineId {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        PipelineId(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the id that the requests of one chain share. If two ids collide, their commands only
    /// wait for each other.
    pub(crate) fn of_chain(id: &RequestId) -> PipelineId {
        let mut hasher = DefaultHasher::new();
        hasher.write(&id.client_id);
        hasher.write_u64(id.acknowledged_below);
        PipelineId(hasher.finish())
    }
}

/// A command on its way to the executor.
pub(crate) struct Envelope {
    /// The command. It is shared with the caller, who may have to send it to another node.
    pub(crate) command: Arc<Command>,
    pub(crate) queued_at: Instant,
    pub(crate) deadline: Instant,
    pub(crate) reply_to: oneshot::Sender<CommandResult>,
    pub(crate) span: tracing::Span,
    pub(crate) ticket: Arc<Ticket>,
    /// Its room in the mailbox.
    pub(crate) permit: Option<Permit>,
    /// The user of a command that does not name one, such as a schedule's.
    pub(crate) on_behalf_of: Option<Bytes>,
    pub(crate) pipeline: Option<PipelineId>,
    /// Set once the command has had to wait.
    pub(crate) place: Option<Place>,
    /// The local lock that the command takes when it is done.
    pub(crate) acquires: Option<Arc<LockRequest>>,
    /// The local lock that is released then.
    pub(crate) releases: Option<Arc<LockRequest>>,
    pub(crate) runs: Runs,
    /// Set once a run has missed the cache.
    pub(crate) prefetches: Option<Box<Prefetches>>,
    /// How often the command has yielded.
    pub(crate) yields: u8,
    /// The command's last preparation, once that has run.
    pub(crate) preparation: Option<Box<dyn Preparation>>,
    /// The shard's slots when the command was last evaluated, if it can use other shards.
    pub(crate) shard_slots: Option<SlotRange>,
    /// Set if this is a later run of a transaction across shards.
    pub(crate) run: Option<Arc<Run>>,
}

impl Envelope {
    /// Wraps a command, and returns the end at which its reply arrives.
    #[inline]
    pub(crate) fn new(
        shard_id: u32,
        command: Arc<Command>,
        deadline: Instant,
    ) -> (Box<Envelope>, Submitted) {
        let (reply_to, reply) = oneshot::channel();
        let ticket = Arc::new(Ticket::default());

        let envelope = Box::new(Envelope {
            command,
            queued_at: Instant::now(),
            deadline,
            reply_to,
            span: tracing::Span::current(),
            ticket: ticket.clone(),
            permit: None,
            on_behalf_of: None,
            pipeline: None,
            place: None,
            acquires: None,
            releases: None,
            runs: Runs::default(),
            prefetches: None,
            yields: 0,
            preparation: None,
            shard_slots: None,
            run: None,
        });
        let submitted = Submitted {
            shard_id,
            reply,
            ticket,
            deadline,
        };
        (envelope, submitted)
    }

    /// Returns the user for whom the command counts: that of its first key or database. Empty if it
    /// has none.
    #[inline]
    pub(crate) fn user(&self) -> &[u8] {
        match &self.on_behalf_of {
            Some(user) => user,
            None => describe(&self.command).scope().user(),
        }
    }

    /// Returns the user whom operators see; empty if that could be a key without a hash tag.
    pub(crate) fn visible_user(&self) -> &[u8] {
        let scope = describe(&self.command).scope();
        match scope.keys().next() {
            Some(key) => visible_user(key).unwrap_or_default(),
            None => scope.user(),
        }
    }

    /// Returns the user whose time slices and share of the mailbox the command takes.
    #[inline]
    pub(crate) fn payer(&self) -> &[u8] {
        self.command.principal().payer(self.user())
    }

    /// Returns what operators see of the transaction across shards of which this is a run.
    #[inline]
    pub(crate) fn activity(&self) -> Option<&KillableWork> {
        self.run.as_ref()?.activity.as_deref()
    }

    /// Returns why a kill of this command may not end its client's request.
    pub(crate) fn uncertainty_of_kill(&self) -> Option<Uncertainty> {
        match &self.command.kind {
            Some(Kind::Lock(_)) => Some(Uncertainty::PartOfTransaction),
            _ if describe(&self.command).joins_requests() => Some(Uncertainty::JoinedRequests),
            _ => None,
        }
    }

    /// Names the command's procedure or kind for operators.
    pub(crate) fn summary(&self) -> String {
        if let Some(Kind::Lock(_)) = self.command.kind {
            return "transaction across shards".to_owned();
        }

        let description = describe(&self.command);
        if let Some(label) = description.label() {
            // Only the size of a request limits a procedure's name.
            return label[..label.floor_char_boundary(NAME_BYTES_MAX)].to_owned();
        }
        description.properties().cause.name()
    }

    /// Whether this is a later step of work that has taken a local lock. Such a step is exempt from
    /// the limits on waiting commands, since those commands may be waiting for this work to end.
    pub(crate) fn holds_local_lock(&self) -> bool {
        describe(&self.command).properties().uses_local_lock && self.acquires.is_none()
    }

    /// Whether this is a later step of a transaction of either kind. Others may be waiting for the
    /// transaction's locks, so the step is not refused, and goes before new commands.
    #[inline]
    pub(crate) fn continues_transaction(&self) -> bool {
        match self.command.kind {
            Some(Kind::Lock(_) | Kind::Unlock(_) | Kind::ForgetCommit(_) | Kind::Resolve(_)) => {
                true
            }
            _ => self.run.is_some() || self.holds_local_lock(),
        }
    }

    /// Whether the command needs a log entry even if it has no effects. The cluster's own commands
    /// and the steps of transactions rely on their places in the log. So does a pipeline's command:
    /// if it could fail while a later one commits, its repetition would come out of order.
    #[inline]
    pub(crate) fn needs_entry(&self) -> bool {
        matches!(self.command.principal(), Principal::Cluster)
            || self.pipeline.is_some()
            || self.acquires.is_some()
            || self.continues_transaction()
    }

    /// Whether the command is of no use any more, since its sender has left. An Unlock always is of
    /// use: without it, the locks would stay until they are found to be overdue.
    #[inline]
    pub(crate) fn is_abandoned(&self) -> bool {
        self.reply_to.is_closed() && !matches!(self.command.kind, Some(Kind::Unlock(_)))
    }

    /// Answers the client without evaluating the command. A client that has given up ignores this.
    pub(crate) fn answer(self, result: CommandResult) {
        let _ = self.reply_to.send(result);
    }
}

/// A message for the executor.
pub(crate) enum Message {
    Command(Box<Envelope>),
    /// This replica has won an election, and has applied everything up to the first entry of its
    /// term.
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
        /// The time since it was proposed.
        took: Duration,
    },
    /// A batch without a log entry has been answered.
    Answered {
        term: u64,
    },
    Event(Box<Event>),
    /// The window lets the next proposal leave, or the scheduler has something to do.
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

/// The sending side of a mailbox. Only commands count towards its limit. Other messages need no
/// limit, since the executor has only a few proposals in flight, and each event belongs to a
/// command.
#[derive(Clone)]
pub(crate) struct Mailbox {
    sender: mpsc::UnboundedSender<Message>,
    limiter: Limiter,
    capacity: usize,
}

/// Converts a limiter's refusal into a MAILBOX_FULL error. `doing` completes the message "too many
/// commands …", for example with "wait for the shard".
pub(crate) fn mailbox_full(refusal: Failure, doing: &str) -> Failure {
    let number = |name| refusal.metadata.get(name).map_or("?", String::as_str);
    let message = format!(
        "too many commands {doing}, in total or for this user: {}, and the limit is {} \
         (limits.mailbox_commands); retry with backoff",
        number("actual"),
        number("limit"),
    );

    let failure = Failure {
        reason: Reason::MailboxFull,
        message,
        ..refusal
    };
    failure.retry_after(RETRY_DELAY)
}

impl Mailbox {
    pub(crate) fn new(capacity: usize) -> (Mailbox, Inbox) {
        let (sender, inbox) = mpsc::unbounded_channel();
        let mailbox = Mailbox {
            sender,
            limiter: Limiter::new("commands for a shard", capacity),
            capacity,
        };
        (mailbox, inbox)
    }

    /// Queues a command. Fails immediately if the mailbox is full, or the command's user has its
    /// share of it.
    pub(crate) fn submit(&self, envelope: Box<Envelope>) -> Result<(), Failure> {
        let is_contended = self.limiter.in_use() >= self.capacity / UNSHARED_FRACTION;
        let tenant = if is_contended {
            Tenant::of_user(envelope.payer())
        } else {
            Tenant::NONE
        };

        let permit = self
            .limiter
            .try_acquire(tenant)
            .map_err(|refusal| mailbox_full(refusal, "wait for the shard"))?;
        self.send(envelope, permit)
    }

    /// Queues a step of a transaction that holds locks, even if the mailbox is full. The step must
    /// not be refused, since the waiting commands may be waiting for the transaction to release its
    /// locks.
    pub(crate) fn submit_beyond_bound(&self, envelope: Box<Envelope>) -> Result<(), Failure> {
        self.send(envelope, self.limiter.acquire_beyond_limit())
    }

    #[inline]
    fn send(&self, mut envelope: Box<Envelope>, permit: Permit) -> Result<(), Failure> {
        envelope.permit = Some(permit);
        let sent = self.sender.send(Message::Command(envelope));
        sent.map_err(|_closed| replica_stopped())
    }

    /// Tells the scheduler of an event, unless the executor has stopped.
    pub(crate) fn notify(&self, event: Event) {
        self.tell(Message::Event(Box::new(event)));
    }

    /// Sends the executor a message, unless it has stopped.
    pub(crate) fn tell(&self, message: Message) {
        let _ = self.sender.send(message);
    }

    /// Whether the executor is gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Waits until the executor is gone.
    pub(crate) async fn closed(&self) {
        self.sender.closed().await;
    }

    /// Returns the number of commands that take room in the mailbox.
    #[cfg(test)]
    pub(crate) fn waiting(&self) -> usize {
        self.limiter.in_use()
    }

    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }
}

/// Keeps the place of a command that has left the executor, until this is dropped.
pub(crate) struct PlaceGuard {
    pub(crate) place: Place,
    pub(crate) mailbox: Mailbox,
}

impl Drop for PlaceGuard {
    fn drop(&mut self) {
        self.mailbox.notify(Event::Answered(self.place));
    }
}

/// The receiving side of a mailbox.
pub(crate) type Inbox = mpsc::UnboundedReceiver<Message>;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cirrus_proto::v1::PutRequest;

    use super::*;

    fn envelope() -> Box<Envelope> {
        Envelope::new(1, Arc::default(), Instant::now()).0
    }

    #[test]
    fn one_user_cannot_fill_the_mailbox() {
        let (mailbox, _inbox) = Mailbox::new(64);
        let put = |user: &'static str| {
            let command = Command::own(Kind::Put(PutRequest {
                key: user.into(),
                ..Default::default()
            }));
            mailbox.submit(Envelope::new(1, Arc::new(command), Instant::now()).0)
        };
        let refusal = std::iter::repeat_with(|| put("ada"))
            .find_map(Result::err)
            .unwrap();
        assert_eq!(refusal.reason, Reason::MailboxFull);
        put("bob").unwrap();
    }

    #[test]
    fn a_full_mailbox_refuses_and_says_when_to_retry() {
        let (mailbox, mut inbox) = Mailbox::new(2);
        mailbox.submit(envelope()).unwrap();
        mailbox.submit(envelope()).unwrap();
        let failure = mailbox.submit(envelope()).unwrap_err();
        assert_eq!(failure.reason, Reason::MailboxFull);
        assert!(failure.retry_after.is_some());
        assert_eq!(mailbox.waiting(), 2);
        drop(inbox.try_recv());
        mailbox.submit(envelope()).unwrap();
    }
}
