//! Sends several changes to a shard at once, as a chain, so that they share their commits. The
//! shard runs each only after the one before it has succeeded.

use cirrus_kv::sessions::is_out_of_order;
use cirrus_platform::requesters;
use cirrus_proto::internal::v1::{ChangeItem, ItemOutcome};
use cirrus_proto::v1::RequestId;
use cirrus_proto::{Advice, Failure, Reason};
use futures::future::join_all;
use tokio::task::coop::unconstrained;

use super::{Session, retrying};

type Outcome = Result<ItemOutcome, Failure>;

impl Session {
    /// Returns how many of the first changes are known to fit into a chain, which needs one shard.
    pub fn chain_length(&self, changes: &[ChangeItem]) -> usize {
        let shards = &self.shared.gateway.shards;
        let (Some(first), Ok(map)) = (changes.first(), shards.router().shard_map()) else {
            return 0;
        };

        let shard_id = map.shard_of(&first.key);
        changes
            .iter()
            .take(shards.limits().session_replies)
            .take_while(|change| map.shard_of(&change.key) == shard_id)
            .count()
    }

    /// Serves changes in their order, each at most once. They must not be more than
    /// [`Session::chain_length`] allows, in a cluster that supports chains.
    ///
    /// Returns the outcomes of the first changes, perhaps of none. Only the last outcome can be a
    /// failure. Unless that is OUTCOME_UNKNOWN, the changes without an outcome have had no effect
    /// and never will, so the caller may send them again.
    pub async fn write_chain(&self, changes: &[ChangeItem]) -> Vec<Outcome> {
        let first_id = self.take_request_id();
        let id_at = |index: usize| RequestId {
            sequence: first_id.sequence + index as u64,
            ..first_id.clone()
        };

        let mut attempts = Vec::with_capacity(changes.len());
        for (index, change) in changes.iter().enumerate() {
            attempts.push(self.serve(with_id(change, id_at(index))));
        }
        // If tokio made the task yield midway, the attempts would go on in another order.
        let attempts = unconstrained(join_all(attempts)).await;
        let last_success = attempts.iter().rposition(Result::is_ok);

        let mut outcomes = Vec::with_capacity(changes.len());
        for (index, attempt) in attempts.into_iter().enumerate() {
            // A later success proves that this change has run, whatever became of its reply.
            let has_run = last_success.is_some_and(|last| index < last);
            let outcome = match attempt {
                Err(failure) if has_run || failure.advice() == Advice::OutcomeUnknown => {
                    self.resolve(&changes[index], id_at(index), failure).await
                }
                // This id is never sent again, so no delayed copy of a later change can run.
                Err(failure) if is_out_of_order(&failure) || !failure.is_permanent() => break,
                outcome => outcome,
            };

            let ends_chain = outcome.is_err();
            outcomes.push(outcome);
            if ends_chain {
                break;
            }
        }

        let last_id = id_at(changes.len().saturating_sub(1));
        self.shared.idle_ids.lock().push(last_id);
        outcomes
    }

    /// Repeats a change whose first attempt has left its outcome open. All earlier changes of its
    /// chain have succeeded.
    async fn resolve(&self, change: &ChangeItem, mut id: RequestId, first: Failure) -> Outcome {
        let unknown = Failure::new(Reason::OutcomeUnknown, first.message);
        requesters::note_delay();
        if requesters::all_have_left() {
            return Err(unknown);
        }

        // The change now begins a chain, since a split may have parted it from the earlier ones.
        id.acknowledged_below = id.sequence;
        let attempt = |_| self.serve(with_id(change, id.clone()));
        match retrying(self.drain(), self.retries_timeout(), attempt).await {
            // Only a refusal that is stored under the id keeps the first attempt from running.
            Err(failure) if !failure.reason.depends_on_data() => Err(unknown),
            outcome => outcome,
        }
    }
}

fn with_id(change: &ChangeItem, id: RequestId) -> ChangeItem {
    ChangeItem {
        request_id: Some(id),
        ..change.clone()
    }
}
