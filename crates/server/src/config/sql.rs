//! `[sql]`: limits on databases and the requests to them.

use cirrus_proto::limits::SqlLimits;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[sql]`: limits on databases and the requests to them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SqlSection {
    /// Maximum total size of a database's pages, in bytes. At most 1 GiB.
    pub database_bytes: usize,
    /// Page size of a new database, in bytes: a power of two from 512 to 65,536.
    pub page_bytes: usize,
    /// Maximum length of the name of a database's user, in bytes.
    pub user_bytes: usize,
    /// Maximum length of a dbname, in bytes.
    pub dbname_bytes: usize,
    /// Maximum number of statements in one request.
    pub statements: usize,
    /// Maximum length of one statement's text, in bytes.
    pub sql_bytes: usize,
    /// Maximum length of a string, blob or row, in bytes.
    pub value_bytes: usize,
    /// Maximum CPU time of one request's statements, in milliseconds.
    pub cpu_ms: u64,
    /// Maximum CPU time for upgrading a database to its schema's version, in milliseconds.
    pub upgrade_cpu_ms: u64,
    /// Maximum CPU time for checking and converting an imported file, in milliseconds.
    pub import_cpu_ms: u64,
    /// Maximum memory that SQLite may allocate for one request, in bytes.
    pub memory_bytes: usize,
    /// Maximum total number of rows in a request's results.
    pub reply_rows: usize,
    /// Maximum total size of a request's results, in bytes.
    pub reply_bytes: usize,
    /// Maximum number of databases in one page of a list.
    pub list_databases: usize,
    /// Maximum number of databases that stay open. This limit applies to each shard, and to each
    /// slot for running queries. There are two such slots per processor.
    pub open_databases: usize,
    /// Maximum memory for the open databases of each shard, and of each slot for running queries,
    /// in bytes.
    pub open_bytes: usize,
    /// How long a transaction that spans requests may go without one while another writer waits for
    /// it, in milliseconds.
    pub transaction_idle_ms: u64,
    /// How long such a transaction may last, in milliseconds.
    pub transaction_ms: u64,
    /// Maximum number of such transactions on a node, open or waiting. Accounts and users get
    /// shares of them.
    pub transactions: usize,
    /// Maximum memory of all these transactions, in bytes. It is raised if the largest change would
    /// need more than a quarter.
    pub transaction_bytes: usize,
    /// Maximum number of concurrent imports on the node. Each holds its file in memory.
    pub imports: usize,
    /// Maximum number of concurrent exports on the node.
    pub exports: usize,
    /// Maximum number of concurrent queries with streamed results. Each of them uses a thread, and
    /// keeps a snapshot of its shard's state.
    pub query_streams: usize,
    /// How long a client may stop reading a query stream or an export before the stream is
    /// cancelled, in milliseconds.
    pub stream_idle_ms: u64,
    /// Maximum length of the body of a request to POST /sphivedb, in bytes. A request with a longer
    /// body gets status 413.
    pub http_body_bytes: usize,
}

impl SqlSection {
    /// Returns the limits that every layer enforces.
    pub fn limits(&self) -> SqlLimits {
        SqlLimits {
            database_bytes: self.database_bytes,
            page_bytes: self.page_bytes,
            user_bytes: self.user_bytes,
            dbname_bytes: self.dbname_bytes,
            statements: self.statements,
            sql_bytes: self.sql_bytes,
            value_bytes: self.value_bytes,
            cpu_ms: self.cpu_ms,
            upgrade_cpu_ms: self.upgrade_cpu_ms,
            import_cpu_ms: self.import_cpu_ms,
            memory_bytes: self.memory_bytes,
            reply_rows: self.reply_rows,
            reply_bytes: self.reply_bytes,
            list_databases: self.list_databases,
            open_databases: self.open_databases,
            open_bytes: self.open_bytes,
            transaction_idle_ms: self.transaction_idle_ms,
            transaction_ms: self.transaction_ms,
            transactions: self.transactions,
            transaction_bytes: self.transaction_bytes,
        }
    }
}

impl Default for SqlSection {
    fn default() -> Self {
        let limits = SqlLimits::DEFAULT;
        SqlSection {
            database_bytes: limits.database_bytes,
            page_bytes: limits.page_bytes,
            user_bytes: limits.user_bytes,
            dbname_bytes: limits.dbname_bytes,
            statements: limits.statements,
            sql_bytes: limits.sql_bytes,
            value_bytes: limits.value_bytes,
            cpu_ms: limits.cpu_ms,
            upgrade_cpu_ms: limits.upgrade_cpu_ms,
            import_cpu_ms: limits.import_cpu_ms,
            memory_bytes: limits.memory_bytes,
            reply_rows: limits.reply_rows,
            reply_bytes: limits.reply_bytes,
            list_databases: limits.list_databases,
            open_databases: limits.open_databases,
            open_bytes: limits.open_bytes,
            transaction_idle_ms: limits.transaction_idle_ms,
            transaction_ms: limits.transaction_ms,
            transactions: limits.transactions,
            transaction_bytes: limits.transaction_bytes,
            imports: 4,
            exports: 16,
            query_streams: 64,
            stream_idle_ms: 10_000,
            http_body_bytes: 4 * 1024 * 1024,
        }
    }
}
