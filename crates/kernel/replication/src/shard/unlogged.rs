//! Answers a batch without effects, and writes no log entry for it.
//!
//! The commit of an entry would prove two things. The replies wait for each of them instead:
//! - The effects in flight that the batch may have read take effect: the last proposal before the
//!   batch is applied.
//! - No other leader had acknowledged a write when the batch was evaluated: afterwards, a quorum
//!   confirms this leader as it does for a read, and the term is still the same.

use std::sync::Arc;

use cirrus_proto::Failure;
use tokio::sync::oneshot;

use crate::errors::not_leader;
use crate::raft::applied_index::AppliedIndex;
use crate::shard::batcher::PendingReply;
use crate::shard::mailbox::{Executed, Mailbox, Message, Settlement};
use crate::shard::read_index::ReadIndex;
use crate::snapshot::followers::Followers;

/// Tells the unlogged batches of one leadership when the proposals before them are applied.
/// Dropping it fails the batches that still wait.
pub(crate) struct Predecessors {
    /// The sequence number of the last proposal that is applied.
    applied_sequence: u64,
    waiters: Vec<Waiter>,
}

struct Waiter {
    sequence: u64,
    applied: oneshot::Sender<()>,
}

impl Predecessors {
    /// Begins after the applied proposal with this sequence number.
    pub(crate) fn after(applied_sequence: u64) -> Self {
        Predecessors {
            applied_sequence,
            waiters: Vec::new(),
        }
    }

    /// Returns a future that ends once a proposal is applied, and fails if that may never happen.
    pub(crate) fn wait_for(&mut self, sequence: u64) -> oneshot::Receiver<()> {
        let (applied, receiver) = oneshot::channel();
        self.waiters.push(Waiter { sequence, applied });
        self.wake_applied();
        receiver
    }

    /// Records how a proposal has ended.
    pub(crate) fn settle(&mut self, sequence: u64, outcome: Settlement) {
        match outcome {
            Settlement::Applied => {
                self.applied_sequence = self.applied_sequence.max(sequence);
                self.wake_applied();
            }
            Settlement::Rejected | Settlement::Unknown => self.waiters.clear(),
        }
    }

    fn wake_applied(&mut self) {
        let is_applied = |waiter: &mut Waiter| waiter.sequence <= self.applied_sequence;
        for waiter in self.waiters.extract_if(.., is_applied) {
            // If this fails, the batch has found no quorum, and is answered already.
            let _ = waiter.applied.send(());
        }
    }
}

/// A batch without effects, after its evaluation.
pub(crate) struct UnloggedBatch {
    /// The term in which it was evaluated.
    pub(crate) term: u64,
    /// See [`Predecessors::wait_for`].
    pub(crate) predecessor: oneshot::Receiver<()>,
    pub(crate) replies: Vec<PendingReply>,
}

/// Answers one shard's unlogged batches.
pub(crate) struct Confirmer {
    pub(crate) shard_id: u32,
    pub(crate) reads: Arc<ReadIndex>,
    pub(crate) followers: Arc<Followers>,
    pub(crate) applied: Arc<AppliedIndex>,
    pub(crate) mailbox: Mailbox,
}

impl Confirmer {
    /// Sends a batch's replies once they are known to be right, or else an error that says that its
    /// commands had no effect. Then notifies the executor.
    pub(crate) async fn answer(self: Arc<Self>, batch: UnloggedBatch) {
        let confirmed = self.confirm(batch.term, batch.predecessor).await;

        let applied_index = self.applied.next().saturating_sub(1);
        for pending in batch.replies {
            let result = confirmed.clone().and(pending.result);
            // If this fails, the client has given up and is no longer waiting.
            let _ = pending.reply_to.send(result.map(|reply| Executed {
                reply,
                applied_index,
            }));
        }
        self.mailbox.tell(Message::Answered { term: batch.term });
    }

    async fn confirm(&self, term: u64, predecessor: oneshot::Receiver<()>) -> Result<(), Failure> {
        // The window limits these batches, and a flood of gets must not fail them.
        self.reads.barrier_beyond_bound(self.shard_id).await?;

        // This replica may have been elected again, after another leader's writes.
        if self.followers.term() != term {
            return Err(not_leader(self.shard_id));
        }
        predecessor.await.map_err(|_| not_leader(self.shard_id))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn a_batch_waits_for_the_proposals_before_it_and_fails_with_them() {
        let mut predecessors = Predecessors::after(4);
        assert_eq!(predecessors.wait_for(4).try_recv(), Ok(()));

        let mut after_fifth = predecessors.wait_for(5);
        let mut after_seventh = predecessors.wait_for(7);
        predecessors.settle(5, Settlement::Applied);
        assert_eq!(after_fifth.try_recv(), Ok(()));
        assert_eq!(after_seventh.try_recv(), Err(TryRecvError::Empty));

        predecessors.settle(6, Settlement::Unknown);
        assert_eq!(after_seventh.try_recv(), Err(TryRecvError::Closed));
    }
}
