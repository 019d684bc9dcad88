//! Reads a pipeline's requests, in turn with its caller's other requests.

use std::task::{Context, Poll};

use cirrus_evaluator::Turn;
use cirrus_proto::v1::PipelineRequest;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{Closed, Job, OpenPipeline, Outcome, READ_AT_ONCE, Routing};
use crate::drain;
use crate::memory::requests::Decoded;

/// A pipeline with unordered requests waits for a turn once this many of its caller's requests are
/// queued. That is far below the length at which the queue refuses requests.
const QUEUED_MAX: usize = 32;

/// A request that has arrived while its caller had no share left.
pub(super) struct Queued {
    request: Decoded<PipelineRequest>,
    /// Whether nobody was waiting when it arrived.
    is_first: bool,
    turn: BoxFuture<'static, Turn>,
}

impl<S, R, F> OpenPipeline<S, R, F>
where
    S: Routing,
    R: Fn(Job) -> F,
    F: Future<Output = Outcome>,
{
    /// Reads requests as long as there is room for them. Returns whether it has read any.
    pub(super) fn read(&mut self, context: &mut Context<'_>) -> bool {
        if self.closed.is_none() && self.stopping.as_mut().poll(context).is_ready() {
            self.closed = Some(Closed::With(drain::refusal()));
        }

        let mut count = 0;
        // The clock is read at most once for all requests that have arrived together.
        let mut now = None;

        // A request that waits for its turn comes first. The turn lasts until reading ends.
        let mut turn = None;
        if self.closed.is_none()
            && let Some(mut queued) = self.queued.take()
        {
            match queued.turn.as_mut().poll(context) {
                Poll::Ready(granted) => turn = Some(granted),
                // The first in the queue may go on as soon as the share has room, even before its
                // turn is granted, since it overtakes nobody.
                Poll::Pending if queued.is_first && self.shards.has_share() => {}
                Poll::Pending => {
                    self.queued = Some(queued);
                    return false;
                }
            }
            count += 1;
            self.accept(queued.request, Instant::now());
        }

        while self.closed.is_none() && count < READ_AT_ONCE && !self.is_full() {
            match self.requests.poll_next_unpin(context) {
                Poll::Pending => break,
                Poll::Ready(Some(Ok(request))) => {
                    let has_turn = match count {
                        0 => self.shards.waiting() == 0,
                        _ => self.may_share_turn(),
                    };
                    count += 1;
                    if !has_turn || !self.shards.has_share() {
                        self.wait_for_turn(request);
                        break;
                    }
                    self.accept(request, *now.get_or_insert_with(Instant::now));
                }
                Poll::Ready(Some(Err(failure))) => self.closed = Some(Closed::With(failure)),
                Poll::Ready(None) => self.closed = Some(Closed::ByClient),
            }
        }
        drop(turn);
        count > 0
    }

    /// Whether the next request may use the turn of those that have arrived with it. Requests for
    /// keys use up the share, which ends the turn. Unordered ones may join the queue instead.
    fn may_share_turn(&self) -> bool {
        self.unordered.len() == 0 || self.shards.waiting() < QUEUED_MAX
    }

    /// Puts a request behind the caller's others that wait for its share.
    fn wait_for_turn(&mut self, request: Decoded<PipelineRequest>) {
        let is_first = self.shards.waiting() == 0;
        self.queued = Some(Box::new(Queued {
            request,
            is_first,
            turn: self.shards.queue_for_turn(),
        }));
    }
}
