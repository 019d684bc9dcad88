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
use cirrus_routing::{BrokenStream, Opening, PeerMessages};
use futures::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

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
    outstanding: BTreeMap<u64, Outstanding<T>>,
    /// Whether an answer has arrived since `last_answer_at` was set.
    has_new_answers: bool,
    last_answer_at: Option<Instant>,
    /// Fires no later than the first request is overdue.
    timer: Pin<Box<Sleep>>,
}

/// A request that has not been answered.
struct Outstanding<T> {
    deadline: Instant,
    data: T,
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
            last_answer_at: None,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        }
    }

    /// Sends a request. If the stream has already broken, [`Relay::poll`] reports it.
    pub(super) fn send(
        &mut self,
        number: u64,
        request: PipelineRequest,
        deadline: Instant,
        data: T,
    ) {
        self.outstanding
            .insert(number, Outstanding { deadline, data });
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

    /// Waits until the oldest request is past its deadline, and the other node has fallen silent.
    fn poll_overdue(&mut self, context: &mut Context<'_>) -> Poll<Event<T>> {
        // The clock is read here, and not for each answer.
        if std::mem::take(&mut self.has_new_answers) {
            self.last_answer_at = Some(Instant::now());
        }

        let Some(oldest) = self.outstanding.first_entry() else {
            return Poll::Pending;
        };
        let mut overdue_at = oldest.get().deadline;
        if let Some(last_answer_at) = self.last_answer_at {
            overdue_at = overdue_at.max(last_answer_at + SILENCE_MIN);
        }

        // Setting the timer costs time, so one that will fire too early is left as it is.
        while Instant::now() < overdue_at {
            if self.timer.is_elapsed() || overdue_at < self.timer.deadline() {
                self.timer.as_mut().reset(overdue_at);
            }
            ready!(self.timer.as_mut().poll(context));
        }
        Poll::Ready(Event::Overdue(oldest.remove().data))
    }

    /// Waits until a request is answered, or the stream breaks.
    fn poll_stream(&mut self, context: &mut Context<'_>) -> Poll<Event<T>> {
        let cause = loop {
            let answers = match &mut self.state {
                State::Open(answers) => answers,
                State::Opening(opening) => match ready!(Pin::new(opening).poll(context)) {
                    Ok(answers) => {
                        self.state = State::Open(answers);
                        continue;
                    }
                    Err(cause) => break cause,
                },
            };

            let PipelineResponse { id, response, .. } =
                match ready!(answers.poll_next_unpin(context)) {
                    Some(Ok(answer)) => answer,
                    Some(Err(cause)) => break cause,
                    None => {
                        break BrokenStream {
                            failure: None,
                            message: "the leader ended the stream".to_owned(),
                        };
                    }
                };
            let Some(response) = response else {
                break BrokenStream {
                    failure: None,
                    message: format!("the leader's response {id} is empty"),
                };
            };

            self.has_new_answers = true;
            // Ignore an answer that belongs to no request, or comes too late.
            if let Some(request) = self.outstanding.remove(&id) {
                return Poll::Ready(Event::Answered(request.data, response));
            }
        };
        Poll::Ready(self.broken(cause))
    }

    /// Gives up all unanswered requests.
    fn broken(&mut self, cause: BrokenStream) -> Event<T> {
        let outstanding = std::mem::take(&mut self.outstanding);
        let unanswered = outstanding.into_values().map(|request| request.data);
        Event::Broken(unanswered.collect(), cause)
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
    // NO_LEADER tells the client that nothing has changed, so that it may try again.
    let reason = if is_read || was_turned_away {
        Reason::NoLeader
    } else {
        Reason::OutcomeUnknown
    };
    Failure::new(reason, message)
}
