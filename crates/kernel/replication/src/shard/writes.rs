//! The ways in which a command enters a shard.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::sessions::{self, Admission};
use cirrus_kv::{ShardHead, Space, Transaction, View, describe};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::v1::Cause;
use cirrus_proto::{Failure, Principal, Reason};
use tokio::time::Instant;

use super::mailbox::{CommandResult, Envelope, Executed, PipelineId};
use super::scheduler::LocalLock;
use super::{Shard, Submitted};
use crate::state_view::MemoryView;

/// How long clients should wait before they retry. This is long, since somebody has to free some
/// disk space first.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// How a command that takes a lock has ended, unless it has failed.
pub enum LockOutcome {
    /// The command has taken effect, and all earlier writes are applied.
    Granted(LocalLock, Box<Executed>),
    /// Others have had the lock until the deadline.
    Busy,
}

impl Shard {
    /// Queues a command without waiting. The commands of one `pipeline` take effect in the order in
    /// which they were queued.
    ///
    /// # Errors
    /// NOT_LEADER or NO_LEADER if this replica does not lead, MAILBOX_FULL if too many commands
    /// wait, DISK_FULL if there is no space for more data.
    pub fn submit(
        &self,
        command: impl Into<Arc<Command>>,
        deadline: Instant,
        pipeline: Option<PipelineId>,
    ) -> Result<Submitted, Failure> {
        let (mut envelope, submitted) = Envelope::new(self.id, command.into(), deadline);
        envelope.pipeline = pipeline;
        self.enqueue(envelope)?;
        Ok(submitted)
    }

    /// Runs a command on this replica, which must lead, and waits until its effects are applied.
    ///
    /// # Errors
    /// Those of [`Shard::submit`] and of the command; DEADLINE_EXCEEDED if it was never evaluated,
    /// OUTCOME_UNKNOWN if it may have been committed.
    pub async fn execute(
        &self,
        command: impl Into<Arc<Command>>,
        deadline: Instant,
    ) -> CommandResult {
        self.execute_holding(command.into(), None, deadline, ())
            .await
    }

    /// Like [`Shard::execute`], with the same errors. Drops `permit` as soon as the command waits
    /// for a lock. `seed` is that of an earlier run outside the executor, if there was one.
    pub async fn execute_holding<P>(
        &self,
        command: Arc<Command>,
        seed: Option<Seed>,
        deadline: Instant,
        permit: P,
    ) -> CommandResult {
        let (mut envelope, submitted) = Envelope::new(self.id, command, deadline);
        envelope.runs.seed = seed;
        // If a command of a chain is deferred, the later ones wait for it instead of being refused.
        envelope.pipeline = sessions::chained_id(&envelope.command).map(PipelineId::of_chain);
        self.enqueue(envelope)?;

        let result = submitted.outcome_holding(permit).await;
        result.map_err(|failure| self.name_leader(failure))
    }

    /// Like [`Shard::execute`], with the same errors, for a command that does not name its user. It
    /// takes turns with that user's others.
    pub async fn execute_on_behalf_of(
        &self,
        user: &[u8],
        command: Command,
        deadline: Instant,
    ) -> CommandResult {
        let (mut envelope, submitted) = Envelope::new(self.id, Arc::new(command), deadline);
        envelope.on_behalf_of = Some(Bytes::copy_from_slice(user));
        self.enqueue(envelope)?;

        let result = submitted.outcome().await;
        result.map_err(|failure| self.name_leader(failure))
    }

    /// Like [`Shard::execute`], with the same errors. The command waits for its turn at the local
    /// lock with this key, and takes it.
    pub async fn execute_locking(
        &self,
        command: Command,
        key: Bytes,
        deadline: Instant,
    ) -> Result<LockOutcome, Failure> {
        let lock = LocalLock::request(key, &self.mailbox);
        let (mut envelope, submitted) = Envelope::new(self.id, Arc::new(command), deadline);
        envelope.acquires = Some(lock.request.clone());
        self.enqueue(envelope)?;

        match self.outcome_unless_busy(submitted).await? {
            Some(executed) => Ok(LockOutcome::Granted(lock, Box::new(executed))),
            None => Ok(LockOutcome::Busy),
        }
    }

    /// Like [`Shard::execute`], with the same errors. Releases the lock as soon as the command is
    /// evaluated, so that its next holder need not wait for a round of replication. That one's own
    /// command follows in the log, and is therefore only answered once this one is applied. If the
    /// evaluation fails, the lock stays held.
    pub async fn execute_unlocking(
        &self,
        command: Command,
        lock: &LocalLock,
        deadline: Instant,
    ) -> CommandResult {
        let (mut envelope, submitted) = Envelope::new(self.id, Arc::new(command), deadline);
        envelope.releases = Some(lock.request.clone());
        self.enqueue(envelope)?;

        let result = submitted.outcome().await;
        result.map_err(|failure| self.name_leader(failure))
    }

