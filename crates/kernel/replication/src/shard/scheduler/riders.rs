//! Holds back the last steps of transactions until their shard writes a log entry anyway.
//!
//! A transaction's client has its answer before the Unlocks are sent. So they, and the deletion of
//! the commit record, can *ride* in an entry that another command needs. All riders *board*, which
//! makes them runnable, as soon as one of these happens:
//!
//! | event | why |
//! | --- | --- |
//! | a command is done | its batch becomes an entry |
//! | another step of a transaction arrives | the same, and it must not lose against a finished one |
//! | a command or a read waits for a lock | nobody may wait for a rider |
//! | a rider's patience ends | the change feed and the timers of an idle shard need the writes |
//!
//! Riders save log entries, but gain little throughput. Remove them if they stand in the way.

use std::time::Duration;

use cirrus_proto::internal::v1::command::Kind;
use tokio::time::Instant;

use super::Scheduler;
use crate::shard::mailbox::Envelope;

/// How long an Unlock waits for an entry at most.
pub(super) const UNLOCK_PATIENCE: Duration = Duration::from_millis(10);
/// The same for the deletion of commit records, which changes nothing that a client sees.
const FORGET_PATIENCE: Duration = Duration::from_millis(100);

/// The commands that wait for a log entry. Each keeps its room in the mailbox.
#[derive(Default)]
pub(super) struct Riders {
    #[expect(
        clippy::vec_box,
        reason = "an envelope stays in its box on its whole way"
    )]
    waiting: Vec<Box<Envelope>>,
    /// When the first one's patience ends. It is set exactly if one waits.
    due_at: Option<Instant>,
}

impl Riders {
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    fn add(&mut self, envelope: Box<Envelope>, patience: Duration) {
        let due_at = envelope.queued_at + patience;
        if self.due_at.is_none_or(|earliest| due_at < earliest) {
            self.due_at = Some(due_at);
        }
        self.waiting.push(envelope);
    }
}

impl Scheduler {
    /// Queues a later step of a transaction, or lets it wait as a rider.
    pub(super) fn push_continuation(&mut self, envelope: Box<Envelope>) {
        if self.continuations.is_empty()
            && let Some(patience) = self.patience_of(&envelope)
        {
            self.riders.add(envelope, patience);
            return;
        }

        self.board_riders();
        self.continuations.push_back(envelope);
    }

    /// Returns how long a command may wait for an entry; `None` if it may not.
    fn patience_of(&self, envelope: &Envelope) -> Option<Duration> {
        match &envelope.command.kind {
            Some(Kind::Unlock(unlock)) if unlock.may_ride => {
                let is_awaited = self.waiters.any_waits_for(unlock.transaction_id);
                (!is_awaited).then_some(UNLOCK_PATIENCE)
            }
            Some(Kind::ForgetCommit(_)) => Some(FORGET_PATIENCE),
            _ => None,
        }
    }

    /// Makes all riders runnable.
    #[inline]
    pub(super) fn board_riders(&mut self) {
        if self.riders.due_at.is_some() {
            self.riders.due_at = None;
            self.continuations.extend(self.riders.waiting.drain(..));
        }
    }

    /// Makes all riders runnable if the patience of one has ended, or a read waits for a lock.
    #[inline]
    pub(super) fn board_riders_if_due(&mut self) {
        let Some(due_at) = self.riders.due_at else {
            return;
        };
        if due_at <= Instant::now() || self.contention.has_waiting_reads() {
            self.board_riders();
        }
    }
}
