//! Sends a pipeline's requests to the nodes that lead their shards, and collects the answers.

use std::task::{Context, Poll};

use cirrus_proto::v1::PipelineRequest;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Recipient;
use futures::Stream;

use super::{
    Job, OpenPipeline, Outcome, Pending, READY_BYTES_MAX, Routing, is_refusal, value_bytes,
};
use crate::pipeline::lane::Access;
use crate::pipeline::relay::{Event, Relay, failure_of_broken};
use crate::pipeline::translate::{Operation, response_of_failure};

impl<I, S, R, F> OpenPipeline<I, S, R, F>
where
    I: Stream<Item = Result<PipelineRequest, Failure>> + Unpin,
    S: Routing,
    R: Fn(Job) -> F,
    F: Future<Output = Outcome>,
{
    pub(super) fn relay(&mut self, leader: Recipient, pending: Pending, operation: Operation) {
        if pending.started.elapsed() >= self.bounds.deadline {
            let text = format!(
                "the deadline passed while the request waited for shard {}",
                pending.shard_id
            );
            return self.conclude(
                None,
                pending,
                response_of_failure(Failure::new(Reason::DeadlineExceeded, text)),
            );
        }
        let shards = &self.shards;
        let relay = self
            .relays
            .entry(leader)
            .or_insert_with_key(|leader| Relay::new(|requests| shards.open(leader, requests)));
        let request = PipelineRequest {
            id: 0,
            request: operation.clone().into_request(),
        };
        relay.send(
            pending.number,
            request,
            pending.started + self.bounds.deadline,
            (pending, operation),
        );
    }

    /// Collects answers from other nodes. Returns whether there were any.
    pub(super) fn collect_relayed(&mut self, context: &mut Context<'_>) -> bool {
        if self.relays.is_empty() {
            return false;
        }
        let mut events = Vec::new();
        let mut bytes = 0;
        self.relays.retain(|_, relay| {
            loop {
                if bytes >= READY_BYTES_MAX {
                    return true;
                }
                match relay.poll(context) {
                    Poll::Pending => return true,
                    Poll::Ready(event) => {
                        let broken = matches!(event, Event::Broken(..));
                        bytes += if let Event::Answered(_, response) = &event {
                            value_bytes(response)
                        } else {
                            0
                        };
                        events.push(event);
                        if broken {
                            return false;
                        }
                    }
                }
            }
        });
        let progress = !events.is_empty();
        for event in events {
            match event {
                Event::Answered(request, response) => self.settle_relayed(request, response),
                Event::Overdue((pending, _)) => {
                    let is_read = pending.access == Some(Access::Read);
                    let reason = if is_read {
                        Reason::DeadlineExceeded
                    } else {
                        Reason::OutcomeUnknown
                    };
                    let shard_id = pending.shard_id;
                    let text = format!(
                        "the leader of shard {shard_id} did not answer before the deadline"
                    );
                    self.conclude(
                        None,
                        pending,
                        response_of_failure(Failure::new(reason, text)),
                    );
                    self.advance(shard_id);
                }
                Event::Broken(unanswered, cause) => {
                    for request in unanswered {
                        let failure =
                            failure_of_broken(&cause, request.0.access == Some(Access::Read));
                        self.settle_relayed(request, response_of_failure(failure));
                    }
                }
            }
        }
        progress
    }

    fn settle_relayed(&mut self, (pending, operation): (Pending, Operation), response: Response) {
        let shard_id = pending.shard_id;
        let number = pending.number;
        if is_refusal(&response) && self.has_moved(&pending, &operation) {
            self.hold(None, pending, operation);
            return self.advance(shard_id);
        }
        if let Some(access) = pending
            .access
            .filter(|_| is_refusal(&response) && self.may_wait(&pending))
        {
            self.note_map_of(&response, &pending);
            self.lane(shard_id)
                .relay_refused(number, access, (pending, operation));
            return self.pause(shard_id);
        }
        self.conclude(None, pending, response);
        self.advance(shard_id);
    }
}
