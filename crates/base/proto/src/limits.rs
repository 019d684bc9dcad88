//! Limits that all layers enforce, with their defaults.
//!
//! [`Limits`] and [`SqlLimits`] are also sections of a node's configuration. A field's name is the
//! key that operators write, and `cirrus config` prints its comment.

use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::{Failure, Reason};

/// If an import of a database has stored nothing for this long, its node is assumed to have failed,
/// and another import may replace it.
pub const IMPORT_ABANDONED_AFTER_MS: u64 = 10_000;

/// The largest message that gRPC's libraries accept by default, in bytes.
pub const CLIENT_MESSAGE_BYTES: usize = 4 << 20;
/// Room in such a message for what surrounds a response, such as a connection's state.
const ENVELOPE_BYTES: usize = 4 << 10;

/// Returns how large a response may be once it is encoded, if its contents have this limit. A
/// client must be able to receive the response to a write that has committed. So the response fits
/// [`CLIENT_MESSAGE_BYTES`], unless the operator has raised the limit above that.
pub fn response_bytes_max(limit_bytes: usize) -> usize {
    limit_bytes.max(CLIENT_MESSAGE_BYTES) - ENVELOPE_BYTES
}

/// Checks the size of an encoded response against [`response_bytes_max`].
///
/// # Errors
/// RESULT_TOO_LARGE.
#[inline]
pub fn check_response_bytes(bytes: usize, limit_bytes: usize) -> Result<(), Failure> {
    let bytes_max = response_bytes_max(limit_bytes);
    if bytes <= bytes_max {
        return Ok(());
    }

    let mut failure = Failure::too_large(Reason::ResultTooLarge, "response", bytes, bytes_max);
    failure.message += "; nothing was written, so ask for less data in one request";
    Err(failure)
}

/// `[limits]`: a node's limits on single requests, and on all requests and connections together. If
/// a request is too large, its [`Failure`] names the limit and the actual size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "configuration",
    derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema),
    serde(deny_unknown_fields, default)
)]
pub struct Limits {
    /// Maximum length of a key, in bytes.
    pub key_bytes: usize,
    /// Maximum length of a value, in bytes.
    pub value_bytes: usize,
    /// Maximum size of a batch, and of all keys and values that one request writes, in bytes.
    pub write_set_bytes: usize,
    /// Maximum number of operations in one batch or transaction.
    pub operations: usize,
    /// Maximum size of the data that one request reads outside the shard of its first key, in
    /// bytes.
    pub transaction_read_bytes: usize,
    /// Maximum number of times that a request across shards runs. Such a request runs again
    /// whenever it needs more data from other shards.
    pub transaction_runs: usize,
    /// Maximum length of a library's source, in bytes.
    pub library_bytes: usize,
    /// Maximum CPU time of one procedure call, in milliseconds.
    pub call_cpu_ms: u64,
    /// Maximum memory of one procedure call's Lua values, in bytes.
    pub call_memory_bytes: usize,
    /// Maximum length of a procedure call's result, and of the values that a batch or a transaction
    /// returns, in bytes. Above the default, gRPC clients must raise their own limit on messages.
    pub call_reply_bytes: usize,
    /// Maximum memory of one large Redis command, transaction or script, in bytes. All large Redis
    /// commands on a node share twice this amount.
    pub redis_memory_bytes: usize,
    /// Maximum number of keys in one page of a scan.
    pub scan_page_pairs: usize,
    /// Maximum size of one page of a scan, in bytes.
    pub scan_page_bytes: usize,
    /// Maximum number of requests that wait for one shard.
    pub mailbox_commands: usize,
    /// Maximum number of responses that a shard stores for one client until the client acknowledges
    /// them.
    pub session_replies: usize,
    /// How long a shard remembers a client's request ids (idempotency keys) after the client's last
    /// new request, in milliseconds.
    pub session_idle_ms: u64,
    /// Whether a busy node serves callers and users (tenants) in turn, so that slow or numerous
    /// requests from one caller or user do not hold up everybody else.
    pub fair_shares: bool,
    /// Maximum number of client connections on each of the ports for gRPC, Redis and memcached. At
    /// the limit, a new connection replaces a connection that has not sent a complete request, or
    /// else is refused. The HTTP port holds the same number of live queries and watches.
    pub connections: usize,
    /// Maximum number of open requests on one connection (HTTP/2 streams).
    pub streams_per_connection: u32,
    /// Maximum total size of the large requests that a node is still receiving, in bytes. At the
    /// limit, the node receives such requests one at a time. Completely received requests may take
    /// twice this amount of memory.
    pub request_bytes: usize,
    /// Maximum total size of the responses that the client of one connection has not read yet, in
    /// bytes. At the limit, the connection's large reads wait.
    pub answer_bytes_per_connection: usize,
    /// Maximum total size of the unread responses on all connections, in bytes. At the limit, each
    /// connection gets one large response at a time.
    pub answer_bytes: usize,
    /// How long a client may leave its responses unread before the node closes the connection, in
    /// milliseconds.
    pub answer_idle_ms: u64,
    /// Maximum number of concurrent requests on the node, not counting streams.
    pub requests_in_flight: usize,
    /// Maximum number of concurrent scans on the node.
    pub scan_streams: usize,
    /// Maximum number of open watches and live queries on the node.
    pub watchers: usize,
    /// Maximum number of open pipelines on the node.
    pub pipeline_streams: usize,
    /// Maximum number of concurrent requests on one pipeline. At the limit, the node stops reading
    /// from the pipeline.
    pub pipeline_requests: usize,
    /// Maximum total size of the concurrent requests on one pipeline, in bytes. At the limit, the
    /// node stops reading from the pipeline.
    pub pipeline_bytes: usize,
    /// The deadline (timeout) of a request whose client sets no deadline, in milliseconds.
    pub deadline_default_ms: u64,
    /// The maximum deadline (timeout) of a request, in milliseconds. A longer deadline is shortened
    /// to this value.
    pub deadline_max_ms: u64,
}

