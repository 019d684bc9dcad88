//! Runs a pipeline's unordered requests, from their start until the stream takes their answers.
//!
//! A stream is not polled while its client does not read. Its requests would then keep their
//! permits, and their answers would wait uncounted. So one task polls them. A task for each request
//! would add a few percent to a small call's time.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use cirrus_proto::Failure;
use cirrus_proto::v1::PipelineResponse;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::task::coop::{self, Unconstrained};

use super::unordered::Served;

/// A pipeline's unordered requests. Dropping this cancels them.
#[derive(Default)]
pub(super) struct InFlight {
    shared: Arc<Mutex<Shared>>,
    /// The task that polls the requests, from the first one on.
    driver: JoinSet<()>,
    count: usize,
    request_bytes: usize,
}

/// What the stream and the driver share.
#[derive(Default)]
struct Shared {
    running: FuturesUnordered<Running>,
    finished: VecDeque<Finished>,
    stream_waker: Option<Waker>,
    /// `None` until the driver is first polled.
    driver_waker: Option<Waker>,
}

/// What the pipeline keeps of a request.
#[derive(Clone, Copy)]
struct Label {
    id: u64,
    request_bytes: usize,
}

struct Running {
    label: Label,
    /// Once the task's budget is used up, all requests that can go on would be polled in vain. So
    /// the driver itself yields, between two of them.
    serving: Unconstrained<BoxFuture<'static, Served>>,
}

struct Finished {
    label: Label,
    served: Served,
}

impl Future for Running {
    type Output = Finished;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Finished> {
        let served = ready!(self.serving.poll_unpin(context));
        let label = self.label;
        Poll::Ready(Finished { label, served })
    }
}

impl Shared {
    /// Polls the requests that can go on, until one has finished. Returns whether one has. If not,
    /// the driver is woken as soon as another can go on.
    fn finish_one(&mut self) -> bool {
        let waker = self.driver_waker.as_ref().unwrap_or(Waker::noop());
        let mut context = Context::from_waker(waker);
        let Poll::Ready(Some(finished)) = self.running.poll_next_unpin(&mut context) else {
            return false;
        };

        self.finished.push_back(finished);
        if let Some(stream_waker) = self.stream_waker.take() {
            stream_waker.wake();
        }
        true
    }
}

/// Polls the requests until it is aborted.
async fn drive(shared: Arc<Mutex<Shared>>) {
    std::future::poll_fn(|context| {
        shared.lock().driver_waker = Some(context.waker().clone());
        loop {
            let budget = ready!(coop::poll_proceed(context));
            // The lock is released after each request, so that the stream never waits long for it.
            if !shared.lock().finish_one() {
                return Poll::Pending;
            }
            budget.made_progress();
        }
    })
    .await
}

impl InFlight {
    /// Starts the request with the client's `id`.
    pub(super) fn start(
        &mut self,
        id: u64,
        request_bytes: usize,
        serving: BoxFuture<'static, Served>,
    ) {
        if self.driver.is_empty() {
            self.driver.spawn(drive(self.shared.clone()));
        }
        self.count += 1;
        self.request_bytes += request_bytes;

        let label = Label { id, request_bytes };
        let serving = coop::unconstrained(serving);
        let mut shared = self.shared.lock();
        shared.running.push(Running { label, serving });

        // With its first poll, the request takes its caller's share of this node, or queues for it,
        // before the next one is read. So the pipeline sees when to stop reading.
        while shared.finish_one() {}
    }

    /// Waits for the next answer, forever if there is no request. Fails if a request has panicked,
    /// which must end the stream, since the others then get no answer.
    pub(super) fn poll_answer(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<PipelineResponse, Failure>> {
        // Polling takes a lock, which a stream with only ordered requests should not pay for.
        if self.count == 0 {
            return Poll::Pending;
        }

        let Some(Finished { label, served }) = self.take_finished(context) else {
            if let Some(ended) = ready!(self.driver.poll_join_next(context)) {
                ended?;
            }
            return Poll::Ready(Err(Failure::bug(
                "a pipeline's requests have lost their task",
            )));
        };

        self.count -= 1;
        self.request_bytes -= label.request_bytes;
        Poll::Ready(Ok(PipelineResponse {
            id: label.id,
            response: Some(served.response),
            leader_address: served.leader_address,
        }))
    }

    /// Returns a request that has finished, or else has the stream woken when one does.
    fn take_finished(&self, context: &Context<'_>) -> Option<Finished> {
        let mut shared = self.shared.lock();
        let finished = shared.finished.pop_front();
        if finished.is_none() {
            shared.stream_waker = Some(context.waker().clone());
        }
        finished
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Returns the total size of the requests, as they were encoded.
    pub(super) fn request_bytes(&self) -> usize {
        self.request_bytes
    }
}
