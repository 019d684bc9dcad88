//! The end of a stream at which requests enter.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use cirrus_proto::internal::v1::streamed_response::Kind;
use cirrus_proto::internal::v1::{RequestBatch, ResponseBatch, StreamedRequest, StreamedResponse};
use cirrus_proto::{Failure, message_with_causes};
use cirrus_replication::MESSAGE_BYTES_MAX;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use super::{BATCH_BYTES_TARGET, REQUEST_BYTES_MAX, REQUESTS_MAX};

/// What has become of a request.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The other node has run it. This is its encoded response.
    Answered(Bytes),
    /// The other node has run it, and it has failed there.
    Failed(Failure),
    /// The other node has not run it, and never will.
    NotRun,
    /// The other node may or may not have run it. The text says why there is no response.
    Unknown(String),
}

/// Sends requests on one stream.
#[derive(Default)]
pub(crate) struct RequestSender {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    phase: Phase,
    next_id: u64,
    /// The requests for whose outcomes somebody waits, by id.
    unanswered: BTreeMap<u64, Unanswered>,
    /// Those of them that are not in a batch yet.
    unsent: BTreeMap<u64, Unsent>,
    /// The requests that were given up after they were sent, since the last batch.
    cancelled_ids: Vec<u64>,
    /// Wakes the task that waits for the next batch.
    batches_waker: Option<Waker>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// The other node has not accepted the stream yet. If requests were sent now and the stream
    /// failed, nobody would know whether they had arrived.
    #[default]
    Opening,
    Open,
    /// Requests that were sent may still be answered, but no further ones are taken.
    Closed,
}

struct Unanswered {
    outcome_to: oneshot::Sender<Outcome>,
    /// The parts of the response that have arrived. They are copied, since a value that outlives
    /// its request would otherwise keep a whole batch in memory.
    response: Vec<u8>,
}

struct Unsent {
    request: StreamedRequest,
    deadline: Instant,
}

impl RequestSender {
    /// Sends a request, and waits for its outcome. Dropping the future cancels the request.
    ///
    /// `envelope` has the request's trace. The other node is told of `deadline`, but the caller
    /// must stop waiting by itself.
    pub(crate) async fn send(
        &self,
        message: &impl Message,
        envelope: StreamedRequest,
        deadline: Instant,
    ) -> Outcome {
        if message.encoded_len() + envelope.encoded_len() > REQUEST_BYTES_MAX {
            return Outcome::NotRun;
        }
        let request = StreamedRequest {
            request: message.encode_to_vec().into(),
            ..envelope
        };

        let (outcome_to, outcome) = oneshot::channel();
        let Some(id) = self.state.lock().enqueue(request, deadline, outcome_to) else {
            return Outcome::NotRun;
        };
        let _cancel = CancelOnDrop { sender: self, id };

        match outcome.await {
            Ok(outcome) => outcome,
            Err(_closed) => Outcome::Unknown("the stream was dropped".to_owned()),
        }
    }

    /// Returns the batches for the other node. They end once the stream is closed, and nobody waits
    /// for a response any more.
    pub(super) fn batches(self: &Arc<Self>) -> Batches {
        Batches(self.clone())
    }

    /// Takes requests from now on, since the other node has accepted the stream. Hands out that
    /// node's responses until they end.
    pub(super) async fn receive<S>(&self, mut responses: S)
    where
        S: Stream<Item = Result<ResponseBatch, Status>> + Unpin,
    {
        self.state.lock().open();
        loop {
            match responses.next().await {
                Some(Ok(batch)) => self.state.lock().receive(batch),
                Some(Err(status)) => {
                    return self.break_off(&format!(
                        "{:?}: {}",
                        status.code(),
                        message_with_causes(&status)
                    ));
                }
                None => return self.break_off("the stream has ended"),
            }
        }
    }

    /// Takes no further requests. Those that were sent are still answered.
    pub(super) fn close(&self) {
        self.state.lock().close();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().phase == Phase::Closed
    }

    /// Ends all requests, since no more responses will come.
    pub(super) fn break_off(&self, problem: &str) {
        let mut state = self.state.lock();
        state.close();

        let sent_ids: Vec<u64> = state.unanswered.keys().copied().collect();
        for id in sent_ids {
            state.finish(id, Outcome::Unknown(problem.to_owned()));
        }
    }
}

impl State {
    fn open(&mut self) {
        if self.phase == Phase::Opening {
            self.phase = Phase::Open;
        }
    }

    fn close(&mut self) {
        self.phase = Phase::Closed;
        while let Some((id, _)) = self.unsent.pop_first() {
            self.finish(id, Outcome::NotRun);
        }
        self.wake_batches();
    }

