//! The reasons why requests fail, and what their senders should do.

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
    /// A field is missing, malformed or out of range; the failure's `field` metadata names it.
    InvalidField = "INVALID_FIELD", InvalidArgument, FixRequest;
    /// The key is empty.
    KeyEmpty = "KEY_EMPTY", InvalidArgument, FixRequest;
    /// The key is longer than the limit.
    KeyTooLarge = "KEY_TOO_LARGE", InvalidArgument, FixRequest;
    /// The value is longer than the limit.
    ValueTooLarge = "VALUE_TOO_LARGE", InvalidArgument, FixRequest;
    /// The command's writes are larger than the limit.
    WriteSetTooLarge = "WRITE_SET_TOO_LARGE", InvalidArgument, FixRequest;
    /// A batch or transaction has more operations than the limit allows.
    TooManyOperations = "TOO_MANY_OPERATIONS", InvalidArgument, FixRequest;
    /// The key has no value. Only used over HTTP: gRPC answers have a field for this.
    KeyNotFound = "KEY_NOT_FOUND", NotFound, FixRequest;
    /// The HTTP API has no such path.
    PathNotFound = "PATH_NOT_FOUND", NotFound, FixRequest;
    /// The path in the HTTP API does not support this method.
    MethodNotAllowed = "METHOD_NOT_ALLOWED", Unimplemented, FixRequest;
    /// The request comes from a web page of another site, or names a host that does not belong to
    /// the node.
    OriginNotAllowed = "ORIGIN_NOT_ALLOWED", PermissionDenied, FixRequest;
    /// The request has no credentials, or they are wrong, expired or revoked.
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated, FixRequest;
    /// No rule allows the request, or a rule denies it.
    PermissionDenied = "PERMISSION_DENIED", PermissionDenied, FixRequest;
    /// The caller or the user has taken more than its share while others were waiting.
    ShareExceeded = "SHARE_EXCEEDED", ResourceExhausted, Retry;
    /// The user has used up its quota of requests or of processor time.
    QuotaExceeded = "QUOTA_EXCEEDED", ResourceExhausted, Retry;
    /// The write would take the user's data above its quota.
    StorageQuotaExceeded = "STORAGE_QUOTA_EXCEEDED", ResourceExhausted, FixRequest;
    /// A transaction needs too much data of other shards, or too many runs.
    TransactionTooLarge = "TRANSACTION_TOO_LARGE", InvalidArgument, FixRequest;
    /// A transaction reads the time, and the clocks of its shards are too far apart.
    ClocksApart = "CLOCKS_APART", Unavailable, Retry;
    /// The value to increment is not a decimal signed 64-bit number.
    NotANumber = "NOT_A_NUMBER", FailedPrecondition, FixRequest;
    /// The key holds a collection, and the request needs bytes.
    WrongType = "WRONG_TYPE", FailedPrecondition, FixRequest;
    /// An increment's sum does not fit in a signed 64-bit number.
    IntegerOverflow = "INTEGER_OVERFLOW", OutOfRange, FixRequest;
    /// A condition inside a batch did not hold.
    ConditionFailed = "CONDITION_FAILED", FailedPrecondition, FixRequest;
    /// The request id was already used for a request with other contents.
    RequestIdReused = "REQUEST_ID_REUSED", InvalidArgument, FixRequest;
    /// The reply for this request id was acknowledged and removed, or the time in the id is too far
    /// from the shard's clock.
    RequestIdExpired = "REQUEST_ID_EXPIRED", FailedPrecondition, FixRequest;
    /// The client session has too many unacknowledged replies.
    SessionFull = "SESSION_FULL", ResourceExhausted, FixRequest;
    /// The library's source is longer than the limit.
    LibraryTooLarge = "LIBRARY_TOO_LARGE", InvalidArgument, FixRequest;
    /// The library's source does not compile or exports nothing.
    LibraryInvalid = "LIBRARY_INVALID", InvalidArgument, FixRequest;
    /// The library does not exist.
    LibraryNotFound = "LIBRARY_NOT_FOUND", NotFound, FixRequest;
    /// The version or library cannot be deleted: it is active or a canary, another library requires
    /// it, or a schedule calls it.
    LibraryInUse = "LIBRARY_IN_USE", FailedPrecondition, FixRequest;
    /// The library already has the maximum number of versions.
    LibraryVersionsFull = "LIBRARY_VERSIONS_FULL", FailedPrecondition, FixRequest;
    /// No other version was active before the current one, and there is no canary.
    NothingToRollBack = "NOTHING_TO_ROLL_BACK", FailedPrecondition, FixRequest;
    /// A different schedule with that name already exists.
    ScheduleExists = "SCHEDULE_EXISTS", AlreadyExists, FixRequest;
    /// The cluster already has the maximum number of schedules.
    SchedulesFull = "SCHEDULES_FULL", FailedPrecondition, FixRequest;
    /// The user would have more timers and undelivered messages than the limit, or more bytes in
    /// them.
    TimersFull = "TIMERS_FULL", ResourceExhausted, FixRequest;
    /// The library has no such function.
    FunctionNotFound = "FUNCTION_NOT_FOUND", NotFound, FixRequest;
    /// The procedure raised an error.
    ProcedureFailed = "PROCEDURE_FAILED", Aborted, FixRequest;
    /// The procedure returned nil or false.
    ProcedureReturnedNothing = "PROCEDURE_RETURNED_NOTHING", Aborted, FixRequest;
    /// A procedure that is declared read-only tried to write, or to use Tokyo Tyrant's stash.
    ReadOnly = "READ_ONLY", Aborted, FixRequest;
    /// The procedure is not declared read-only, but the request requires that.
    NotReadOnly = "NOT_READ_ONLY", FailedPrecondition, FixRequest;
    /// The procedure used more CPU time than the limit and was killed.
    CallTimeout = "CALL_TIMEOUT", Aborted, FixRequest;
    /// Somebody killed the call.
    CallKilled = "CALL_KILLED", Aborted, FixRequest;
    /// A kill has ended one attempt, but its request may go on, or may have taken effect.
    KillUncertain = "KILL_UNCERTAIN", Aborted, FixRequest;
    /// The procedure used more memory than the limit and was killed.
    CallMemory = "CALL_MEMORY", Aborted, FixRequest;
    /// The procedure's result is longer than the limit.
    ResultTooLarge = "RESULT_TOO_LARGE", Aborted, FixRequest;
    /// Calls to the procedure were killed repeatedly on this node, so the node refuses them for a
    /// while.
    ProcedureSuspended = "PROCEDURE_SUSPENDED", ResourceExhausted, Retry;
    /// The library already has the maximum number of running calls on the node.
    LibraryBusy = "LIBRARY_BUSY", ResourceExhausted, Retry;
    /// The library's calls have used up their share of the node's CPU time.
    LibraryBudgetExceeded = "LIBRARY_BUDGET_EXCEEDED", ResourceExhausted, Retry;
    /// The request's Lua or SQL has crashed or ignored its time limit, now or earlier. After a
    /// crash, only an operator can allow it again.
    Quarantined = "QUARANTINED", FailedPrecondition, FixRequest;
    /// SQLite refuses the statement, for example because of its syntax, an unknown name, or a value
    /// of the wrong type.
    SqlInvalid = "SQL_INVALID", InvalidArgument, FixRequest;
    /// The statement would violate a constraint of the database.
    SqlConstraint = "SQL_CONSTRAINT", FailedPrecondition, FixRequest;
    /// Requests must not contain this statement, for example ATTACH or BEGIN.
    SqlNotAllowed = "SQL_NOT_ALLOWED", InvalidArgument, FixRequest;
    /// A read-only query contains a statement that writes.
    SqlReadOnly = "SQL_READ_ONLY", InvalidArgument, FixRequest;
    /// The statements used more CPU time than the limit and were stopped.
    SqlTimeout = "SQL_TIMEOUT", Aborted, FixRequest;
    /// Somebody killed the request.
    SqlKilled = "SQL_KILLED", Aborted, FixRequest;
    /// The statements used more memory than the limit and were stopped.
    SqlMemory = "SQL_MEMORY", Aborted, FixRequest;
    /// A string, blob or row is longer than the limit, or a statement is too complex.
    SqlTooLarge = "SQL_TOO_LARGE", InvalidArgument, FixRequest;
    /// The results have more rows or bytes than the limit allows.
    SqlReplyTooLarge = "SQL_REPLY_TOO_LARGE", Aborted, FixRequest;
    /// The client read nothing from a stream for longer than the limit.
    StreamIdle = "STREAM_IDLE", Aborted, FixRequest;
    /// A transaction that spans requests has ended before its commit, and nothing of it is written.
    TransactionAborted = "TRANSACTION_ABORTED", Aborted, FixRequest;
    /// The database would be larger than the limit.
    DatabaseTooLarge = "DATABASE_TOO_LARGE", FailedPrecondition, FixRequest;
    /// The database does not exist.
    DatabaseNotFound = "DATABASE_NOT_FOUND", NotFound, FixRequest;
    /// The database already exists.
    DatabaseExists = "DATABASE_EXISTS", AlreadyExists, FixRequest;
    /// The database is being imported or removed, which takes several steps.
    DatabaseBusy = "DATABASE_BUSY", Unavailable, Retry;
    /// The imported file is not a valid SQLite database.
    DatabaseInvalid = "DATABASE_INVALID", InvalidArgument, FixRequest;
    /// SQLite has found that the stored database is damaged.
    DatabaseDamaged = "DATABASE_DAMAGED", DataLoss, Report;
    /// The dbname has no schema.
    SchemaNotFound = "SCHEMA_NOT_FOUND", NotFound, FixRequest;
    /// The schema's DDL or migrations contain an error.
    SchemaInvalid = "SCHEMA_INVALID", InvalidArgument, FixRequest;
    /// The database could not be upgraded to its schema's version, and is unchanged.
    SchemaUpgradeFailed = "SCHEMA_UPGRADE_FAILED", FailedPrecondition, FixRequest;
    /// The shard's mailbox is full.
    MailboxFull = "MAILBOX_FULL", ResourceExhausted, Retry;
    /// The disks of the shard's nodes are nearly full. Deletions are still possible.
    DiskFull = "DISK_FULL", ResourceExhausted, Retry;
    /// The node has too many connections or requests.
    TooManyRequests = "TOO_MANY_REQUESTS", ResourceExhausted, Retry;
    /// This node knows no leader for the shard, or the leader has no quorum.
    NoLeader = "NO_LEADER", Unavailable, Retry;
    /// This node does not lead the shard and may not forward the request. If the leader is known,
    /// the `leader` metadata names it.
    NotLeader = "NOT_LEADER", Unavailable, RetryElsewhere;
    /// The node is stopping.
    ShuttingDown = "SHUTTING_DOWN", Unavailable, RetryElsewhere;
    /// The node has not joined a cluster yet.
    NotReady = "NOT_READY", Unavailable, Retry;
    /// The request may or may not have taken effect.
    OutcomeUnknown = "OUTCOME_UNKNOWN", Unavailable, OutcomeUnknown;
    /// The deadline passed before the request was evaluated; nothing happened.
    DeadlineExceeded = "DEADLINE_EXCEEDED", DeadlineExceeded, Retry;
    /// The request names a cluster other than the one to which this node belongs.
    WrongCluster = "WRONG_CLUSTER", FailedPrecondition, RetryElsewhere;
    /// A call between nodes has reached another node than the one that it names.
    WrongNode = "WRONG_NODE", FailedPrecondition, RetryElsewhere;
    /// Another node with that id is running, the node belongs to another cluster, or its data was
    /// lost or replaced.
    NodeConflict = "NODE_CONFLICT", AlreadyExists, FixRequest;
    /// A change to the cluster's nodes, settings or feature level is not safe or not possible in
    /// the cluster's present state.
    ChangeRefused = "CHANGE_REFUSED", FailedPrecondition, FixRequest;
    /// The history no longer reaches back to that moment or position, or never did.
    HistoryPurged = "HISTORY_PURGED", OutOfRange, FixRequest;
    /// The place for backups cannot be read or written at the moment.
    ArchiveUnavailable = "ARCHIVE_UNAVAILABLE", Unavailable, Retry;
    /// A file of a backup or of the archive is damaged or missing.
    ArchiveDamaged = "ARCHIVE_DAMAGED", DataLoss, Report;
    /// There is an error in the node itself, such as a storage error or a broken invariant.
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
