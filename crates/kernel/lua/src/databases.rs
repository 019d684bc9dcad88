//! The interface through which a call uses the SQLite databases in its shard. `cirrus-evaluator`
//! implements it.
//!
//! Each request is a SQLite transaction of its own. One for the whole call would keep connections
//! open, and need matching savepoints in SQLite and in the call's writes. There are no cursors,
//! since a script could write to the table that it reads, or end without closing them.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::v1::{SqlDatabase, SqlResult, SqlStatement};

/// Runs statements on databases within the transaction of a call.
pub trait SqlDatabases {
    /// Runs the statements in order. Either all or none take effect. Their changes go to
    /// `transaction`, after the call's earlier writes. Refuses statements that return two columns
    /// with the same name.
    ///
    /// Fails with [`Reason::CallTimeout`](cirrus_proto::Reason::CallTimeout) if the request's `cpu`
    /// was used up, with [`Reason::SqlKilled`](cirrus_proto::Reason::SqlKilled) if `killed` was
    /// set, with [`Transaction::defer`] if the call must wait, and otherwise with the reason of the
    /// statement that failed.
    fn run(&mut self, transaction: &mut Transaction<'_>, request: SqlRequest<'_>) -> SqlOutcome;
}

/// Databases that serve one call after another, as those of a library's test do.
pub trait SqlStore {
    /// Returns the next call's access to them, which keeps that call's own state.
    fn begin_call(&mut self) -> Box<dyn SqlDatabases + '_>;
}

/// Statements for one database.
#[derive(Clone, Copy, Debug)]
pub struct SqlRequest<'a> {
    /// The database, which must be in the call's shard.
    pub database: &'a SqlDatabase,
    /// The statements; at least one.
    pub statements: &'a [SqlStatement],
    /// Whether to refuse statements that write.
    pub read_only: bool,
    /// The remaining CPU time of the call.
    pub cpu: Duration,
    /// Another thread sets this to stop the statements.
    pub killed: &'a AtomicBool,
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq)]
pub struct SqlOutcome {
    /// The results, one for each statement.
    pub results: Result<Vec<SqlResult>, Failure>,
    /// CPU time that was spent on upgrading the database to the current version of its schema. The
    /// call is not charged for it.
    pub upgrade: Duration,
}
