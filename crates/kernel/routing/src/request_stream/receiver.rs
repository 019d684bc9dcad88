//! The end of a stream at which requests are run.

use std::collections::{BTreeMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use cirrus_proto::internal::v1::streamed_response::Kind;
use cirrus_proto::internal::v1::{
    Done, RequestBatch, ResponseBatch, StreamedRequest, StreamedResponse,
};
use cirrus_proto::{Failure, Reason};
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _};
use prost::Message as _;
use tokio::task::{AbortHandle, JoinSet};
use tonic::Status;

use super::{BATCH_BYTES_TARGET, PART_BYTES_MAX, REQUESTS_MAX};

/// Runs the requests of one stream.
pub trait RequestHandler: Send + Sync + 'static {
    /// Whether the node takes a batch of this many requests from the stream's sender. If it does
    /// not, none of them is run, and the stream is closed.
    fn admit(&self, request_count: usize) -> bool;

    /// Runs a request, and returns its encoded response. The future is dropped if the sender
    /// cancels the request, or the stream breaks.
    fn run(&self, request: StreamedRequest) -> impl Future<Output = Result<Bytes, Failure>> + Send;
}

/// Runs the requests that arrive on a stream, and is the stream of their responses.
///
/// Each request has a task of its own, so it goes on while flow control holds the responses back.
/// No further requests are read meanwhile. Dropping the receiver cancels all requests.
pub struct RequestReceiver<S, H> {
    batches: S,
    handler: Arc<H>,
    /// Ends when the node wants the stream to be closed.
    closing: BoxFuture<'static, ()>,
    phase: Phase,
    tasks: JoinSet<StreamedResponse>,
    /// The tasks of the requests that are neither answered nor cancelled, by the requests' ids.
    running: BTreeMap<u64, AbortHandle>,
    /// The responses that wait to be sent, or what is left of them.
    unsent: VecDeque<StreamedResponse>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// Further requests are not run, but the sender does not know that yet.
    Closing,
    /// The sender has been told. It ends the stream once it has all its responses.
    Closed,
}

impl<S, H: RequestHandler> RequestReceiver<S, H> {
    /// Serves `batches`. Once `closing` has ended, only the requests that have begun are run.
    pub fn new(batches: S, handler: H, closing: BoxFuture<'static, ()>) -> Self {
        RequestReceiver {
            batches,
            handler: Arc::new(handler),
            closing,
            phase: Phase::Open,
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            unsent: VecDeque::new(),
        }
    }

    /// Cancels and starts the requests that a batch names. Fails if the sender breaks the rules.
    fn receive(&mut self, batch: RequestBatch) -> Result<(), Failure> {
        for id in batch.cancelled_ids {
            self.cancel(id);
        }

        let unanswered = self.running.len() + self.unsent.len() + batch.requests.len();
        if unanswered > REQUESTS_MAX {
            let problem =
                format!("makes {unanswered} pending requests, above the limit of {REQUESTS_MAX}");
            return Err(Failure::invalid_internal_field("requests", problem));
        }
        if self.phase == Phase::Open && !self.handler.admit(batch.requests.len()) {
            self.phase = Phase::Closing;
        }

        for request in batch.requests {
            if self.running.contains_key(&request.id) {
                let problem = format!("is {}, which is running already", request.id);
                return Err(Failure::invalid_internal_field("id", problem));
            }
            self.start(request);
        }
        Ok(())
    }

    fn start(&mut self, request: StreamedRequest) {
        let id = request.id;
        if self.phase != Phase::Open {
            let kind = Some(Kind::NotRun(Done {}));
            self.unsent.push_back(StreamedResponse { id, kind });
            return;
        }

        if request.begins_in_order {
            self.start_in_order(request);
            return;
        }

        let task = self.tasks.spawn(respond(self.handler.clone(), request));
        self.running.insert(id, task);
    }

