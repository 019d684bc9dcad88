//! Sends a pipeline's requests to the nodes that lead their shards, and collects the answers.

use std::task::{Context, Poll};

use cirrus_proto::v1::PipelineRequest;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Recipient;

use super::{
    Job, OpenPipeline, Outcome, Pending, READY_BYTES_MAX, Routing, is_refusal, value_bytes,
};
use crate::pipeline::lane::Access;
use crate::pipeline::relay::{Event, Relay, failure_of_broken};
use crate::pipeline::translate::response_of_failure;

impl<S, R, F> OpenPipeline<S, R, F>
where
    S: Routing,
    R: Fn(Job) -> F,
    F: Future<Output = Outcome>,
{
    /// Sends a request to its shard's leader, unless its deadline has passed.
    pub(super) fn relay(&mut self, leader: Recipient, pending: Pending) {
        if pending.started.elapsed() >= self.bounds.deadline {
            let text = format!(
                "the deadline passed while the request waited for shard {}, so the request was \
                 not executed; retry the request",
                pending.shard_id
            );
            let failure = Failure::new(Reason::DeadlineExceeded, text);
            return self.conclude(None, pending, response_of_failure(failure));
        }

        let shards = &self.shards;
        let relay = self
            .relays
            .entry(leader)
            .or_insert_with_key(|leader| Relay::new(|requests| shards.open(leader, requests)));
        let request = PipelineRequest {
            // The relay sets the id.
            id: 0,
            request: pending.operation.clone().into_request(),
            unordered: None,
        };
        relay.send(
            pending.number,
            request,
            pending.started + self.bounds.deadline,
            pending,
        );
    }

    /// Collects answers from other nodes. Returns whether there were any.
    pub(super) fn collect_relayed(&mut self, context: &mut Context<'_>) -> bool {
        if self.relays.is_empty() {
            return false;
        }

        let events = self.poll_relays(context);
        let progress = !events.is_empty();
        for event in events {
            match event {
                Event::Answered(pending, response) => {
                    self.settle_relayed(pending, response);
                }
                Event::Overdue(pending) => self.answer_overdue(pending),
                Event::Broken(unanswered, cause) => {
                    for pending in unanswered {
                        let is_read = pending.access == Some(Access::Read);
                        let failure = failure_of_broken(&cause, is_read);
                        self.settle_relayed(pending, response_of_failure(failure));
                    }
                }
            }
        }
        progress
    }

    /// Takes the events of all relays, up to [`READY_BYTES_MAX`] of values, and drops the relays
    /// that have broken.
    fn poll_relays(&mut self, context: &mut Context<'_>) -> Vec<Event<Pending>> {
        let mut events = Vec::new();
        let mut bytes = 0;
        self.relays.retain(|_, relay| {
            let mut is_broken = false;
            while !is_broken
                && bytes < READY_BYTES_MAX
                && let Poll::Ready(event) = relay.poll(context)
            {
                match &event {
                    Event::Answered(_, response) => bytes += value_bytes(response),
                    Event::Overdue(_) => {}
                    Event::Broken(..) => is_broken = true,
                }
                events.push(event);
            }
            !is_broken
        });
        events
    }

    /// Fails a request that its leader has not answered in time. A write may still take effect.
    fn answer_overdue(&mut self, pending: Pending) {
        let shard_id = pending.shard_id;
        let reason = if pending.access == Some(Access::Read) {
            Reason::DeadlineExceeded
        } else {
            Reason::OutcomeUnknown
        };
        let text = format!(
            "the leader of shard {shard_id} did not respond before the deadline; retry a read, \
             but retry a write only with the same request id, because the write may have taken \
             effect"
        );
        let failure = Failure::new(reason, text);

        self.conclude(None, pending, response_of_failure(failure));
        self.advance(shard_id);
    }

    /// Passes on another node's response. A request that it has refused is tried again instead, if
    /// a split has moved it or there is time to wait for a leader.
    fn settle_relayed(&mut self, pending: Pending, response: Response) {
        let shard_id = pending.shard_id;
        let number = pending.number;
        if is_refusal(&response) && self.has_moved(&pending) {
            self.hold(None, pending);
            return self.advance(shard_id);
        }

        if let Some(access) = pending.access
            && is_refusal(&response)
            && self.may_wait(&pending)
        {
            self.note_map_of(&response, &pending);
            self.lane(shard_id).relay_refused(number, access, pending);
            return self.pause(shard_id);
        }

        self.conclude(None, pending, response);
        self.advance(shard_id);
    }
}
