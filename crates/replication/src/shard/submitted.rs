//! A command on its way through a shard's executor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cirrus_proto::{Failure, Reason};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::errors::outcome_unknown;
use crate::shard::mailbox::CommandResult;

/// A command that was queued for the executor.
pub struct Submitted {
    pub(super) shard_id: u32,
    pub(super) reply: oneshot::Receiver<CommandResult>,
    pub(super) claimed: Arc<AtomicBool>,
    pub(super) deadline: Instant,
}

impl Submitted {
    /// Waits for the reply, but not beyond the deadline.
    ///
    /// # Errors
    /// Like [`Shard::execute`](super::Shard::execute).
    pub async fn outcome(self) -> CommandResult {
        match tokio::time::timeout_at(self.deadline, self.reply).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(outcome_unknown(self.shard_id)),
            Err(_) if self.claimed.swap(true, Ordering::AcqRel) => Err(Failure::new(
                Reason::OutcomeUnknown,
                format!("shard {} did not commit the request before its deadline; it may yet do so", self.shard_id),
            )),
            Err(_) => Err(Failure::new(
                Reason::DeadlineExceeded,
                format!("the deadline passed while the request waited for shard {}", self.shard_id),
            )),
        }
    }
}