    /// Runs a request up to its first wait before it gets a task, since tasks start in any order.
    /// By then, a command is usually in its shard's mailbox.
    fn start_in_order(&mut self, request: StreamedRequest) {
        let id = request.id;
        let mut responding = respond(self.handler.clone(), request).boxed();
        if let Some(response) = responding.as_mut().now_or_never() {
            self.unsent.push_back(response);
            return;
        }

        let task = self.tasks.spawn(responding);
        self.running.insert(id, task);
    }

    fn cancel(&mut self, id: u64) {
        match self.running.remove(&id) {
            Some(task) => task.abort(),
            None => self.unsent.retain(|response| response.id != id),
        }
    }

    /// Queues the responses of the tasks that have ended.
    fn collect_responses(&mut self, context: &mut Context<'_>) {
        while let Poll::Ready(Some(ended)) = self.tasks.poll_join_next(context) {
            // A cancelled request gets no response, even if its task has ended by itself.
            if let Ok(response) = ended
                && self.running.remove(&response.id).is_some()
            {
                self.unsent.push_back(response);
            }
        }
    }

    /// Takes the oldest responses. Of a large one, it takes a part, and queues the rest again.
    fn take_batch(&mut self) -> ResponseBatch {
        let mut responses = Vec::new();
        let mut batch_bytes = 0;
        while batch_bytes < BATCH_BYTES_TARGET
            && let Some(mut response) = self.unsent.pop_front()
        {
            if let Some(part) = split_off_part(&mut response) {
                self.unsent.push_back(response);
                response = part;
            }
            batch_bytes += response.encoded_len();
            responses.push(response);
        }

        let is_closing = self.phase == Phase::Closing;
        if is_closing {
            self.phase = Phase::Closed;
        }
        ResponseBatch {
            responses,
            is_closing,
        }
    }
}

impl<S, H> Stream for RequestReceiver<S, H>
where
    S: Stream<Item = Result<RequestBatch, Status>> + Unpin,
    H: RequestHandler,
{
    type Item = Result<ResponseBatch, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.phase == Phase::Open && self.closing.poll_unpin(context).is_ready() {
            self.phase = Phase::Closing;
        }

        while let Poll::Ready(arrived) = self.batches.poll_next_unpin(context) {
            // A sender ends its batches only when it waits for no response any more.
            let Some(batch) = arrived else {
                return Poll::Ready(None);
            };
            self.receive(batch?).map_err(Status::from)?;
        }
        self.collect_responses(context);

        if self.unsent.is_empty() && self.phase != Phase::Closing {
            return Poll::Pending;
        }
        Poll::Ready(Some(Ok(self.take_batch())))
    }
}

/// Runs one request. A panic costs only this request.
async fn respond<H: RequestHandler>(handler: Arc<H>, request: StreamedRequest) -> StreamedResponse {
    let id = request.id;
    let kind = match AssertUnwindSafe(handler.run(request)).catch_unwind().await {
        Ok(Ok(response)) => Kind::LastPart(response),
        Ok(Err(failure)) => Kind::Failure(failure.into()),
        Err(_panic) => {
            let text = "the node has panicked while it ran the request, so a write may or may not \
                        have taken effect; this is a bug in Cirrus, please report it";
            Kind::Failure(Failure::new(Reason::OutcomeUnknown, text).into())
        }
    };
    StreamedResponse {
        id,
        kind: Some(kind),
    }
}

/// Removes the first part from a response that is too large for one, and returns that part.
fn split_off_part(response: &mut StreamedResponse) -> Option<StreamedResponse> {
    let Some(Kind::LastPart(rest)) = &mut response.kind else {
        return None;
    };
    if rest.len() <= PART_BYTES_MAX {
        return None;
    }

    let part = rest.split_to(PART_BYTES_MAX);
    Some(StreamedResponse {
        id: response.id,
        kind: Some(Kind::Part(part)),
    })
}
