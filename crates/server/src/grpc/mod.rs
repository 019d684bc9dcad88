//! gRPC: the services of `cirrus.v1`, reflection and health.
//!
//! ```text
//! headers ─► dispatch: who is it? ─► whole_messages: the body, by its deadline ─► tonic ─► services ─► Frontend::serve
//! ```

mod dispatch;
mod services;
pub(crate) mod timeout;
mod whole_messages;

use std::time::Duration;

use tonic::transport::Server;

pub(crate) use self::dispatch::Dispatcher;

/// Flow-control windows: the number of bytes that a peer may send before this node has read them, first for one request, and then for one
/// connection.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// A client that has been silent for this interval gets a ping, and is disconnected if it does not answer within the timeout. The timeout
/// is long enough for slow readers, since a ping arrives only after all data that is buffered in the kernels.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(40);

/// Maximum size of a request's headers, in bytes.
const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// Creates a server without services. It enforces the limits above on each connection.
pub(crate) fn server(streams_per_connection: u32) -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(streams_per_connection)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_adaptive_window(Some(false))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
}
