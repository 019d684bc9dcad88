//! Takes a pipeline's requests through its [`barriers`](crate::pipeline::barriers), to their lanes.

use cirrus_proto::v1::SlotRange;

use super::{Job, OpenPipeline, Outcome, Pending, Routing};
use crate::pipeline::lane::Lane;
use crate::pipeline::translate::response_of_failure;

impl<S, R, F> OpenPipeline<S, R, F>
where
    S: Routing,
    R: Fn(Job) -> F,
    F: Future<Output = Outcome>,
{
    /// Dispatches a request that has just been routed, unless it is a barrier or may be behind one.
    pub(super) fn admit(&mut self, pending: Pending) {
        let span = pending.span;
        let is_barrier = span.first != span.last && self.crosses_shards(span);
        let may_overtake = pending.access.is_none();
        if may_overtake || (!is_barrier && self.barriers.is_empty()) {
            return self.dispatch(pending);
        }
        self.barriers
            .arrive(pending.number, pending.operation.slots(), pending);
    }

    /// Whether the slots belong to more than one shard.
    fn crosses_shards(&self, span: SlotRange) -> bool {
        let Some(map) = self.shards.map() else {
            return false;
        };
        let (_, shard_slots) = map.find(span.first);
        !shard_slots.covers(span)
    }

    /// Dispatches the requests that no longer have to wait.
    pub(super) fn pass_barriers(&mut self) {
        if self.barriers.is_empty() {
            return;
        }
        let Some(map) = self.shards.map() else { return };

        // During a split, an earlier request may be held, or be in the lane of another shard than
        // the one that has its key now.
        let is_splitting = !self.held.is_empty()
            || (self.has_newer_map() && self.has_requests_in_split_lanes(Some(&map)));
        let lanes = &self.lanes;
        let is_idle = |shard_id: u32| {
            !is_splitting && lanes.get(shard_id as usize).is_none_or(Lane::is_empty)
        };

        for mut pending in self.barriers.take_ready(&map, is_idle) {
            match self.shards.route(&pending.operation) {
                Ok(shard_id) => {
                    pending.shard_id = shard_id;
                    self.dispatch(pending);
                }
                Err(failure) => self.answer(pending, response_of_failure(failure)),
            }
        }
    }
}
