//! Keeps a pipeline's requests in order while a shard is split.
//!
//! A request in the new shard's lane could overtake one for the same key in the old lane. So once
//! the shard map has changed, the pipeline holds back new requests for both shards, and those that
//! the old one refuses. When the old lane is empty, it routes them again, in their original order.
//!
//! The node to which requests are relayed may learn of a split first. Its refusals therefore state
//! the size of its map, and the lanes pause until this node has that map too.

use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::{Failure, Reason, SHARD_COUNT_METADATA, ShardMap};
use tokio::time::Instant;

use super::{Job, OpenPipeline, Outcome, Pending, Routing, is_refusal};
use crate::pipeline::lane::{ANY_SLOT, Runner};
use crate::pipeline::translate::response_of_failure;

impl<S, R, F> OpenPipeline<S, R, F>
where
    S: Routing,
    R: Fn(Job) -> F,
    F: Future<Output = Outcome>,
{
    /// Starts a request that has just been routed, or makes it wait for its turn.
    pub(super) fn dispatch(&mut self, pending: Pending) {
        let shard_id = pending.shard_id;
        let Some(access) = pending.access else {
            // This read may overtake other requests, so it needs no lane.
            return self.run(None, pending);
        };

        // After a split, it could overtake a request for the same key in the old shard's lane.
        if self.has_newer_map() && self.differs_in(self.shards.map().as_deref(), shard_id) {
            self.held.push(pending);
            return;
        }

        self.lane(shard_id).arrive(access, pending);
        self.advance(shard_id);
    }

    /// Whether the node's map is newer than the one that the lanes follow. Each split adds a shard,
    /// so the counts tell.
    pub(super) fn has_newer_map(&self) -> bool {
        self.shards.shard_count() != self.map.as_ref().map_or(0, |map| map.shard_count())
    }

    /// Whether a shard has been split, or is new, in a newer map.
    pub(super) fn differs_in(&self, newer: Option<&ShardMap>, shard_id: u32) -> bool {
        newer.and_then(|map| map.slots_of(shard_id))
            != self.map.as_ref().and_then(|map| map.slots_of(shard_id))
    }

    /// Whether any lane whose shard differs in a newer map still has requests.
    pub(super) fn has_requests_in_split_lanes(&self, newer: Option<&ShardMap>) -> bool {
        self.lanes
            .iter()
            .zip(0..)
            .any(|(lane, shard_id)| !lane.is_empty() && self.differs_in(newer, shard_id))
    }

    /// Whether a request no longer belongs to the shard to which it was routed.
    pub(super) fn has_moved(&self, pending: &Pending) -> bool {
        self.has_newer_map() && self.shards.route(&pending.operation) != Ok(pending.shard_id)
    }

    /// Moves a request that has had no effect from its lane to `held`, to be routed again after a
    /// split. `runner` is `None` if it was relayed.
    pub(super) fn hold(&mut self, runner: Option<Runner>, pending: Pending) {
        self.lane(pending.shard_id).withdraw(runner);
        self.held.push(pending);
    }

    /// If the response refuses a request that another node has relayed, adds the size of this
    /// node's map.
    pub(super) fn add_shard_count(&self, response: &mut Response) {
        // Only the pipelines that other nodes have opened may not relay.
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

    /// Records the shard count that another node's refusal states, so that paused lanes wait until
    /// this node's shard map is as new. Does nothing if at least this count is already awaited.
    pub(super) fn note_map_of(&mut self, refusal: &Response, pending: &Pending) {
        let Response::Failure(failure) = refusal else {
            return;
        };
        let stated = failure.metadata.get(SHARD_COUNT_METADATA);
        let Some(shard_count) = stated.and_then(|count| count.parse::<u32>().ok()) else {
            return;
        };
        if let Some((awaited_count, _)) = self.awaited_map
            && awaited_count >= shard_count
        {
            return;
        }

        // Wait for at most half of the request's timeout, so that it still has time to run.
        let until = pending.started + self.bounds.deadline / 2;
        self.awaited_map = Some((shard_count, until));
    }

    /// Whether paused lanes should go on waiting for a newer map that another node has.
    pub(super) fn awaits_map(&self) -> bool {
        self.awaited_map.is_some_and(|(count, until)| {
            self.shards.shard_count() < count && Instant::now() < until
        })
    }

    /// Whether a held request has been overtaken in its old lane, by one for a shard that it uses
    /// now.
    fn is_overtaken(&mut self, pending: &Pending) -> bool {
        let first_slot = match self.shards.map() {
            Some(map) => {
                let (_, shard_slots) = map.find(pending.span.first);
                shard_slots.first
            }
            None => ANY_SLOT,
        };
        self.lane(pending.shard_id)
            .is_overtaken(pending.number, first_slot)
    }

    pub(super) fn answer_overtaken(&mut self, pending: Pending) {
        let text = format!(
            "the leader of shard {} changed, and a later request in the pipeline overtook this \
             request, which was not executed; send the request again",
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
        if self.has_requests_in_split_lanes(newer.as_deref()) {
            return false;
        }

        self.map = newer;
        self.held.sort_by_key(|pending| pending.number);
        for mut pending in std::mem::take(&mut self.held) {
            match self.shards.route(&pending.operation) {
                Ok(_) if self.is_overtaken(&pending) => self.answer_overtaken(pending),
                Ok(shard_id) => {
                    // The split may have separated the request's keys, so it passes the barriers
                    // again.
                    self.barriers.lift(pending.number);
                    pending.shard_id = shard_id;
                    self.admit(pending);
                }
                Err(failure) => self.answer(pending, response_of_failure(failure)),
            }
        }
        true
    }
}
