//! Forwards some of a pipeline's requests to another node, which leads their shards.
//!
//! All requests are sent over one stream, which preserves their order. The other node answers or
//! refuses them, but never forwards them again.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{PipelineRequest, PipelineResponse};
use cirrus_proto::{Failure, Reason};
use futures::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use crate::forwarder::{BrokenStream, Opening, PeerMessages};

/// A request only counts as overdue once no answer has arrived for this long. Its own may have had
/// to wait for a slow client.
const SILENCE_MIN: Duration = Duration::from_millis(250);

/// A stream of requests to another node. `T` is data that is kept for each request until its answer
/// arrives.
pub(super) struct Relay<T> {
    /// The queue of requests that will be sent. It needs no limit, since the pipeline limits the
    /// number of its concurrent requests.
    requests: mpsc::UnboundedSender<PipelineRequest>,
    state: State,
    /// The deadlines and data of unanswered requests, by the requests' numbers. A higher number
    /// never has an earlier deadline.
    outstanding: BTreeMap<u64, (Instant, T)>,
    /// Whether an answer has arrived since `answered` was set.
    has_new_answers: bool,
    answered: Option<Instant>,
    /// Fires no later than the first request is overdue.
    timer: Pin<Box<Sleep>>,
}

enum State {
    Opening(Opening<PipelineResponse>),
    Open(PeerMessages<PipelineResponse>),
}

/// An event on a relay.
pub(super) enum Event<T> {
    Answered(T, Response),
    /// The deadline of this request has passed.
    Overdue(T),
    /// The stream broke before these requests were answered.
    Broken(Vec<T>, BrokenStream),
}

impl<T> Relay<T> {
    /// Creates a relay. `open` opens its stream to the other node.
    pub(super) fn new(
        open: impl FnOnce(mpsc::UnboundedReceiver<PipelineRequest>) -> Opening<PipelineResponse>,
    ) -> Relay<T> {
        let (requests, receiver) = mpsc::unbounded_channel();
        Relay {
            requests,
            state: State::Opening(open(receiver)),
            outstanding: BTreeMap::new(),
            has_new_answers: false,
            answered: None,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        }
    }

    /// Sends a request. If the stream has already broken, [`Relay::poll`] reports it.
    pub(super) fn send(
        &mut self,
        number: u64,
        request: PipelineRequest,
        deadline: Instant,
        kept: T,
    ) {
        self.outstanding.insert(number, (deadline, kept));
        let _ = self.requests.send(PipelineRequest {
            id: number,
            ..request
        });
    }

    /// Waits for the next event. After [`Event::Broken`], drop the relay.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Event<T>> {
        match self.poll_stream(context) {
            Poll::Pending => self.poll_overdue(context),
            event => event,
        }
    }

    fn poll_overdue(&mut self, context: &mut Context<'_>) -> Poll<Event<T>> {
        if std::mem::take(&mut self.has_new_answers) {
            self.answered = Some(Instant::now());
        }
        let Some(first) = self.outstanding.first_entry() else {
            return Poll::Pending;
        };
        let due = self.answered.map_or(first.get().0, |answered| {
            first.get().0.max(answered + SILENCE_MIN)
        });
        // Setting the timer costs time, so it may fire early.
        while Instant::now() < due {
            if self.timer.is_elapsed() || due < self.timer.deadline() {
                self.timer.as_mut().reset(due);
            }
            ready!(self.timer.as_mut().poll(context));
        }
        Poll::Ready(Event::Overdue(first.remove().1))
    }

    fn poll_stream(&mut self, context: &mut Context<'_>) -> Poll<Event<T>> {
        loop {
            match &mut self.state {
                State::Opening(opening) => match Pin::new(opening).poll(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Ok(answers)) => self.state = State::Open(answers),
                    Poll::Ready(Err(cause)) => return Poll::Ready(self.broken(cause)),
                },
                State::Open(answers) => match answers.poll_next_unpin(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Some(Ok(PipelineResponse {
                        id,
                        response: Some(response),
                    }))) => {
                        self.has_new_answers = true;
                        // Ignore an answer that belongs to no request, or comes too late.
                        if let Some((_, kept)) = self.outstanding.remove(&id) {
                            return Poll::Ready(Event::Answered(kept, response));
                        }
                    }
                    Poll::Ready(Some(Ok(PipelineResponse { id, response: None }))) => {
                        let cause = BrokenStream {
                            failure: None,
                            message: format!("the leader's answer {id} is empty"),
                        };
                        return Poll::Ready(self.broken(cause));
                    }
                    Poll::Ready(Some(Err(cause))) => return Poll::Ready(self.broken(cause)),
                    Poll::Ready(None) => {
                        return Poll::Ready(self.broken(BrokenStream {
                            failure: None,
                            message: "the leader ended the stream".to_owned(),
                        }));
                    }
                },
            }
        }
    }

    fn broken(&mut self, cause: BrokenStream) -> Event<T> {
        Event::Broken(
            std::mem::take(&mut self.outstanding)
                .into_values()
                .map(|(_, kept)| kept)
                .collect(),
            cause,
        )
    }
}

/// Returns the failure of a request whose relay broke.
pub(super) fn failure_of_broken(cause: &BrokenStream, is_read: bool) -> Failure {
    // These reasons mean that the other node refused the whole stream before it read any request.
    if let Some(failure) = &cause.failure
        && matches!(
            failure.reason,
            Reason::TooManyRequests | Reason::ShareExceeded | Reason::Unauthenticated
        )
    {
        return failure.clone();
    }
    let message = format!(
        "the connection to the shard's leader broke: {}",
        cause.message
    );
    let was_turned_away = cause
        .failure
        .as_ref()
        .is_some_and(|failure| matches!(failure.reason, Reason::NoLeader | Reason::NotReady));
    let reason = if is_read || was_turned_away {
        Reason::NoLeader
    } else {
        Reason::OutcomeUnknown
    };
    Failure::new(reason, message)
}
