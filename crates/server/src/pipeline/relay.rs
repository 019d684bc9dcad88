//! Forwards some of a pipeline's requests to another node, which leads their shards.
//!
//! All requests are sent over one stream, which preserves their order. The other node answers or refuses them, but never forwards them
//! again.

use std::collections::HashMap;
use std::pin::Pin;
use std::task::{Context, Poll};

use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{PipelineRequest, PipelineResponse};
use cirrus_proto::{Failure, Reason};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tonic::Status;

/// The other node's answers.
pub(super) type Answers = BoxStream<'static, Result<PipelineResponse, Status>>;

/// Opens a pipeline to another node.
pub(super) type Opening = BoxFuture<'static, Result<Answers, Status>>;

/// A stream of requests to another node. `T` is data that is kept for each request until its answer arrives.
pub(super) struct Relay<T> {
    /// The queue of requests that will be sent. It needs no limit, since the pipeline limits the number of its concurrent requests.
    requests: mpsc::UnboundedSender<PipelineRequest>,
    state: State,
    /// The data of unanswered requests, by the requests' numbers.
    outstanding: HashMap<u64, T>,
}

enum State {
    Opening(Opening),
    Open(Answers),
}

/// An event on a relay.
pub(super) enum Event<T> {
    Answered(T, Response),
    /// The stream broke before these requests were answered.
    Broken(Vec<T>, Status),
}

impl<T> Relay<T> {
    /// Creates a relay. `open` opens its stream to the other node.
    pub(super) fn new(open: impl FnOnce(mpsc::UnboundedReceiver<PipelineRequest>) -> Opening) -> Relay<T> {
        let (requests, receiver) = mpsc::unbounded_channel();
        Relay { requests, state: State::Opening(open(receiver)), outstanding: HashMap::new() }
    }

    /// Sends a request. If the stream has already broken, [`Relay::poll`] reports it.
    pub(super) fn send(&mut self, number: u64, request: PipelineRequest, kept: T) {
        self.outstanding.insert(number, kept);
        let _ = self.requests.send(PipelineRequest { id: number, ..request });
    }

    /// Waits for the next event. After [`Event::Broken`], drop the relay.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Event<T>> {
        loop {
            match &mut self.state {
                State::Opening(opening) => match Pin::new(opening).poll(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Ok(answers)) => self.state = State::Open(answers),
                    Poll::Ready(Err(status)) => return Poll::Ready(self.broken(status)),
                },
                State::Open(answers) => match answers.poll_next_unpin(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Some(Ok(PipelineResponse { id, response: Some(response) }))) => {
                        // Ignore an answer that belongs to no request.
                        if let Some(kept) = self.outstanding.remove(&id) {
                            return Poll::Ready(Event::Answered(kept, response));
                        }
                    }
                    Poll::Ready(Some(Ok(PipelineResponse { id, response: None }))) => {
                        let status = Status::internal(format!("the leader's answer {id} is empty"));
                        return Poll::Ready(self.broken(status));
                    }
                    Poll::Ready(Some(Err(status))) => return Poll::Ready(self.broken(status)),
                    Poll::Ready(None) => {
                        return Poll::Ready(self.broken(Status::unavailable("the leader ended the stream")));
                    }
                },
            }
        }
    }

    fn broken(&mut self, status: Status) -> Event<T> {
        Event::Broken(self.outstanding.drain().map(|(_, kept)| kept).collect(), status)
    }
}

/// Returns the failure of a request whose relay broke.
pub(super) fn failure_of_broken(status: &Status, is_read: bool) -> Failure {
    // These reasons mean that the other node refused the whole stream before it read any request.
    if let Some(failure) = Failure::from_status(status)
        && matches!(failure.reason, Reason::TooManyRequests | Reason::ShareExceeded | Reason::Unauthenticated)
    {
        return failure;
    }
    let message = format!("the connection to the shard's leader broke: {}", status.message());
    let was_turned_away = Failure::from_status(status)
        .is_some_and(|failure| matches!(failure.reason, Reason::WrongCluster | Reason::NotReady));
    let reason = if is_read || was_turned_away { Reason::NoLeader } else { Reason::OutcomeUnknown };
    Failure::new(reason, message)
}
