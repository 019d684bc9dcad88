//! Serves HTTP/2 connections, and passes their requests straight to the dispatcher
//! (docs/decisions/0069).

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cirrus_listener::{CountedBody, RequestInfo};
use futures::{FutureExt as _, Stream, StreamExt as _};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::server::Connected;

use super::Dispatcher;

/// Flow-control windows: the number of bytes that a peer may send before this node has read them,
/// first for one request, and then for one connection.
const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// A client that has been silent for this interval gets a ping, and is disconnected if it does not
/// answer within the timeout. The timeout is long enough for slow readers, since a ping arrives
/// only after all data that is buffered in the kernels.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(40);

/// Maximum size of a request's headers, in bytes.
const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// Serves connections until `closing` completes. Then tells their clients to send no more requests,
/// and waits until all have ended.
pub async fn serve<C>(
    dispatcher: Dispatcher,
    streams_per_connection: u32,
    connections: impl Stream<Item = io::Result<C>>,
    closing: impl Future<Output = ()>,
) where
    C: AsyncRead + AsyncWrite + Connected<ConnectInfo = RequestInfo> + Unpin + Send + 'static,
{
    let http = http2_settings(streams_per_connection);
    let dispatcher = Arc::new(dispatcher);
    let open_connections = GracefulShutdown::new();

    // The listener closes with this block.
    {
        let mut connections = pin!(connections.take_until(closing));
        while let Some(accepted) = connections.next().await {
            match accepted {
                Ok(connection) => {
                    spawn_connection(connection, dispatcher.clone(), &http, &open_connections);
                }
                Err(error) => tracing::debug!(%error, "cannot accept a connection"),
            }
        }
    }

    open_connections.shutdown().await;
}

fn http2_settings(streams_per_connection: u32) -> Builder<TokioExecutor> {
    let mut http = Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(streams_per_connection)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        // This limit counts over a connection's whole life, and those of other nodes live for
        // months.
        .max_local_error_reset_streams(None)
        .auto_date_header(false);
    http
}

/// Starts the task that serves one connection's requests.
fn spawn_connection<C>(
    connection: C,
    dispatcher: Arc<Dispatcher>,
    http: &Builder<TokioExecutor>,
    open_connections: &GracefulShutdown,
) where
    C: AsyncRead + AsyncWrite + Connected<ConnectInfo = RequestInfo> + Unpin + Send + 'static,
{
    let connection_info = connection.connect_info();
    let service = service_fn(move |request| {
        let info = connection_info.next();
        let origin = info.origin();
        dispatcher.answer(info, request).map(|answer| {
            let counted = answer.map(|body| CountedBody::new(body, origin));
            Ok::<_, Infallible>(counted)
        })
    });

    let serving = http.serve_connection(TokioIo::new(connection), service);
    let serving = open_connections.watch(serving);
    tokio::spawn(serving.map(|outcome| {
        if let Err(error) = outcome {
            tracing::debug!(%error, "a connection broke");
        }
    }));
}