    /// Like [`Shard::execute`], with the same errors. Returns `None` if the command has waited for
    /// a lock until its deadline, and so has had no effect. Its random numbers come from `seed`.
    pub async fn execute_unless_busy(
        &self,
        command: Command,
        seed: Seed,
        deadline: Instant,
    ) -> Result<Option<Executed>, Failure> {
        let (mut envelope, submitted) = Envelope::new(self.id, Arc::new(command), deadline);
        envelope.runs.seed = Some(seed);
        self.enqueue(envelope)?;

        self.outcome_unless_busy(submitted).await
    }

    /// Waits for a command's outcome. Returns `None` if it has waited for a lock until its
    /// deadline.
    async fn outcome_unless_busy(&self, submitted: Submitted) -> Result<Option<Executed>, Failure> {
        let ticket = submitted.ticket.clone();
        match submitted.outcome().await {
            Ok(executed) => Ok(Some(executed)),
            Err(failure) if failure.reason == Reason::DeadlineExceeded && ticket.is_blocked() => {
                Ok(None)
            }
            Err(failure) => Err(self.name_leader(failure)),
        }
    }

    /// Replaces the executor's NOT_LEADER, which names no leader, with an error that redirects the
    /// caller to the current one. The same is needed if the command has met a damaged block.
    fn name_leader(&self, failure: Failure) -> Failure {
        if failure.reason == Reason::NotLeader {
            self.elsewhere()
        } else {
            self.retryable_if_damaged(failure)
        }
    }

    /// Puts a command into the mailbox, with the errors of [`Shard::submit`].
    fn enqueue(&self, envelope: Box<Envelope>) -> Result<(), Failure> {
        if !self.leader.borrow().is_here {
            return Err(self.elsewhere());
        }
        self.check_space(&envelope.command)?;

        // An Unlock brings another shard's time, which this shard's clock must reach. A batch has
        // one time, so the clock must move before the command can become part of one.
        if let Some(Kind::Unlock(unlock)) = &envelope.command.kind {
            self.clock.catch_up(unlock.clock_ms);
        }

        let queued = if envelope.continues_transaction() || is_maintenance(&envelope.command) {
            self.mailbox.submit_beyond_bound(envelope)
        } else {
            self.mailbox.submit(envelope)
        };
        self.waves.note_command();

        queued.map_err(|failure| self.name_leader(failure))
    }

    /// Refuses a command with DISK_FULL if this leader or a majority of the voters has no space for
    /// the data.
    fn check_space(&self, command: &Command) -> Result<(), Failure> {
        let peers = self.links().peers();
        let space = peers.space();
        if !space.is_any_low() {
            return Ok(());
        }
        if describe(command).properties().space == Space::NotNeeded {
            return Ok(());
        }

        let lacks_space = space.is_low() || peers.is_majority_short_of_space(&self.report().voters);
        if !lacks_space || self.has_reply(&self.view(), command) {
            return Ok(());
        }

        let text = format!(
            "the disks of the nodes with shard {} are nearly full, so this attempt wrote nothing; \
             delete data or add disk space",
            self.id
        );
        Err(Failure::new(Reason::DiskFull, text).retry_after(RETRY_DELAY))
    }

    /// Whether this replica has stored a reply to the command's request id, as far as it can tell
    /// without reading the disk.
    pub fn has_reply_in_memory(&self, command: &Command) -> bool {
        sessions::request_id(command).is_some()
            && self.has_reply(&MemoryView::new(&self.state), command)
    }

    /// Whether the shard has already stored a reply to this request. If so, the client must get
    /// that reply again.
    fn has_reply(&self, view: &dyn View, command: &Command) -> bool {
        let Ok(head) = ShardHead::load(view) else {
            return false;
        };

        let limits = self.limits.get();
        let mut transaction = Transaction::new(view, head, &limits);
        let admission = sessions::admit(&mut transaction, command);
        matches!(admission, Ok(Admission::Repeat(_)))
    }
}

/// Whether a command keeps the cluster itself working, like a split. Clients that fill the mailbox
/// must not keep it out.
#[inline]
fn is_maintenance(command: &Command) -> bool {
    matches!(command.principal(), Principal::Cluster)
        && describe(command).properties().cause == Cause::Maintenance
}