    /// Queues a request, and returns its id; `None` if the stream cannot take it.
    fn enqueue(
        &mut self,
        mut request: StreamedRequest,
        deadline: Instant,
        outcome_to: oneshot::Sender<Outcome>,
    ) -> Option<u64> {
        if self.phase != Phase::Open || self.unanswered.len() >= REQUESTS_MAX {
            return None;
        }

        let id = self.next_id;
        self.next_id += 1;
        request.id = id;

        let unanswered = Unanswered {
            outcome_to,
            response: Vec::new(),
        };
        self.unanswered.insert(id, unanswered);
        self.unsent.insert(id, Unsent { request, deadline });
        self.wake_batches();
        Some(id)
    }

    /// Forgets a request, unless it has its outcome. If it was sent, the other node will be told.
    fn cancel(&mut self, id: u64) {
        if self.unanswered.remove(&id).is_none() {
            return;
        }
        let was_sent = self.unsent.remove(&id).is_none();
        if was_sent {
            self.cancelled_ids.push(id);
            self.wake_batches();
        }
    }

    /// Takes all cancellations, and the oldest unsent requests. The cancellations must not come
    /// later than requests that have taken their room.
    fn take_batch(&mut self) -> RequestBatch {
        let mut batch = RequestBatch {
            requests: Vec::new(),
            cancelled_ids: std::mem::take(&mut self.cancelled_ids),
        };
        let mut batch_bytes = batch.encoded_len();
        let now = Instant::now();

        while batch_bytes < BATCH_BYTES_TARGET
            && let Some((_, unsent)) = self.unsent.pop_first()
        {
            let timeout = unsent.deadline.saturating_duration_since(now);
            let request = StreamedRequest {
                timeout_us: u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX),
                ..unsent.request
            };
            batch_bytes += request.encoded_len();
            batch.requests.push(request);
        }
        batch
    }

    fn receive(&mut self, batch: ResponseBatch) {
        for response in batch.responses {
            self.receive_response(response);
        }
        if batch.is_closing {
            self.close();
        }
    }

    fn receive_response(&mut self, response: StreamedResponse) {
        let id = response.id;
        // The request may have been cancelled while its response was on its way.
        let Some(unanswered) = self.unanswered.get_mut(&id) else {
            return;
        };

        let outcome = match response.kind {
            Some(Kind::Part(part)) => {
                unanswered.response.extend_from_slice(&part);
                if unanswered.response.len() <= MESSAGE_BYTES_MAX {
                    return;
                }
                self.cancelled_ids.push(id);
                self.wake_batches();
                Outcome::Unknown(format!("the response is above {MESSAGE_BYTES_MAX} bytes"))
            }
            Some(Kind::LastPart(part)) => {
                unanswered.response.extend_from_slice(&part);
                Outcome::Answered(std::mem::take(&mut unanswered.response).into())
            }
            Some(Kind::Failure(failure)) => Outcome::Failed(failure.into()),
            Some(Kind::NotRun(_)) => Outcome::NotRun,
            None => Outcome::Unknown("the response is of an unknown kind".to_owned()),
        };
        self.finish(id, outcome);
    }

    /// Gives a request its outcome.
    fn finish(&mut self, id: u64, outcome: Outcome) {
        if let Some(unanswered) = self.unanswered.remove(&id) {
            // If this fails, the caller is just giving up.
            let _ = unanswered.outcome_to.send(outcome);
        }
        if self.has_ended() {
            self.wake_batches();
        }
    }

    fn has_ended(&self) -> bool {
        self.phase == Phase::Closed && self.unanswered.is_empty()
    }

    fn wake_batches(&mut self) {
        if let Some(waker) = self.batches_waker.take() {
            waker.wake();
        }
    }
}

/// Cancels a request if its caller stops waiting for it.
struct CancelOnDrop<'a> {
    sender: &'a RequestSender,
    id: u64,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        self.sender.state.lock().cancel(self.id);
    }
}

/// The batches of a [`RequestSender`]. Each has what was queued since the last one was taken, so a
/// lone request leaves at once, and batches grow with the load.
pub(super) struct Batches(Arc<RequestSender>);

impl Stream for Batches {
    type Item = RequestBatch;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<RequestBatch>> {
        let mut state = self.0.state.lock();
        if state.has_ended() {
            return Poll::Ready(None);
        }
        if state.unsent.is_empty() && state.cancelled_ids.is_empty() {
            state.batches_waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(state.take_batch()))
    }
}
