//! Asks a shard's scheduler about the commands that wait for locks. It answers between two batches.

use cirrus_diagnosis::KilledAttempt;
use cirrus_proto::internal::v1::NodeLockWait;
use cirrus_proto::{Failure, Reason};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::Shard;
use super::scheduler::Event;

impl Shard {
    /// Returns the commands that wait for locks; `None` if the executor is busy until the deadline.
    pub async fn lock_waits(&self, deadline: Instant) -> Option<Vec<NodeLockWait>> {
        let (reply_to, reply) = oneshot::channel();
        self.mailbox.notify(Event::ListLockWaits(reply_to));

        // An executor that has stopped has no waiters.
        let answer = timeout_at(deadline, reply).await.ok()?;
        Some(answer.unwrap_or_default())
    }

    /// Fails the command with the number in its id. Returns `None` if it no longer waits.
    ///
    /// # Errors
    /// OUTCOME_UNKNOWN if the executor is busy until the deadline.
    pub async fn kill_waiter(
        &self,
        number: u64,
        deadline: Instant,
    ) -> Result<Option<KilledAttempt>, Failure> {
        let (reply_to, reply) = oneshot::channel();
        self.mailbox.notify(Event::KillWaiter { number, reply_to });

        let Ok(answer) = timeout_at(deadline, reply).await else {
            let text = format!(
                "shard {} is busy and did not confirm the kill in time; the request may still be \
                 killed",
                self.id
            );
            return Err(Failure::new(Reason::OutcomeUnknown, text));
        };
        Ok(answer.unwrap_or_default())
    }
}
