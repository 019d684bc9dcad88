//! Keeps a pipeline's requests in order while a shard is split.
//!
//! A request in the new shard's lane could overtake one for the same key in the old lane. So once
//! the shard map has changed, the pipeline holds back new requests for both shards, and those that
//! the old one refuses. When the old lane is empty, it routes them again, in their original order.
//!
//! The node to which requests are relayed may learn of a split first. Its refusals therefore state
//! the size of its map, and the lanes pause until this node has that map too.

use cirrus_proto::v1::PipelineRequest;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::{Failure, Reason, SHARD_COUNT_METADATA, ShardMap};
use futures::Stream;
use tokio::time::Instant;

use super::{Job, OpenPipeline, Outcome, Pending, Routing, is_refusal};
use crate::pipeline::lane::Runner;
use crate::pipeline::translate::{Operation, response_of_failure};

impl<I, S, R, F> OpenPipeline<I, S, R, F>
where
    I: Stream<Item = Result<PipelineRequest, Failure>> + Unpin,
    S: Routing,
    R: Fn(Job) -> F,
    F: Future<Output = Outcome>,
{
    /// Starts a request that has just been routed, or makes it wait for its turn.
    pub(super) fn dispatch(&mut self, pending: Pending, operation: Operation) {
        let shard_id = pending.shard_id;
        match pending.access {
            None => self.run(None, pending, operation),
            Some(_)
                if self.has_newer_map()
                    && self.differs_in(self.shards.map().as_deref(), shard_id) =>
            {
                self.held.push((pending, operation))
            }
            Some(access) => {
                self.lane(shard_id).arrive(access, (pending, operation));
                self.advance(shard_id);
            }
        }
    }

    pub(super) fn has_newer_map(&self) -> bool {
        self.shards.shard_count() != self.map.as_ref().map_or(0, |map| map.shard_count())
    }

    /// Whether a shard has been split, or is new, in a newer map.
    pub(super) fn differs_in(&self, newer: Option<&ShardMap>, shard_id: u32) -> bool {
        newer.and_then(|map| map.slots_of(shard_id))
            != self.map.as_ref().and_then(|map| map.slots_of(shard_id))
    }

    /// Whether a request no longer belongs to the shard to which it was routed.
    pub(super) fn has_moved(&self, pending: &Pending, operation: &Operation) -> bool {
        self.has_newer_map() && self.shards.route(operation) != Ok(pending.shard_id)
    }

    /// Takes a request that has had no effect out of its lane. It has no `runner` if it was
    /// relayed.
    pub(super) fn hold(&mut self, runner: Option<Runner>, pending: Pending, operation: Operation) {
        self.lane(pending.shard_id).withdraw(runner);
        self.held.push((pending, operation));
    }

    /// If the response refuses a request that another node has relayed, adds the size of this
    /// node's map.
    pub(super) fn add_shard_count(&self, response: &mut Response) {
        if !self.bounds.may_relay
            && is_refusal(response)
            && let Response::Failure(failure) = response
        {
            failure
                .metadata
                .entry(SHARD_COUNT_METADATA.to_owned())
                .or_insert_with(|| self.shards.shard_count().to_string());
        }
    }

    /// Records the map of the node that has refused a request, unless an earlier refusal has stated
    /// it.
    pub(super) fn note_map_of(&mut self, refusal: &Response, pending: &Pending) {
        let Response::Failure(failure) = refusal else {
            return;
        };
        let shard_count = failure
            .metadata
            .get(SHARD_COUNT_METADATA)
            .and_then(|count| count.parse().ok());
        if shard_count > self.awaited_map.map(|(awaited, _)| awaited) {
            // The request needs the other half of its time to run.
            self.awaited_map = shard_count.zip(Some(pending.started + self.bounds.deadline / 2));
        }
    }

    pub(super) fn awaits_map(&self) -> bool {
        self.awaited_map.is_some_and(|(count, until)| {
            self.shards.shard_count() < count && Instant::now() < until
        })
    }

    /// Whether a held request has been overtaken in its old lane, by one for a shard that it uses
    /// now.
    fn is_overtaken(&mut self, pending: &Pending) -> bool {
        let first_slot = self
            .shards
            .map()
            .map_or(0, |map| map.find(pending.span.first).1.first);
        self.lane(pending.shard_id)
            .is_overtaken(pending.number, first_slot)
    }

    pub(super) fn answer_overtaken(&mut self, pending: Pending) {
        let text = format!(
            "the leader of shard {} changed, and a later request came first",
            pending.shard_id
        );
        self.answer(
            pending,
            response_of_failure(Failure::new(Reason::NotLeader, text)),
        );
    }

    /// Routes the held requests again once the lanes of the split shards are empty. Returns whether
    /// it did.
    pub(super) fn release_held(&mut self) -> bool {
        if self.held.is_empty() {
            return false;
        }
        let newer = self.shards.map();
        if self
            .lanes
            .iter()
            .zip(0..)
            .any(|(lane, shard_id)| !lane.is_empty() && self.differs_in(newer.as_deref(), shard_id))
        {
            return false;
        }
        self.map = newer;
        self.held.sort_by_key(|(pending, _)| pending.number);
        for (pending, operation) in std::mem::take(&mut self.held) {
            match self.shards.route(&operation) {
                Ok(_) if self.is_overtaken(&pending) => self.answer_overtaken(pending),
                Ok(shard_id) => {
                    // The split may have separated the request's keys, so it passes the barriers
                    // again.
                    self.barriers.lift(pending.number);
                    self.admit(
                        Pending {
                            shard_id,
                            ..pending
                        },
                        operation,
                    );
                }
                Err(failure) => self.answer(pending, response_of_failure(failure)),
            }
        }
        true
    }
}
