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

/// Returns the failure for a request in which SQLite reported this error. If one of our callbacks
/// has caused the error, its reason takes precedence, since SQLite does not know it.
pub(crate) fn failure(error: &Error, running: &Running<'_>, limits: &SqlLimits) -> Failure {
    if let Some(fault) = running.file.borrow_mut().take_fault() {
        return fault;
    }

    // SQLite takes most stops for a lack of memory.
    let interruption = running
        .budget
        .stopped()
        .map(|_| with_code(ffi::SQLITE_INTERRUPT));
    let error = interruption.as_ref().unwrap_or(error);

    let extended_code = extended_code(error);
    let code = primary_code(extended_code);
    let message = message(error);
    let refusal = running.authorizer.take_refused();
    let mut failure = if let Some(stop) = running.budget.stopped() {
        of_stop(stop, running)
    } else if let Some(refusal) = refusal {
        Failure::new(Reason::SqlNotAllowed, refusal)
    } else {
        of_code(extended_code, &message, limits)
    };

    // The offset is negative if the error has no position in the text.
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

/// Returns the failure of a request that its budget has stopped.
fn of_stop(stop: Stop, running: &Running<'_>) -> Failure {
    match stop {
        Stop::Time => {
            let limit_ms = running.budget.limit().as_millis();
            let problem = format!(
                "the statements used more than {limit_ms} ms of CPU time; add an index, or process \
                 fewer rows per request"
            );
            Failure::new(Reason::SqlTimeout, problem).with("limit", limit_ms)
        }
        Stop::Depth => {
            let problem = format!(
                "the statement is nested too deeply: it used more than {STACK_BYTES_MAX} bytes of \
                 stack; simplify its expressions, views or triggers"
            );
            Failure::new(Reason::SqlMemory, problem)
                .with("field", "stack")
                .with("limit", STACK_BYTES_MAX)
        }
        Stop::Killed => Failure::new(
            Reason::SqlKilled,
            "the request was killed by an operator; ask the operator before retrying",
        ),
        Stop::Yielded => Failure::deferred(),
    }
}

/// Returns the failure for an error about which only SQLite's code and message are known.
fn of_code(extended_code: i32, message: &str, limits: &SqlLimits) -> Failure {
    match primary_code(extended_code) {
        ffi::SQLITE_AUTH => Failure::new(Reason::SqlNotAllowed, message),
        ffi::SQLITE_CONSTRAINT => Failure::new(Reason::SqlConstraint, message),
        ffi::SQLITE_NOMEM => {
            let limit = limits.memory_bytes;
            let problem = format!(
                "the statements used more than {limit} bytes of memory; simplify the statements, \
                 or process fewer rows per request"
            );
            Failure::new(Reason::SqlMemory, problem).with("limit", limit)
        }
        ffi::SQLITE_TOOBIG => too_big(message, limits),
        ffi::SQLITE_FULL => database_too_large(limits),
        ffi::SQLITE_CORRUPT | ffi::SQLITE_NOTADB => Failure::new(Reason::DatabaseDamaged, message),
        ffi::SQLITE_IOERR | ffi::SQLITE_CANTOPEN | ffi::SQLITE_INTERNAL | ffi::SQLITE_MISUSE => {
            Failure::internal(format!("SQLite failed: {message} ({extended_code})"))
        }
        _ => Failure::new(Reason::SqlInvalid, message),
    }
}

/// Returns the failure for a value or a row above its limit. SQLite does not say which it was.
fn too_big(message: &str, limits: &SqlLimits) -> Failure {
    let row_limit = limits.value_bytes;
    let computed_limit = limits.computed_value_bytes();

    let mut problem = format!("{message}: above the limit of {row_limit} bytes");
    if computed_limit > row_limit {
        problem += &format!(" for a stored row, or of {computed_limit} within a statement");
    }
    Failure::new(Reason::SqlTooLarge, problem).with("limit", row_limit)
}

/// Returns the failure of a request after which its database would be too large.
pub(crate) fn database_too_large(limits: &SqlLimits) -> Failure {
    let limit = limits.database_bytes;
    let problem = format!(
        "the database would be larger than the limit of {limit} bytes; delete rows, or ask an \
         operator to raise sql.database_bytes"
    );
    Failure::new(Reason::DatabaseTooLarge, problem)
        .with("limit", limit)
        .with(SQLITE_CODE, ffi::SQLITE_FULL)
}

/// Returns the failure of a request during which this crate's code has panicked.
pub(crate) fn panicked() -> Failure {
    Failure::bug("the SQL runtime panicked")
}

/// Returns the failure of a query that has a statement which writes.
pub(crate) fn query_writes() -> Failure {
    Failure::new(
        Reason::SqlReadOnly,
        "the statement writes, which is not allowed in a read-only query; send the statement as a \
         write (Execute, sql.exec or `cirrus sql exec`)",
    )
}

/// Whether the connection may be unfit for the next request after this failure.
pub(crate) fn spoils_connection(failure: &Failure) -> bool {
    use Reason::{DatabaseDamaged, Deferred, Internal, SqlKilled, SqlMemory, SqlTimeout};
    // A request may be stopped by failing its allocations.
    matches!(
        failure.reason,
        Internal | DatabaseDamaged | SqlMemory | SqlTimeout | SqlKilled | Deferred
    )
}

/// Returns the error that has one of SQLite's codes, and no message.
pub(crate) fn with_code(code: i32) -> Error {
    Error::SqliteFailure(ffi::Error::new(code), None)
}

/// Fails unless one of SQLite's C functions has returned the code for success.
pub(crate) fn check_code(code: i32) -> rusqlite::Result<()> {
    match code {
        ffi::SQLITE_OK => Ok(()),
        code => Err(with_code(code)),
    }
}

fn extended_code(error: &Error) -> i32 {
    match error {
        Error::SqliteFailure(error, _) | Error::SqlInputError { error, .. } => {
            error.extended_code.get()
        }
        _ => ffi::SQLITE_ERROR,
    }
}

/// Returns SQLite's primary result code, which is the lowest byte of the extended one.
fn primary_code(extended_code: i32) -> i32 {
    extended_code & 0xff
}

fn message(error: &Error) -> String {
    match error {
        Error::SqliteFailure(_, Some(message)) | Error::SqlInputError { msg: message, .. } => {
            message.clone()
        }
        Error::SqliteFailure(error, None) => ffi::code_to_str(error.extended_code.get()).to_owned(),
        other => other.to_string(),
    }
}
