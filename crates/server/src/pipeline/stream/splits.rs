//! Keeps a pipeline's requests in order while a shard is split.
//!
//! A request in the new shard's lane could overtake one for the same key in the old lane. So once the shard map has changed, the pipeline
//! holds back new requests, and those that the old shard refuses. When the lanes are empty, it routes them again, in their original order.

use cirrus_proto::v1::PipelineRequest;
use cirrus_proto::{Failure, Reason};
use futures::Stream;
use tonic::Status;

use super::{Answering, Job, Outcome, Pending, Shards};
use crate::pipeline::lane::Place;
use crate::pipeline::translate::{Operation, response_of_failure};

impl<I, S, R, F> Answering<I, S, R, F>
where
    I: Stream<Item = Result<PipelineRequest, Status>> + Unpin,
    S: Shards,
    R: Fn(Job) -> F,
    F: Future<Output = Outcome>,
{
    /// Starts a request that has just been routed, or makes it wait for its turn.
    pub(super) fn dispatch(&mut self, pending: Pending, operation: Operation) {
        let shard_id = pending.shard_id;
        match pending.access {
            None => self.run(None, pending, operation),
            Some(_) if self.shards.shard_count() != self.shard_count => self.held.push((pending, operation)),
            Some(access) => {
                self.lane(shard_id).arrive(access, (pending, operation));
                self.advance(shard_id);
            }
        }
    }

    /// Whether a request no longer belongs to the shard to which it was routed.
    pub(super) fn has_moved(&self, pending: &Pending, operation: &Operation) -> bool {
        self.shards.shard_count() != self.shard_count && self.shards.route(operation) != Ok(pending.shard_id)
    }

    /// Takes a request that has had no effect out of its lane. It has no `place` if it was relayed.
    pub(super) fn hold(&mut self, place: Option<Place>, pending: Pending, operation: Operation) {
        self.lane(pending.shard_id).withdraw(place);
        self.held.push((pending, operation));
    }

    /// Records an answer, so that no earlier request for the same key runs after it. Keys that have not moved overtake no held request.
    pub(super) fn note_answer(&mut self, pending: &Pending, operation: &Operation) {
        if self.shards.shard_count() == self.shard_count || self.has_moved(pending, operation) {
            self.lane(pending.shard_id).pass(pending.number);
        }
    }

    pub(super) fn answer_overtaken(&mut self, pending: Pending) {
        let text = format!("the leader of shard {} changed, and a later request came first", pending.shard_id);
        self.answer(pending, response_of_failure(Failure::new(Reason::NotLeader, text)));
    }

    /// Routes the held requests again if no others are left. Returns whether it did.
    pub(super) fn release_held(&mut self) -> bool {
        if self.held.is_empty() || self.lanes.iter().any(|lane| !lane.is_empty()) {
            return false;
        }
        self.shard_count = self.shards.shard_count();
        self.held.sort_by_key(|(pending, _)| pending.number);
        for (pending, operation) in std::mem::take(&mut self.held) {
            match self.shards.route(&operation) {
                Ok(_) if self.lane(pending.shard_id).has_passed(pending.number) => self.answer_overtaken(pending),
                Ok(shard_id) => self.dispatch(Pending { shard_id, ..pending }, operation),
                Err(failure) => self.answer(pending, response_of_failure(failure)),
            }
        }
        true
    }
}
