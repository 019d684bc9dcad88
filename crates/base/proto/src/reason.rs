//! The reasons why requests fail, and what their senders should do.
//!
//! `scripts/ci/reference` generates docs/reference/errors.md from the rows below. A row's comment
//! says what happened, and what to do next.

use tonic::Code;

/// Advice to the sender of a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// The same request will fail again: change it.
    FixRequest,
    /// Nothing happened; the same node may accept the request after a pause.
    Retry,
    /// Nothing happened; another node may accept the request now.
    RetryElsewhere,
    /// The request may have taken effect, or may still do so. Only a request with a request id can
    /// safely be sent again.
    OutcomeUnknown,
    /// There is an error in the node itself: report it to the operator.
    Report,
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $code:ident, $advice:ident;)*) => {
        /// The reason in a failure's `google.rpc.ErrorInfo` (domain "cirrus"). Programs can rely on
        /// its name; messages are for people and may change.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Reason {
            $($(#[$doc])* $variant,)*
            /// Ends a run that does not count, within a node: see
            /// [`Failure::deferred`](crate::Failure::deferred). It has no name of its own, so it
            /// can be neither sent nor stored. To try that is a bug, and gives INTERNAL.
            #[doc(hidden)]
            Deferred,
        }

        impl Reason {
            /// Every reason that a client can get.
            pub const ALL: &'static [Reason] = &[$(Reason::$variant,)*];

            /// Returns the name that is sent to clients.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Reason::$variant => $name,)*
                    Reason::Deferred => Reason::Internal.as_str(),
                }
            }

            /// Returns the gRPC status code for this reason.
            pub const fn code(self) -> Code {
                match self {
                    $(Reason::$variant => Code::$code,)*
                    Reason::Deferred => Code::Internal,
                }
            }

            /// Returns the advice to the sender.
            pub const fn advice(self) -> Advice {
                match self {
                    $(Reason::$variant => Advice::$advice,)*
                    Reason::Deferred => Advice::Report,
                }
            }

            /// Returns the reason with this name, if there is one.
            pub fn parse(name: &str) -> Option<Reason> {
                match name { $($name => Some(Reason::$variant),)* _ => None }
            }
        }
    };
}