impl Limits {
    /// The default limits, which the documentation lists.
    pub const DEFAULT: Limits = Limits {
        key_bytes: 4 * 1024,
        value_bytes: 1024 * 1024,
        write_set_bytes: 4 * 1024 * 1024,
        operations: 4096,
        transaction_read_bytes: 32 * 1024 * 1024,
        transaction_runs: 1000,
        library_bytes: 256 * 1024,
        call_cpu_ms: 100,
        call_memory_bytes: 64 * 1024 * 1024,
        call_reply_bytes: 4 * 1024 * 1024,
        redis_memory_bytes: 512 * 1024 * 1024,
        scan_page_pairs: 1000,
        scan_page_bytes: 1024 * 1024,
        mailbox_commands: 4096,
        session_replies: 4096,
        session_idle_ms: 10 * 60 * 1000,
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
    };

    /// Returns the maximum size of a Redis command or transaction, in bytes.
    pub fn redis_request_bytes(&self) -> usize {
        4 * self.write_set_bytes
    }

    /// Checks the length of the Lua source in a request's field.
    ///
    /// # Errors
    /// LIBRARY_TOO_LARGE.
    pub fn check_source(&self, field: &str, source: &[u8]) -> Result<(), Failure> {
        Failure::check_size(
            Reason::LibraryTooLarge,
            field,
            source.len(),
            self.library_bytes,
        )
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// A node's current limits, which the cluster's settings may change while it runs. Clones share
/// them.
#[derive(Clone, Debug)]
pub struct CurrentLimits(Arc<ArcSwap<Limits>>);

impl CurrentLimits {
    /// Returns the limits that apply now.
    pub fn get(&self) -> Limits {
        **self.0.load()
    }

    /// Replaces the limits.
    pub fn set(&self, limits: Limits) {
        self.0.store(Arc::new(limits));
    }
}

impl From<Limits> for CurrentLimits {
    fn from(limits: Limits) -> Self {
        CurrentLimits(Arc::new(ArcSwap::from_pointee(limits)))
    }
}

/// `[sql]`: the limits on databases and on requests to them. If a request is too large, its
/// [`Failure`] names the limit and, if it is known, the actual size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "configuration",
    derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema),
    serde(deny_unknown_fields, default)
)]
pub struct SqlLimits {
    /// Maximum size of a database without its free pages, in bytes. At most 1 GiB.
    pub database_bytes: usize,
    /// Page size of a new database, in bytes: a power of two from 512 to 65,536.
    pub page_bytes: usize,
    /// Maximum length of the name of the user (tenant) that owns a database, in bytes.
    pub user_bytes: usize,
    /// Maximum length of a database's name (`dbname`), in bytes.
    pub dbname_bytes: usize,
    /// Maximum number of statements in one request.
    pub statements: usize,
    /// Maximum length of one statement's text, in bytes.
    pub sql_bytes: usize,
    /// Maximum length of a stored row, in bytes. A string or a blob within a statement may have
    /// this length or `sql.reply_bytes`, whichever is larger.
    pub value_bytes: usize,
    /// Maximum CPU time of one request's statements, in milliseconds.
    pub cpu_ms: u64,
    /// Maximum CPU time for migrating a database to its schema's current version, in milliseconds.
    pub upgrade_cpu_ms: u64,
    /// Maximum CPU time for checking and converting an imported file, in milliseconds.
    pub import_cpu_ms: u64,
    /// Maximum memory that SQLite may allocate for one request, in bytes.
    pub memory_bytes: usize,
    /// Maximum total number of rows in a request's results.
    pub reply_rows: usize,
    /// Maximum total size of a request's results, and of one streamed row, in bytes. Above the
    /// default, gRPC clients must raise their own limit on messages.
    pub reply_bytes: usize,
    /// Maximum number of databases in one page of a list.
    pub list_databases: usize,
    /// Maximum number of databases that stay open on a node. The memory limit `sql.open_bytes`
    /// usually allows fewer.
    pub open_databases: usize,
    /// Maximum memory for the databases that stay open on a node, in bytes. The default is a
    /// sixteenth of the node's memory.
    pub open_bytes: usize,
    /// How long an interactive SQL transaction may be idle while another writer waits for the same
    /// database, in milliseconds.
    pub transaction_idle_ms: u64,
    /// How long an interactive SQL transaction may stay open, in milliseconds.
    pub transaction_ms: u64,
    /// Maximum number of open or waiting interactive SQL transactions on a node. One account or
    /// user gets only a share of this number.
    pub transactions: usize,
    /// Maximum memory of all interactive SQL transactions on a node, in bytes. The node raises the
    /// limit if the largest allowed change would need more than a quarter of this memory.
    pub transaction_bytes: usize,
    /// Maximum number of concurrent database imports on the node. Each import holds its file in
    /// memory.
    pub imports: usize,
    /// Maximum number of concurrent database exports on the node.
    pub exports: usize,
    /// Maximum number of concurrent SQL queries with streamed results on the node. Each such query
    /// uses a thread.
    pub query_streams: usize,
    /// How long a client may stop reading a query stream or an export before the stream is
    /// cancelled, in milliseconds.
    pub stream_idle_ms: u64,
    /// Maximum length of the body of a request to POST /sphivedb, in bytes. A request with a longer
    /// body gets status 413.
    pub http_body_bytes: usize,
}

