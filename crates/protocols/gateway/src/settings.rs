//! The limits that the gateway enforces.

use std::time::Duration;

use cirrus_auth::jwt::Provider;

use crate::context::Deadlines;

/// The settings of a [`Gateway`](crate::Gateway). Each number is the most that may run on the node
/// at the same time.
pub struct Settings {
    /// The default and the maximum timeout.
    pub deadlines: Deadlines,
    /// Requests that have not been answered. A stream counts until it is open.
    pub requests: usize,
    /// Scans.
    pub scans: usize,
    /// Streams of changes.
    pub watchers: usize,
    /// Pipelines.
    pub pipelines: usize,
    /// Requests on one pipeline.
    pub pipeline_requests: usize,
    /// The size of these requests, in bytes.
    pub pipeline_bytes: usize,
    /// Streams of procedures' log lines.
    pub log_subscribers: usize,
    /// Imports of databases.
    pub imports: usize,
    /// Exports of databases.
    pub exports: usize,
    /// Queries with streamed results.
    pub query_streams: usize,
    /// The size of the requests that are still arriving, in bytes.
    pub request_bytes: usize,
    /// The size of the answers that wait in a protocol's own format, in bytes.
    pub answer_bytes: usize,
    /// How long a client may stop reading an export or a query's stream.
    pub stream_idle: Duration,
    /// An identity provider whose tokens count, and the file or URL with its keys.
    pub identity_provider: Option<(Provider, String)>,
}
