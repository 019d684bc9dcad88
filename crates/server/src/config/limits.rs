//! `[limits]`: limits on single requests, and on all requests and connections together.

use cirrus_proto::limits::Limits;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[limits]`: limits on single requests, and on all requests and connections together.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsSection {
    /// Maximum length of a key, in bytes.
    pub key_bytes: usize,
    /// Maximum length of a value, in bytes.
    pub value_bytes: usize,
    /// Maximum size of a batch, and of all keys and values that one command writes, in bytes.
    pub write_set_bytes: usize,
    /// Maximum number of operations in one batch or transaction.
    pub operations: usize,
    /// Maximum number of shards that one request uses.
    pub transaction_shards: usize,
    /// Maximum size of what one request reads from other shards than that of its first key, in
    /// bytes.
    pub transaction_read_bytes: usize,
    /// Maximum number of times that a request runs with locks in other shards.
    pub transaction_runs: usize,
    /// Maximum length of a library's source, in bytes.
    pub library_bytes: usize,
    /// Maximum CPU time of one procedure call, in milliseconds.
    pub call_cpu_ms: u64,
    /// Maximum size of one procedure call's Luau heap, in bytes.
    pub call_memory_bytes: usize,
    /// Maximum length of a procedure call's result, in bytes.
    pub call_reply_bytes: usize,
    /// Maximum number of pairs in one page of a scan.
    pub scan_page_pairs: usize,
    /// Maximum size of one page of a scan, in bytes.
    pub scan_page_bytes: usize,
    /// Maximum number of commands that wait for one shard.
    pub mailbox_commands: usize,
    /// Maximum number of unacknowledged replies in a client session.
    pub session_replies: usize,
    /// How long a session is kept after its last new request, in milliseconds.
    pub session_idle_ms: u64,
    /// Whether a caller or a user that keeps others waiting with slow or many requests must wait
    /// for them in turn.
    pub fair_shares: bool,
    /// Maximum number of open gRPC connections. Above it, a new connection replaces one that has
    /// not sent a complete request. If there is no such connection, the new one is closed
    /// immediately. The HTTP port holds as many live queries and watches.
    pub connections: usize,
    /// Maximum number of open requests on one connection (HTTP/2 streams).
    pub streams_per_connection: u32,
    /// Maximum total size of large requests that have not arrived completely yet, in bytes. Above
    /// it, the node reads these requests one after another.
    pub request_bytes: usize,
    /// Maximum total size of answers that wait for the client of one connection, in bytes. Above
    /// it, the connection's large reads wait.
    pub answer_bytes_per_connection: usize,
    /// Maximum total size of answers that wait on all connections, in bytes. Above it, each
    /// connection gets one large answer at a time.
    pub answer_bytes: usize,
    /// How long a client may leave its answers unread, in milliseconds. After that, its connection
    /// is closed.
    pub answer_idle_ms: u64,
    /// Maximum number of concurrent unary requests on the node. Above it, new requests fail with
    /// TOO_MANY_REQUESTS.
    pub requests_in_flight: usize,
    /// Maximum number of concurrent scans on the node.
    pub scan_streams: usize,
    /// Maximum number of open streams of changes on the node.
    pub watchers: usize,
    /// Maximum number of open pipelines on the node.
    pub pipeline_streams: usize,
    /// Maximum number of concurrent requests on one pipeline. Above it, the node stops reading from
    /// the stream.
    pub pipeline_requests: usize,
    /// Maximum total size of concurrent requests on one pipeline, in bytes. Above it, the node
    /// stops reading from the stream.
    pub pipeline_bytes: usize,
    /// The deadline of a request whose client sets none, in milliseconds.
    pub deadline_default_ms: u64,
    /// The maximum deadline of a request, in milliseconds. Longer deadlines are shortened to it.
    pub deadline_max_ms: u64,
}

impl LimitsSection {
    /// Returns the limits that every layer enforces.
    pub fn limits(&self) -> Limits {
        Limits {
            key_bytes: self.key_bytes,
            value_bytes: self.value_bytes,
            write_set_bytes: self.write_set_bytes,
            operations: self.operations,
            transaction_shards: self.transaction_shards,
            transaction_read_bytes: self.transaction_read_bytes,
            transaction_runs: self.transaction_runs,
            library_bytes: self.library_bytes,
            call_cpu_ms: self.call_cpu_ms,
            call_memory_bytes: self.call_memory_bytes,
            call_reply_bytes: self.call_reply_bytes,
            scan_page_pairs: self.scan_page_pairs,
            scan_page_bytes: self.scan_page_bytes,
            mailbox_commands: self.mailbox_commands,
            session_replies: self.session_replies,
            session_idle_ms: self.session_idle_ms,
        }
    }
}

impl Default for LimitsSection {
    fn default() -> Self {
        let limits = Limits::DEFAULT;
        LimitsSection {
            key_bytes: limits.key_bytes,
            value_bytes: limits.value_bytes,
            write_set_bytes: limits.write_set_bytes,
            operations: limits.operations,
            transaction_shards: limits.transaction_shards,
            transaction_read_bytes: limits.transaction_read_bytes,
            transaction_runs: limits.transaction_runs,
            library_bytes: limits.library_bytes,
            call_cpu_ms: limits.call_cpu_ms,
            call_memory_bytes: limits.call_memory_bytes,
            call_reply_bytes: limits.call_reply_bytes,
            scan_page_pairs: limits.scan_page_pairs,
            scan_page_bytes: limits.scan_page_bytes,
            mailbox_commands: limits.mailbox_commands,
            session_replies: limits.session_replies,
            session_idle_ms: limits.session_idle_ms,
            fair_shares: true,
            connections: 8192,
            streams_per_connection: 1024,
            request_bytes: 64 * 1024 * 1024,
            answer_bytes_per_connection: 32 * 1024 * 1024,
            answer_bytes: 128 * 1024 * 1024,
            answer_idle_ms: 60_000,
            requests_in_flight: 16_384,
            scan_streams: 256,
            watchers: 16_384,
            pipeline_streams: 512,
            pipeline_requests: 1024,
            pipeline_bytes: 4 * 1024 * 1024,
            deadline_default_ms: 5_000,
            deadline_max_ms: 60_000,
        }
    }
}
