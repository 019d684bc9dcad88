//! Serves the single-key requests of a busy connection in the connection's own task.
//!
//! hyper gives each stream a task. With several worker threads, the tasks of one connection then
//! contend for h2's lock, and each reply wakes the connection for a write of its own. For a get or
//! a put, that costs as much as the request itself.
//!
//! A node with one worker thread never does this, so only the tests with real nodes cover it.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use cirrus_proto::{Rpc as _, v1};
use futures::channel::mpsc::{self, UnboundedReceiver, UnboundedSender};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::runtime::Handle;
use tokio::task::coop;

/// With fewer open streams, there is little contention, and a task starts sooner.
const OPEN_STREAMS_MIN: usize = 8;

/// Other methods may compute for long enough to gain from another processor.
const SINGLE_KEY_PATHS: [&str; 5] = [
    v1::GetRequest::PATH,
    v1::PutRequest::PATH,
    v1::DeleteRequest::PATH,
    v1::IncrementRequest::PATH,
    v1::ExpireRequest::PATH,
];

/// Whether this runtime's tasks can contend at all.
pub(super) fn has_several_workers() -> bool {
    Handle::current().metrics().num_workers() > 1
}

/// hyper's executor for the streams of one connection. By default, each stream gets a task.
#[derive(Clone)]
pub(super) struct StreamExecutor(Arc<Shared>);

struct Shared {
    /// If not, each stream gets a task.
    may_inline: bool,
    inlines_next: AtomicBool,
    /// The connection's limit on streams bounds this queue.
    arrivals: UnboundedSender<BoxFuture<'static, ()>>,
}

/// The streams that the connection's task must poll. Dropping them cancels their requests.
pub(super) struct InlineStreams {
    shared: Arc<Shared>,
    arrivals: UnboundedReceiver<BoxFuture<'static, ()>>,
    running: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl StreamExecutor {
    /// Makes the next stream run inline, if its request gains from that. An executor cannot see a
    /// stream's request, but hyper passes each stream to it right after calling the service, which
    /// can.
    pub(super) fn inline_next_if_worthwhile(&self, path: &str, open_streams: usize) {
        let may_contend = self.0.may_inline && open_streams >= OPEN_STREAMS_MIN;
        if may_contend && SINGLE_KEY_PATHS.contains(&path) {
            self.inline_next();
        }
    }

    fn inline_next(&self) {
        self.0.inlines_next.store(true, Ordering::Relaxed);
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        if !self.0.inlines_next.load(Ordering::Relaxed) {
            tokio::spawn(stream);
            return;
        }
        self.0.inlines_next.store(false, Ordering::Relaxed);

        // As in a task, a panic is reported by the panic hook, and ends only its own stream.
        let guarded = AssertUnwindSafe(stream).catch_unwind().map(drop);
        self.0
            .arrivals
            .unbounded_send(Box::pin(guarded))
            .expect("invariant: the task that polls a connection owns its inline streams");
    }
}

impl InlineStreams {
    /// Creates the streams of one connection. Unless `may_inline` is set, there never are any.
    pub(super) fn new(may_inline: bool) -> InlineStreams {
        let (sender, receiver) = mpsc::unbounded();
        let shared = Shared {
            may_inline,
            inlines_next: AtomicBool::new(false),
            arrivals: sender,
        };
        InlineStreams {
            shared: Arc::new(shared),
            arrivals: receiver,
            running: FuturesUnordered::new(),
        }
    }

    /// Returns the executor that adds to these streams.
    pub(super) fn executor(&self) -> StreamExecutor {
        StreamExecutor(self.shared.clone())
    }

    /// Polls the streams that are new or were woken. Call this before polling the connection: both
    /// share the task's cooperative budget, and a flood of frames must not starve requests that
    /// hold permits.
    pub(super) fn run_ready(&mut self, context: &mut Context<'_>) {
        if !self.shared.may_inline {
            return;
        }

        while let Poll::Ready(Some(stream)) = self.arrivals.poll_next_unpin(context) {
            self.running.push(stream);
        }

        while self.running.poll_next_unpin(context) == Poll::Ready(Some(())) {
            if !coop::has_budget_remaining() {
                // The other streams could not proceed in this turn.
                context.waker().wake_by_ref();
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use hyper::rt::Executor as _;
    use tokio::sync::oneshot;
    use tokio::task::{self, JoinHandle};

    use super::*;

    fn start_connection() -> (StreamExecutor, JoinHandle<()>) {
        let mut streams = InlineStreams::new(true);
        let executor = streams.executor();
        let connection = tokio::spawn(poll_fn(move |context| {
            streams.run_ready(context);
            Poll::Pending
        }));
        (executor, connection)
    }

    /// Starts a stream that uses some of its task's budget, and replies with that task's id.
    fn start_stream(executor: &StreamExecutor) -> oneshot::Receiver<task::Id> {
        let (sender, receiver) = oneshot::channel();
        executor.execute(async move {
            coop::consume_budget().await;
            sender.send(task::id()).unwrap();
        });
        receiver
    }

    #[tokio::test]
    async fn only_the_chosen_stream_runs_in_the_connections_task() {
        let (executor, connection) = start_connection();
        executor.inline_next();
        assert_eq!(start_stream(&executor).await.unwrap(), connection.id());
        assert_ne!(start_stream(&executor).await.unwrap(), connection.id());
    }

    #[test]
    fn only_single_key_requests_that_may_contend_are_inlined() {
        let is_inlined = |may_inline: bool, path: &str, open_streams: usize| {
            let streams = InlineStreams::new(may_inline);
            let executor = streams.executor();
            executor.inline_next_if_worthwhile(path, open_streams);
            streams.shared.inlines_next.load(Ordering::Relaxed)
        };

        let get = v1::GetRequest::PATH;
        assert!(is_inlined(true, get, OPEN_STREAMS_MIN));
        assert!(!is_inlined(false, get, OPEN_STREAMS_MIN));
        assert!(!is_inlined(true, get, OPEN_STREAMS_MIN - 1));
        assert!(!is_inlined(true, v1::ScanRequest::PATH, OPEN_STREAMS_MIN));
    }

    #[tokio::test]
    async fn a_stream_that_panics_or_waits_holds_up_no_other() {
        let (executor, connection) = start_connection();
        executor.inline_next();
        executor.execute(async { panic!("a planted defect") });
        executor.inline_next();
        executor.execute(std::future::pending());

        // These need the budget of several turns.
        let mut replies = Vec::new();
        for _ in 0..1000 {
            executor.inline_next();
            replies.push(start_stream(&executor));
        }
        for reply in replies {
            assert_eq!(reply.await.unwrap(), connection.id());
        }
    }

    #[tokio::test]
    async fn the_end_of_a_connection_cancels_its_requests() {
        let (executor, connection) = start_connection();
        let (permit, released) = oneshot::channel::<()>();
        executor.inline_next();
        executor.execute(async move {
            let _held = permit;
            std::future::pending().await
        });

        connection.abort();
        assert!(released.await.is_err());
    }
}