reasons! {
    /// A field of the request is missing, malformed or out of range. The metadata entry `field`
    /// names the field. Correct the field as the message says.
    InvalidField = "INVALID_FIELD", InvalidArgument, FixRequest;
    /// The key is empty. Use a key of at least one byte.
    KeyEmpty = "KEY_EMPTY", InvalidArgument, FixRequest;
    /// The key is longer than the limit. Use a shorter key, such as a hash of the long name.
    KeyTooLarge = "KEY_TOO_LARGE", InvalidArgument, FixRequest;
    /// The value is larger than the limit. Split the value across several keys, or keep large files
    /// in an object store. If the metadata entry `field` is `request`, the whole request is too
    /// large: send less data in each request.
    ValueTooLarge = "VALUE_TOO_LARGE", InvalidArgument, FixRequest;
    /// One batch, transaction or procedure call writes more data than the limit allows. Divide the
    /// work into several requests.
    WriteSetTooLarge = "WRITE_SET_TOO_LARGE", InvalidArgument, FixRequest;
    /// A batch or transaction has too many operations, or a SQL request has too many statements.
    /// Divide the work into several requests.
    TooManyOperations = "TOO_MANY_OPERATIONS", InvalidArgument, FixRequest;
    /// The key does not exist, or has expired. Only the HTTP API returns this error. Over gRPC, the
    /// request succeeds, and a field of the response says that the key has no value.
    KeyNotFound = "KEY_NOT_FOUND", NotFound, FixRequest;
    /// The HTTP API has no such path. `GET /v1/openapi.json` lists all paths.
    PathNotFound = "PATH_NOT_FOUND", NotFound, FixRequest;
    /// The path of the HTTP API does not support this HTTP method. `GET /v1/openapi.json` lists the
    /// methods of each path.
    MethodNotAllowed = "METHOD_NOT_ALLOWED", Unimplemented, FixRequest;
    /// The node refused an HTTP request because of its `Origin` or `Host` header. To allow
    /// cross-origin requests (CORS) from your web page, add the page's origin to the setting
    /// `http_origins`. To reach the node under another host name, add that name to `http_hosts`.
    OriginNotAllowed = "ORIGIN_NOT_ALLOWED", PermissionDenied, FixRequest;
    /// The request came without TLS or without credentials, or the credentials are wrong, expired
    /// or revoked. Connect with TLS and a valid certificate, token or password. See
    /// docs/security/access-control.md.
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated, FixRequest;
    /// The caller lacks a permission: no rule allows the request, or a rule denies the request. In
    /// a procedure call, the library's roles may lack the permission instead. `cirrus auth test`
    /// shows which rule decides. See docs/security/access-control.md.
    PermissionDenied = "PERMISSION_DENIED", PermissionDenied, FixRequest;
    /// The caller or the user (tenant) took more than a fair share of a busy node, and the request
    /// did not get its turn in time. Send fewer or cheaper requests at a time. See
    /// docs/security/quotas.md.
    ShareExceeded = "SHARE_EXCEEDED", ResourceExhausted, Retry;
    /// The user (tenant) has used up a quota of requests or CPU time. The metadata entries `quota`
    /// and `limit` name the quota, and `cirrus usage` shows the consumption. Slow down, or raise
    /// the quota. See docs/security/quotas.md.
    QuotaExceeded = "QUOTA_EXCEEDED", ResourceExhausted, Retry;
    /// The write would take the data of the user (tenant) above the storage quota. Delete some of
    /// the user's data, or raise the quota. If the metadata has no `limit`, an end user tried to
    /// create a shared workspace. See docs/procedures/shared-data.md.
    StorageQuotaExceeded = "STORAGE_QUOTA_EXCEEDED", ResourceExhausted, FixRequest;
    /// A request across shards read too much data from other shards, or had to run too many times.
    /// The metadata entries `field`, `limit` and `actual` name the limit. Divide the work, or give
    /// the keys a common hash tag. See docs/procedures/transactions.md.
    TransactionTooLarge = "TRANSACTION_TOO_LARGE", InvalidArgument, FixRequest;
    /// The request reads the time, and uses shards whose clocks are far apart. The metadata entries
    /// `actual` and `limit` are in milliseconds. Wait until the clocks agree, or set the cluster
    /// setting `wait_for_clocks` to 0.
    ClocksApart = "CLOCKS_APART", Unavailable, Retry;
    /// The request increments a value, or compares a value as a number, but the stored value is not
    /// a decimal signed 64-bit integer. Store counters as decimal text, such as `42`.
    NotANumber = "NOT_A_NUMBER", FailedPrecondition, FixRequest;
    /// The key holds a Redis collection, such as a list or a hash, but the request needs a plain
    /// value. Use a Redis command for the key, or `redis.call` in a procedure.
    WrongType = "WRONG_TYPE", FailedPrecondition, FixRequest;
    /// The result of an increment does not fit in a signed 64-bit integer. Use a smaller increment,
    /// or reset the counter.
    IntegerOverflow = "INTEGER_OVERFLOW", OutOfRange, FixRequest;
    /// A condition of the write, such as an expected version, did not hold, so nothing was written.
    /// Read the data again before you decide what to write. A single put or delete over gRPC
    /// reports a failed condition in a field of its response instead. See
    /// docs/keys/compare-and-swap.md.
    ConditionFailed = "CONDITION_FAILED", FailedPrecondition, FixRequest;
    /// The request id (idempotency key) was already used for a different request. Give each new
    /// request its own sequence number, or over HTTP its own `Idempotency-Key`. See
    /// docs/clients/retries.md.
    RequestIdReused = "REQUEST_ID_REUSED", InvalidArgument, FixRequest;
    /// The shard no longer has a stored response for this request id (idempotency key), and cannot
    /// tell whether an earlier attempt took effect. Check your data before you repeat the write
    /// with a new id.
    ///
    /// The error also occurs if the time in the request id is too far from the shard's clock, which
    /// the metadata entry `clock_ms` shows. In that case, correct the client's clock. See
    /// docs/clients/retries.md.
    RequestIdExpired = "REQUEST_ID_EXPIRED", FailedPrecondition, FixRequest;
    /// The shard stores too many responses that this client has not acknowledged. Increase
    /// `acknowledged_below` in your request ids as responses arrive. See docs/clients/retries.md.
    SessionFull = "SESSION_FULL", ResourceExhausted, FixRequest;
    /// The Lua source is larger than the limit. Split the source into several libraries or modules.
    LibraryTooLarge = "LIBRARY_TOO_LARGE", InvalidArgument, FixRequest;
    /// The Lua library does not compile, exports no function, or requires a library or module that
    /// cannot be loaded. The metadata entries `line` and `message` locate a syntax error, and
    /// `required` names the missing dependency. Correct the source, and upload the library again.
    LibraryInvalid = "LIBRARY_INVALID", InvalidArgument, FixRequest;
    /// No library has this name, or the library does not have this version. `cirrus proc list` and
    /// `cirrus proc versions` show what exists.
    LibraryNotFound = "LIBRARY_NOT_FOUND", NotFound, FixRequest;
    /// The library or version cannot be deleted, because the version is active, another library
    /// requires it (metadata entry `required_by`), or a schedule calls it (`scheduled_by`). Remove
    /// that use first. To remove a library of a deployed project, delete the library's file and
    /// deploy again.
    LibraryInUse = "LIBRARY_IN_USE", FailedPrecondition, FixRequest;
    /// The library already has the maximum number of versions. Delete versions that are no longer
    /// called.
    LibraryVersionsFull = "LIBRARY_VERSIONS_FULL", FailedPrecondition, FixRequest;
    /// The project or library has no earlier release to return to, or the named release is not the
    /// current release or is no longer kept. Deploy the code that you want instead. See
    /// docs/procedures/deploying.md.
    NothingToRollBack = "NOTHING_TO_ROLL_BACK", FailedPrecondition, FixRequest;
    /// A schedule with this name already exists, with different settings. Choose another name, or
    /// delete the existing schedule first.
    ScheduleExists = "SCHEDULE_EXISTS", AlreadyExists, FixRequest;
    /// The cluster already has the maximum number of schedules. Delete some schedules. For periodic
    /// work for each user, use timers. See docs/procedures/timers.md.
    SchedulesFull = "SCHEDULES_FULL", FailedPrecondition, FixRequest;
    /// The user (tenant) has too many pending timers and undelivered messages, or their values are
    /// too large in total. `cirrus proc timers --user USER` shows what is waiting. Cancel timers,
    /// or repair the handler that keeps failing.
    TimersFull = "TIMERS_FULL", ResourceExhausted, FixRequest;
    /// The library does not export a function with this name. If a library declares any function
    /// with `@procedure`, only the declared functions can be called. Check the name, or add the
    /// declaration.
    FunctionNotFound = "FUNCTION_NOT_FOUND", NotFound, FixRequest;
    /// The procedure raised a Lua error, and nothing was written. The message has the error's text
    /// and line. See docs/procedures/debugging.md.
    ///
    /// If the procedure called `error(code, message, reason)`, the gRPC status has that code
    /// instead of `ABORTED`, and the metadata has the entries `code` and `procedure_reason`.
    ProcedureFailed = "PROCEDURE_FAILED", Aborted, FixRequest;
    /// The procedure returned nil or false, and the caller asked for Tokyo Tyrant's convention,
    /// under which such a result is a failure. Nothing was written. Return another value, or call
    /// without `--text-result` or `tyrant_result`.
    ProcedureReturnedNothing = "PROCEDURE_RETURNED_NOTHING", Aborted, FixRequest;
    /// A procedure that is declared `@read_only` tried to write a key, to call `sql.exec`, or to
    /// use Tokyo Tyrant's stash. Remove the write or the declaration.
    ReadOnly = "READ_ONLY", Aborted, FixRequest;
    /// The call sets a read consistency, but the procedure is not declared `@read_only`, so the
    /// procedure did not run. Leave out `consistency`, or add the declaration.
    NotReadOnly = "NOT_READ_ONLY", FailedPrecondition, FixRequest;
    /// The procedure used more CPU time than the limit, and was killed. Nothing was written. Do
    /// less work in each call, for example by continuing in a timer, or raise the limit.
    CallTimeout = "CALL_TIMEOUT", Aborted, FixRequest;
    /// An operator killed the procedure call or request, for example with `cirrus proc kill`.
    /// Nothing was written. Ask the operator before you send the request again.
    CallKilled = "CALL_KILLED", Aborted, FixRequest;
    /// Your kill command ended one attempt of a request, but the request may continue, or may
    /// already have taken effect. Check again what is running. See docs/operations/diagnosis.md.
    KillUncertain = "KILL_UNCERTAIN", Aborted, FixRequest;
    /// The procedure used more memory than the limit, and was killed. Nothing was written. Process
    /// the data in smaller pages, or raise the limit.
    CallMemory = "CALL_MEMORY", Aborted, FixRequest;
    /// The result of a procedure, or of the gets in a transaction, is larger than the limit. The
    /// error also occurs if a batch, a transaction or a Redis command has to process too much data.
    /// Nothing was written. Read or return less data in each request.
    ResultTooLarge = "RESULT_TOO_LARGE", Aborted, FixRequest;
    /// Calls to this procedure repeatedly exceeded their CPU or memory limit, so the shard's leader
    /// refuses the procedure for a while. The metadata entry `until_ms` is the Unix time at which
    /// the suspension ends. Correct the procedure or its arguments; a newly released version is not
    /// suspended.
    ProcedureSuspended = "PROCEDURE_SUSPENDED", ResourceExhausted, Retry;
    /// The node already runs as many calls to this library as `cirrus proc limit --concurrency`
    /// allows. Send fewer calls at a time, or raise that limit.
    LibraryBusy = "LIBRARY_BUSY", ResourceExhausted, Retry;
    /// The calls to this library have used up the CPU time that `cirrus proc limit --cpu-percent`
    /// allows on the node. The metadata entry `until_ms` is the Unix time at which calls can run
    /// again. Send fewer calls, or raise that limit.
    LibraryBudgetExceeded = "LIBRARY_BUDGET_EXCEEDED", ResourceExhausted, Retry;
    /// The Lua or SQL code of this request has crashed a node or ignored its time limit, now or
    /// earlier. Nothing was written. Repair the code. After a crash, an operator must lift the
    /// quarantine with `cirrus cluster lift`; after a stall, the quarantine expires in 15 minutes.
    /// See docs/procedures/debugging.md.
    Quarantined = "QUARANTINED", FailedPrecondition, FixRequest;
    /// SQLite refused the statement, for example because of a syntax error or an unknown table.
    /// Nothing was written. Correct the statement as the message says. The metadata has the entries
    /// `statement` (counted from 0), `sqlite_code` and `sqlite_message`.
    SqlInvalid = "SQL_INVALID", InvalidArgument, FixRequest;
    /// The statement would violate a unique, not null, check or foreign key constraint. Nothing was
    /// written. Correct the data, or handle duplicates with `ON CONFLICT`.
    SqlConstraint = "SQL_CONSTRAINT", FailedPrecondition, FixRequest;
    /// Cirrus does not allow this statement. Examples are `ATTACH`, loading an extension,
    /// unsupported pragmas, and `BEGIN` or `COMMIT` outside a connection. See
    /// docs/sql/compatibility.md.
    SqlNotAllowed = "SQL_NOT_ALLOWED", InvalidArgument, FixRequest;
    /// A query contains a statement that writes. Use `Execute` instead of `Query`, or in a
    /// procedure `sql.exec` instead of `sql.query`.
    SqlReadOnly = "SQL_READ_ONLY", InvalidArgument, FixRequest;
    /// The SQL statements used more CPU time than the limit, and were stopped. Nothing was written.
    /// Add an index, or process fewer rows in each request.
    SqlTimeout = "SQL_TIMEOUT", Aborted, FixRequest;
    /// An operator killed the SQL request. Nothing was written. Ask the operator before you send
    /// the request again.
    SqlKilled = "SQL_KILLED", Aborted, FixRequest;
    /// The SQL statements used more memory than the limit, or nest views, triggers or expressions
    /// too deeply. Nothing was written. Simplify the statements, or process fewer rows in each
    /// request.
    SqlMemory = "SQL_MEMORY", Aborted, FixRequest;
    /// A row, string, blob or statement is larger than the limit, or the statement is too complex.
    /// Nothing was written. Split the data across several rows or statements.
    SqlTooLarge = "SQL_TOO_LARGE", InvalidArgument, FixRequest;
    /// The results have too many rows or bytes. Nothing was written. Fetch fewer rows with `LIMIT`,
    /// or stream the rows with `QueryStream`.
    SqlReplyTooLarge = "SQL_REPLY_TOO_LARGE", Aborted, FixRequest;
    /// The client stopped reading a streamed query or an export for too long, so the result is
    /// incomplete. Repeat the request, and read the stream without long pauses.
    StreamIdle = "STREAM_IDLE", Aborted, FixRequest;
    /// An interactive SQL transaction was rolled back before its commit, for example because the
    /// transaction was idle or open for too long. Nothing was written. Send `ROLLBACK`, and run the
    /// whole transaction again.
    TransactionAborted = "TRANSACTION_ABORTED", Aborted, FixRequest;
    /// The write would make the database larger than the limit. Nothing was written. Delete rows,
    /// whose space is then reused, or raise the limit.
    DatabaseTooLarge = "DATABASE_TOO_LARGE", FailedPrecondition, FixRequest;
    /// The database does not exist. Check the user, the database name (`dbname`) and, if you use
    /// one, the `dbfile` number.
    DatabaseNotFound = "DATABASE_NOT_FOUND", NotFound, FixRequest;
    /// An import would replace an existing database. Remove the existing database first, or import
    /// under another name.
    DatabaseExists = "DATABASE_EXISTS", AlreadyExists, FixRequest;
    /// The database is being imported or removed, or is locked by a transaction or a schema
    /// upgrade. If the metadata has `awaits_restore`, one of the request's users is being restored.
    /// Retry after a pause.
    DatabaseBusy = "DATABASE_BUSY", Unavailable, Retry;
    /// The file to import is not a SQLite database, or fails SQLite's integrity check. Check the
    /// file with `PRAGMA integrity_check` in `sqlite3`.
    DatabaseInvalid = "DATABASE_INVALID", InvalidArgument, FixRequest;
    /// SQLite has found corruption in the stored database. Nothing was written. Tell the operator,
    /// who can restore the user's data from a backup. See docs/operations/restore.md.
    DatabaseDamaged = "DATABASE_DAMAGED", DataLoss, Report;
    /// No schema is stored for this database name (`dbname`). Check the name, or store a schema
    /// first. See docs/sql/migrations.md.
    SchemaNotFound = "SCHEMA_NOT_FOUND", NotFound, FixRequest;
    /// The schema or one of its migrations fails on an empty database, contains a forbidden
    /// statement, or makes an upgraded database differ from a new database. Correct the part that
    /// the metadata entry `step` names. See docs/sql/migrations.md.
    SchemaInvalid = "SCHEMA_INVALID", InvalidArgument, FixRequest;
    /// A migration failed on this database, or the database has run a schema version that was
    /// withdrawn. The database is unchanged, and can still be read. The metadata entries
    /// `schema_version` and `step` name the migration. Repair the data or the migration. See
    /// docs/sql/migrations.md.
    SchemaUpgradeFailed = "SCHEMA_UPGRADE_FAILED", FailedPrecondition, FixRequest;
    /// The shard is overloaded, and could not respond to the request in time. Send fewer requests
    /// at a time. If the error always names the same shard, look for a slow procedure, or for many
    /// keys with the same hash tag. See docs/operations/diagnosis.md.
    MailboxFull = "MAILBOX_FULL", ResourceExhausted, Retry;
    /// Most of the shard's nodes are nearly out of disk space, so the shard stores no new data.
    /// Free some space or enlarge the disks; the nodes need no restart.
    ///
    /// Reads still work, and so do requests that only delete keys, libraries, schedules or whole
    /// databases. Procedures, transactions and SQL statements are refused even if they only delete.
    DiskFull = "DISK_FULL", ResourceExhausted, Retry;
    /// The node already handles its maximum number of requests or streams, or has no memory left
    /// for requests. Send fewer requests at a time, or spread your clients over more nodes.
    TooManyRequests = "TOO_MANY_REQUESTS", ResourceExhausted, Retry;
    /// The node knows no leader for the shard, or the leader cannot reach a quorum. The error is
    /// normal for about a second during a failover. If the error persists, run `cirrus status`. See
    /// docs/operations/runbook.md#no_leader.
    NoLeader = "NO_LEADER", Unavailable, Retry;
    /// The node does not lead the shard, and did not forward the request. Send the request to the
    /// address in the metadata entry `leader`, or to any other node if that entry is missing.
    NotLeader = "NOT_LEADER", Unavailable, RetryElsewhere;
    /// The node is stopping. Send the request to another node.
    ShuttingDown = "SHUTTING_DOWN", Unavailable, RetryElsewhere;
    /// The node cannot serve this request yet. For example, the node has not joined a cluster, has
    /// not received a recent deploy, has not fetched the keys for a JWT, or has too many
    /// connections. If the error persists, run `cirrus status`.
    NotReady = "NOT_READY", Unavailable, Retry;
    /// The write may or may not have taken effect, because the leader changed, the deadline passed
    /// during replication, or the client left too many responses unread. Send the write again with
    /// the same request id (idempotency key). Without a request id, a retry can apply the write
    /// twice. See docs/clients/retries.md.
    OutcomeUnknown = "OUTCOME_UNKNOWN", Unavailable, OutcomeUnknown;
    /// The request timed out before the node began to run it, so the request had no effect. Retry
    /// with a longer deadline, or reduce the load. A `DEADLINE_EXCEEDED` status without this reason
    /// comes from the client's gRPC library, and leaves the outcome of a write unknown.
    DeadlineExceeded = "DEADLINE_EXCEEDED", DeadlineExceeded, Retry;
    /// The node belongs to another cluster than the request names with `CIRRUS_CLUSTER` or the gRPC
    /// header `cirrus-cluster`. The metadata entry `cluster` has the id of the node's cluster.
    /// Check the client's endpoints.
    WrongCluster = "WRONG_CLUSTER", FailedPrecondition, RetryElsewhere;
    /// A request between nodes reached another node than intended, for example because a DNS name
    /// is stale. The sending node connects again by itself. Clients never get this error.
    WrongNode = "WRONG_NODE", FailedPrecondition, RetryElsewhere;
    /// A node cannot join or start. Another node with the same id is running, the node belongs to
    /// another cluster, or its data directory is incomplete, outdated or in use. The message
    /// explains how to continue.
    NodeConflict = "NODE_CONFLICT", AlreadyExists, FixRequest;
    /// A change to the cluster, a deploy or an upload is unsafe or impossible in the cluster's
    /// present state. The message says what would be lost, or what to do first. Nothing was
    /// changed, unless a restore of users was stopped halfway.
    ChangeRefused = "CHANGE_REFUSED", FailedPrecondition, FixRequest;
    /// The stored history does not reach the requested time or position. For example, the cluster
    /// has no archive, or the archive was pruned or has a gap. Choose a later time. A watcher must
    /// scan its keys again, and start a new watch. See docs/keys/watches.md.
    HistoryPurged = "HISTORY_PURGED", OutOfRange, FixRequest;
    /// The directory or S3 bucket for backups cannot be read or written at the moment. Check the
    /// backup store, and the nodes' credentials for the store. See docs/operations/backups.md.
    ArchiveUnavailable = "ARCHIVE_UNAVAILABLE", Unavailable, Retry;
    /// A file of a backup or of the archive is damaged or missing. `cirrus backup verify` lists all
    /// such files. Use another backup, and create a new full backup.
    ArchiveDamaged = "ARCHIVE_DAMAGED", DataLoss, Report;
    /// The node's storage failed, or the request hit a bug in Cirrus. A write may have taken
    /// effect. Send the error message to the operator, who can find details in the node's log.
    Internal = "INTERNAL", Internal, Report;
}

/// The status codes that a procedure may choose for its errors. They describe the request, not the
/// state of the service.
pub const PROCEDURE_CODES: &[Code] = &[
    Code::InvalidArgument,
    Code::NotFound,
    Code::AlreadyExists,
    Code::PermissionDenied,
    Code::ResourceExhausted,
    Code::FailedPrecondition,
    Code::Aborted,
    Code::OutOfRange,
    Code::Unimplemented,
    Code::Unauthenticated,
];

/// Returns the code's name as in google.rpc.Code.
pub const fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
