//! A command that needs other shards, on its way from the executor to the coordinator.

use std::sync::Arc;

use cirrus_engine::transactions::Needs;
use cirrus_proto::internal::v1::Command;
use tokio::time::Instant;

use crate::shard::mailbox::{CommandResult, Envelope, Mailbox, Message, QueueDepth};

/// A command whose first run has missed data of other shards. If this is dropped without an answer, the outcome is unknown to the client.
pub struct Handover {
    /// The command's home shard.
    pub shard_id: u32,
    /// The first of that shard's slots.
    pub home_slot: u32,
    /// What the run has missed.
    pub needs: Needs,
    pub(super) envelope: Envelope,
    pub(super) _permit: MailboxPermit,
}

/// Keeps counting the command as one that waits for its shard, and keeps the later commands of its pipeline behind it.
pub(super) struct MailboxPermit {
    pub(super) mailbox: Mailbox,
    pub(super) depth: QueueDepth,
    pub(super) barrier: Option<u64>,
}

impl Drop for MailboxPermit {
    fn drop(&mut self) {
        self.depth.release(1);
        if let Some(barrier) = self.barrier {
            self.mailbox.tell(Message::Unblock { barrier });
        }
    }
}

impl Handover {
    /// Returns the command.
    pub fn command(&self) -> &Arc<Command> {
        &self.envelope.command
    }

    /// Returns the client's deadline.
    pub fn deadline(&self) -> Instant {
        self.envelope.deadline
    }

    /// Sends the client its answer.
    pub fn answer(self, result: CommandResult) {
        self.envelope.answer(result);
    }
}
