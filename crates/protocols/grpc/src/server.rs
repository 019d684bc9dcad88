//! Serves HTTP/2 connections, and passes their requests straight to the dispatcher.
//!
//! tonic's server would clone and box the whole service for each request, and start a timer beside
//! the gateway's. h2 is costly too, but it is what withstands hostile clients.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cirrus_gateway::drain::{Drain, Phase};
use cirrus_listener::{ConnectionState, CountedBody, RequestInfo};
use cirrus_platform::Http2Backpressure;
use cirrus_proto::limits::Limits;
use futures::future::{AbortHandle, Abortable};
use futures::{FutureExt as _, Stream, StreamExt as _};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};

use super::Dispatcher;
use super::corked::cork;
use super::inline_streams::{InlineStreams, StreamExecutor, has_several_workers};
use super::stream_memory::{Reservation, StreamBudgets, StreamMemory};
use super::tracked_body::track;

/// Flow-control windows: the number of bytes that a peer may send before this node has read them,
/// first for one request, and then for one connection.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// A client that has been silent for this interval gets a ping, and is disconnected if it does not
/// answer within the timeout. The timeout is long enough for slow readers, since a ping arrives
/// only after all data that is buffered in the kernels.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(40);

/// A connection is closed if more than this many times its maximum of open requests, or
/// [`CANCELLED_UNSEEN_MIN`], are cancelled before the node has looked at them. A client may cancel
/// all its requests several times while the node pauses. But a cancelled request does not count as
/// open, so without a limit, a flood of them ("rapid reset") would fill the node's memory.
const CANCELLED_UNSEEN_FACTOR: usize = 4;
const CANCELLED_UNSEEN_MIN: usize = 1024;

/// A reset may hold memory until its connection ends. So after this many resets, the client is
/// asked to send new calls on a new connection. Its open calls go on.
const RESETS_BEFORE_GOAWAY: usize = 10_000;
/// The same while half of the connection's budget is used, so that few connections are evicted.
const RESETS_BEFORE_EARLY_GOAWAY: usize = 100;
/// A client that ignores this request is disconnected.
const RESETS_MAX: usize = 2 * RESETS_BEFORE_GOAWAY;

/// Maximum size of a request's headers, in bytes.
const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// Accepts connections until their stream ends, which it must when the node closes its ports. Each
/// connection goes on until its requests are answered. `info_of` returns what they know about it.
pub async fn serve<C: cirrus_platform::Stream + 'static>(
    dispatcher: Dispatcher,
    limits: Limits,
    connections: impl Stream<Item = C>,
    info_of: fn(&C) -> RequestInfo,
    drain: &Drain,
) {
    let budgets = Arc::new(StreamBudgets::new(&limits));
    let dispatcher = Arc::new(dispatcher);

    let mut connections = pin!(connections);
    while let Some(connection) = connections.next().await {
        spawn_connection(
            info_of(&connection),
            connection,
            dispatcher.clone(),
            budgets.clone(),
            limits.streams_per_connection,
            drain,
        );
    }
}

fn http2_settings(
    streams_per_connection: u32,
    executor: StreamExecutor,
) -> Builder<StreamExecutor> {
    let cancelled_unseen_max =
        (CANCELLED_UNSEEN_FACTOR * streams_per_connection as usize).max(CANCELLED_UNSEEN_MIN);

    let mut http = Builder::new(executor);
    http.timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(streams_per_connection)
        .max_pending_accept_reset_streams(cancelled_unseen_max)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        // This limit counts over a connection's whole life, and those of other nodes live for
        // months. `Http2Backpressure` bounds the resets that wait instead.
        .max_local_error_reset_streams(None)
        .auto_date_header(false);
    http
}

/// Whether the connection is from another node. It then carries the requests of many clients,
/// which should not share one processor.
fn is_peer_connection(info: &RequestInfo) -> bool {
    let connection = info.connection.as_deref();
    connection.is_some_and(ConnectionState::is_peer)
}

/// Starts the task that serves one connection's requests.
fn spawn_connection(
    connection_info: RequestInfo,
    connection: impl cirrus_platform::Stream + 'static,
    dispatcher: Arc<Dispatcher>,
    budgets: Arc<StreamBudgets>,
    streams_per_connection: u32,
    drain: &Drain,
) {
    let connection = drain.track(connection);
    if connection.is_late() {
        return;
    }

    let mut inline_streams = InlineStreams::new(has_several_workers());
    let executor = inline_streams.executor();
    let http = http2_settings(streams_per_connection, executor.clone());

    let service_drain = drain.clone();
    let state = connection_info.connection.clone();
    let memory = StreamMemory::default();
    let service_memory = memory.clone();
    let service = service_fn(move |request: http::Request<_>| {
        let stream = service_memory.open(request.headers());
        let info = connection_info.next();
        if !is_peer_connection(&info) {
            executor.inline_next_if_worthwhile(request.uri().path(), service_memory.open_streams());
        }

        let origin = info.origin();
        let drain = service_drain.clone();
        dispatcher.answer(info, request).map(|answer| {
            let tracked = answer.map(|body| {
                let counted = CountedBody::new(body, origin);
                track(counted, drain, stream)
            });
            Ok::<_, Infallible>(tracked)
        })
    });

    let (stream, cork) = cork(connection);
    let stream = Http2Backpressure::server(stream);
    let resets = stream.resets();
    let serving = http.serve_connection(TokioIo::new(stream), service);
    let watch = drain.watch();
    // A client that has connected after all were asked to move has nowhere else to go.
    let goes_away_at = if drain.has_reached(Phase::MovingClients) {
        Phase::Closing
    } else {
        Phase::MovingClients
    };

    tokio::spawn(async move {
        let mut serving = pin!(serving);
        let mut is_going_away = false;
        let (task, eviction) = AbortHandle::new_pair();
        let mut reservation = Reservation::new(budgets.of(state.as_deref()), task);
        let polling = poll_fn(|context| {
            inline_streams.run_ready(context);

            let mut served = serving.as_mut().poll(context);
            if resets.total() > RESETS_MAX {
                let problem = format!("more than {RESETS_MAX} streams were reset");
                return Poll::Ready(Err(io::Error::other(problem)));
            }

            let budget = budgets.of(state.as_deref());
            reservation.update(budget, memory.bytes(resets.total()));

            let has_many_resets = resets.total() > RESETS_BEFORE_GOAWAY
                || (resets.total() > RESETS_BEFORE_EARLY_GOAWAY && budget.is_half_used());
            if served.is_pending()
                && !is_going_away
                && (has_many_resets || watch.poll_reached(context, goes_away_at).is_ready())
            {
                // GOAWAY tells the client which of its requests will still be answered.
                is_going_away = true;
                serving.as_mut().graceful_shutdown();
                served = serving.as_mut().poll(context);
            }

            match cork.poll_release(context) {
                Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
                Poll::Ready(Ok(())) | Poll::Pending => served.map_err(io::Error::other),
            }
        });

        match Abortable::new(polling, eviction).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "a connection broke"),
            Err(_evicted) => {
                if let Some(state) = state {
                    state.note_eviction();
                }
            }
        }
    });
}
