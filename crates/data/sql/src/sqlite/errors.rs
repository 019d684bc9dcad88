//! Translates SQLite's errors into failures with reasons.

use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};
use rusqlite::{Error, ffi};

use crate::limits::budget::Stop;
use crate::limits::depth::STACK_BYTES_MAX;
use crate::sqlite::running::Running;

/// Name of the metadata field that contains SQLite's primary result code.
pub(crate) const SQLITE_CODE: &str = "sqlite_code";
/// Name of the metadata field that contains SQLite's own message.
pub(crate) const SQLITE_MESSAGE: &str = "sqlite_message";

/// Returns the failure for a request in which SQLite reported this error.
pub(crate) fn failure(error: &Error, running: &Running<'_>, limits: &SqlLimits) -> Failure {
    if let Some(fault) = running.file.borrow_mut().take_fault() {
        return fault;
    }
    let (code, extended_code) = codes(error);
    let message = message(error);
    let refused = running.authorizer.take_refused();
    let mut failure = match running.budget.stopped() {
        Some(Stop::Time) => {
            let limit_ms = running.budget.limit().as_millis();
            Failure::new(
                Reason::SqlTimeout,
                format!("the statements used more than {limit_ms} ms of CPU time"),
            )
            .with("limit", limit_ms)
        }
        Some(Stop::Depth) => {
            let problem = format!(
                "the statement is nested too deeply: it used more than {STACK_BYTES_MAX} bytes of \
                 stack"
            );
            Failure::new(Reason::SqlMemory, problem)
                .with("field", "stack")
                .with("limit", STACK_BYTES_MAX)
        }
        Some(Stop::Killed) => Failure::new(Reason::SqlKilled, "the request was killed"),
        Some(Stop::Yielded) => yielded(),
        None => match (code, refused) {
            (ffi::SQLITE_TOOBIG, Some(refused)) => Failure::new(Reason::SqlTooLarge, refused),
            (_, Some(refused)) => Failure::new(Reason::SqlNotAllowed, refused),
            (ffi::SQLITE_AUTH, None) => Failure::new(Reason::SqlNotAllowed, message.clone()),
            (ffi::SQLITE_CONSTRAINT, None) => Failure::new(Reason::SqlConstraint, message.clone()),
            (ffi::SQLITE_NOMEM, None) => Failure::new(
                Reason::SqlMemory,
                format!(
                    "the statements used more than {} bytes of memory",
                    limits.memory_bytes
                ),
            )
            .with("limit", limits.memory_bytes),
            (ffi::SQLITE_TOOBIG, None) => Failure::new(
                Reason::SqlTooLarge,
                format!("{message}: above the limit of {} bytes", limits.value_bytes),
            )
            .with("limit", limits.value_bytes),
            (ffi::SQLITE_FULL, None) => Failure::new(
                Reason::DatabaseTooLarge,
                format!(
                    "the database would be larger than the limit of {} bytes",
                    limits.database_bytes
                ),
            )
            .with("limit", limits.database_bytes),
            (ffi::SQLITE_CORRUPT | ffi::SQLITE_NOTADB, None) => {
                Failure::new(Reason::DatabaseDamaged, message.clone())
            }
            (
                ffi::SQLITE_IOERR
                | ffi::SQLITE_CANTOPEN
                | ffi::SQLITE_INTERNAL
                | ffi::SQLITE_MISUSE,
                None,
            ) => Failure::internal(format!("SQLite failed: {message} ({extended_code})")),
            (_, None) => Failure::new(Reason::SqlInvalid, message.clone()),
        },
    };
    if let Error::SqlInputError { offset, .. } = error
        && *offset >= 0
    {
        failure = failure.with("offset", offset);
    }
    failure
        .with(SQLITE_CODE, code)
        .with("sqlite_extended_code", extended_code)
        .with(SQLITE_MESSAGE, message)
}

/// Returns the failure of a request whose time slice has ended. Its client never sees it.
pub(crate) fn yielded() -> Failure {
    Failure::new(Reason::SqlKilled, "the request has yielded to others")
}

/// Whether the connection may be unfit for the next request after this failure.
pub(crate) fn spoils_connection(failure: &Failure) -> bool {
    use Reason::{DatabaseDamaged, Internal, SqlKilled, SqlMemory, SqlTimeout};
    // A request may be stopped by failing its allocations.
    matches!(
        failure.reason,
        Internal | DatabaseDamaged | SqlMemory | SqlTimeout | SqlKilled
    )
}

/// Returns the error of work that was stopped because the request must end.
pub(crate) fn interrupted() -> Error {
    Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_INTERRUPT), None)
}

fn codes(error: &Error) -> (i32, i32) {
    let extended = match error {
        Error::SqliteFailure(error, _) | Error::SqlInputError { error, .. } => error.extended_code,
        _ => ffi::SQLITE_ERROR,
    };
    (extended & 0xff, extended)
}

fn message(error: &Error) -> String {
    match error {
        Error::SqliteFailure(_, Some(message)) | Error::SqlInputError { msg: message, .. } => {
            message.clone()
        }
        Error::SqliteFailure(error, None) => ffi::code_to_str(error.extended_code).to_owned(),
        other => other.to_string(),
    }
}