impl SqlLimits {
    /// The default limits, which the documentation lists.
    pub const DEFAULT: SqlLimits = SqlLimits {
        database_bytes: 64 * 1024 * 1024,
        page_bytes: 1024,
        user_bytes: 256,
        dbname_bytes: 64,
        statements: 1000,
        sql_bytes: 1024 * 1024,
        value_bytes: 1024 * 1024,
        cpu_ms: 1000,
        upgrade_cpu_ms: 2000,
        import_cpu_ms: 10_000,
        memory_bytes: 64 * 1024 * 1024,
        reply_rows: 100_000,
        reply_bytes: 4 * 1024 * 1024,
        list_databases: 1000,
        open_databases: 1_000_000,
        open_bytes: 128 * 1024 * 1024,
        transaction_idle_ms: 5000,
        transaction_ms: 300_000,
        transactions: 4096,
        transaction_bytes: 2048 * 1024 * 1024,
        imports: 4,
        exports: 16,
        query_streams: 64,
        stream_idle_ms: 10_000,
        http_body_bytes: 4 * 1024 * 1024,
    };

    /// The highest value of `database_bytes`.
    pub const DATABASE_BYTES_MAX: usize = 1 << 30;

    /// Returns the maximum length of a string or a blob within a statement, in bytes. A query may
    /// gather its whole result into one value.
    pub fn computed_value_bytes(&self) -> usize {
        self.value_bytes.max(self.reply_bytes)
    }

    /// Returns the size up to which upgrades, and transactions that only remove data, may take a
    /// database: an eighth above `database_bytes`. Otherwise a full database could neither get a
    /// new table, nor note a deleted row in its full-text index, and so could not make room.
    pub fn ceiling_bytes(&self) -> usize {
        self.database_bytes + self.database_bytes / 8
    }

    /// Returns the maximum size of a database's file, with its free pages. A transaction may use
    /// this much while it rebuilds a table.
    pub fn file_bytes(&self) -> usize {
        2 * self.ceiling_bytes()
    }

    /// Returns the limits for work that may rewrite a whole database of this size: the time once
    /// more for each 4 MiB, and memory for a journal, a sorter and a copy.
    #[must_use]
    pub fn scaled_to(&self, size_bytes: usize) -> SqlLimits {
        const STEP_BYTES: usize = 4 << 20;
        // The time for an import grows more slowly.
        const STEPS_PER_IMPORT_TIME: u64 = 16;
        // The journal, the sorter and the copy.
        const COPIES_IN_MEMORY: usize = 3;

        let whole_steps = size_bytes / STEP_BYTES;
        let time_factor = 1 + whole_steps as u64;
        let import_time_factor = time_factor.div_ceil(STEPS_PER_IMPORT_TIME);
        let more_memory_bytes = COPIES_IN_MEMORY * (whole_steps * STEP_BYTES);

        SqlLimits {
            cpu_ms: self.cpu_ms.saturating_mul(time_factor),
            upgrade_cpu_ms: self.upgrade_cpu_ms.saturating_mul(time_factor),
            import_cpu_ms: self.import_cpu_ms.saturating_mul(import_time_factor),
            memory_bytes: self.memory_bytes.saturating_add(more_memory_bytes),
            ..*self
        }
    }
}

impl Default for SqlLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}
