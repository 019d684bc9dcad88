//! Builds the body of an HTTP response from the results of calls.

use cirrus_proto::{Failure, Reason};
use rusqlite::ffi;
use serde::Serialize;
use serde_json::Value;

use super::INTERNAL_ERROR;
use super::request::{Call, Identified, Incoming};
use crate::functions::real_as_text;
use crate::sqlite::errors::{SQLITE_CODE, SQLITE_MESSAGE};
use crate::statement::{Cell, ResultSet};

/// The code of an error that does not come from SQLite.
const NO_SQLITE_CODE: i64 = -1;

/// The result of a call.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// The results of [`Call::Execute`], one for each statement.
    Executed(Vec<ResultSet>),
    /// [`Call::Remove`] removed the database.
    Removed,
}

#[derive(Serialize)]
struct Response<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    jsonrpc: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<Outcome>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<RpcError>,
    id: &'a Value,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Outcome {
    Results(Vec<Table>),
    /// Always 0.
    Removed(u8),
}

/// A result in SPHiveDB's format.
#[derive(Serialize)]
struct Table {
    name: Vec<String>,
    r#type: Vec<String>,
    row: Vec<Vec<Value>>,
}

/// The reason why a call has no result.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct RpcError {
    code: i64,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<ErrorData>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct ErrorData {
    /// SQLite's error code, or -1.
    code: i64,
    message: String,
}

impl RpcError {
    pub(super) fn new(code: i64, message: impl Into<String>) -> RpcError {
        RpcError {
            code,
            message: message.into(),
            data: None,
        }
    }
}

impl From<Failure> for RpcError {
    fn from(failure: Failure) -> RpcError {
        let data = ErrorData {
            code: sqlite_code(&failure),
            message: client_message(&failure).to_owned(),
        };
        RpcError {
            code: INTERNAL_ERROR,
            message: "Internal error.".to_owned(),
            data: Some(data),
        }
    }
}

/// Returns SQLite's code for a failure. Invalid SQL has its general code, even if Cirrus found it.
fn sqlite_code(failure: &Failure) -> i64 {
    if let Some(code) = failure.metadata.get(SQLITE_CODE)
        && let Ok(code) = code.parse()
    {
        return code;
    }
    match failure.reason {
        Reason::SqlInvalid => i64::from(ffi::SQLITE_ERROR),
        _ => NO_SQLITE_CODE,
    }
}

/// Returns SQLite's own message if SQLite has found the mistake. For requests that Cirrus itself
/// refuses, its messages are better than SQLite's "not authorized" or "interrupted".
fn client_message(failure: &Failure) -> &str {
    let from_sqlite = matches!(failure.reason, Reason::SqlInvalid | Reason::SqlConstraint);
    match failure.metadata.get(SQLITE_MESSAGE) {
        Some(message) if from_sqlite => message,
        _ => without_position(&failure.message),
    }
}

impl Incoming {
    /// Returns the answer to one of [`Incoming::calls`], counted from 0, as a part for
    /// [`Incoming::join`].
    pub fn answer_call(&self, nth: usize, outcome: Result<Answer, Failure>) -> Vec<u8> {
        let mut valid_calls = self.calls.iter().filter_map(|identified| {
            let call = identified.call.as_ref().ok()?;
            Some((identified, call))
        });
        let Some((identified, call)) = valid_calls.nth(nth) else {
            return Vec::new();
        };

        let converted = outcome.and_then(|answer| to_outcome(call, answer));
        response(identified, converted.map_err(RpcError::from))
    }

    /// Returns the body of the answer, from the answers to [`Incoming::calls`] in order. A call
    /// without one is reported as failed.
    pub fn join(&self, answers: Vec<Vec<u8>>) -> Vec<u8> {
        let mut body = Vec::new();
        if self.is_batch {
            // A bracket or a comma comes before each answer, and a bracket after the last.
            let answer_bytes: usize = answers.iter().map(Vec::len).sum();
            body.reserve_exact(answer_bytes + answers.len() + 1);
        }

        let mut answers = answers.into_iter();
        for identified in &self.calls {
            let answer = match &identified.call {
                Ok(_) => answers.next().unwrap_or_else(|| not_made(identified)),
                Err(refusal) => response(identified, Err(refusal.clone())),
            };
            if !self.is_batch {
                return answer;
            }
            body.push(if body.is_empty() { b'[' } else { b',' });
            body.extend_from_slice(&answer);
        }
        body.push(b']');
        body
    }
}

impl Answer {
    /// Returns about how many bytes the answer takes as JSON, in which one byte of a value may take
    /// six.
    pub fn json_bytes(&self) -> usize {
        let Answer::Executed(results) = self else {
            return 0;
        };

        let mut bytes = 0;
        for result in results {
            for column in &result.columns {
                bytes += string_json_bytes(column.name.as_bytes());
            }
            for cell in result.rows.iter().flatten() {
                bytes += cell_json_bytes(cell);
            }
        }
        bytes
    }
}

/// Returns about how many bytes a cell takes as JSON, with the comma after it.
fn cell_json_bytes(cell: &Cell) -> usize {
    const NUMBER_BYTES: usize = 24;

    match cell {
        Cell::Null => "null,".len(),
        Cell::Integer(_) | Cell::Real(_) => NUMBER_BYTES,
        Cell::Text(text) => string_json_bytes(text.as_bytes()),
        Cell::Blob(blob) => {
            // Each byte beyond ASCII may be replaced with U+FFFD, which takes two bytes more.
            let beyond_ascii = blob.iter().filter(|byte| !byte.is_ascii()).count();
            string_json_bytes(blob) + 2 * beyond_ascii
        }
    }
}

/// Returns how many bytes a string takes at most as JSON, with its quotes and the comma after it.
fn string_json_bytes(text: &[u8]) -> usize {
    let escaped_width = |byte: &u8| match byte {
        // A control character may become `\u0000`.
        0..0x20 => 6,
        b'"' | b'\\' => 2,
        _ => 1,
    };
    text.iter().map(escaped_width).sum::<usize>() + "\"\",".len()
}

/// Returns the answer to a valid call that has no outcome.
fn not_made(identified: &Identified) -> Vec<u8> {
    let failure = Failure::bug("the call was not made");
    response(identified, Err(failure.into()))
}

/// Returns the JSON of one call's answer.
fn response(
    Identified { id, version_2, .. }: &Identified,
    outcome: Result<Outcome, RpcError>,
) -> Vec<u8> {
    let (result, error) = match outcome {
        Ok(result) => (Some(result), None),
        Err(error) => (None, Some(error)),
    };
    let response = Response {
        jsonrpc: version_2.then_some("2.0"),
        result,
        error,
        id,
    };
    serde_json::to_vec(&response).expect("strings, numbers and lists of them can be written")
}

/// Converts the answer to a call to SPHiveDB's format.
fn to_outcome(call: &Call, answer: Answer) -> Result<Outcome, Failure> {
    match (call, answer) {
        (Call::Execute { .. }, Answer::Executed(results)) => {
            let tables = results.into_iter().map(table).collect::<Result<_, _>>()?;
            Ok(Outcome::Results(tables))
        }
        (Call::Remove { .. }, Answer::Removed) => Ok(Outcome::Removed(0)),
        _ => Err(Failure::bug(
            "the call returned a response of the wrong type",
        )),
    }
}

/// Converts a statement's result to SPHiveDB's format.
fn table(result: ResultSet) -> Result<Table, Failure> {
    if result.columns.is_empty() {
        return Ok(table_of_counts(&result));
    }

    let mut names = Vec::with_capacity(result.columns.len());
    let mut types = Vec::with_capacity(result.columns.len());
    for column in result.columns {
        names.push(column.name);
        types.push(column.declared_type.unwrap_or_else(|| "null".to_owned()));
    }

    let convert_row = |row: Vec<Cell>| row.into_iter().map(value).collect::<Result<_, _>>();
    let rows = result.rows.into_iter().map(convert_row);
    Ok(Table {
        name: names,
        r#type: types,
        row: rows.collect::<Result<_, _>>()?,
    })
}

/// Returns the table that SPHiveDB sends for a statement that cannot return rows.
fn table_of_counts(result: &ResultSet) -> Table {
    let counts = vec![result.affected_rows.into(), result.last_insert_rowid.into()];
    Table {
        name: vec!["affected".to_owned(), "last_insert_rowid".to_owned()],
        r#type: vec!["int".to_owned(), "int".to_owned()],
        row: vec![counts],
    }
}

/// Returns the cell as text, in SQLite's format.
fn value(cell: Cell) -> Result<Value, Failure> {
    Ok(match cell {
        Cell::Null => Value::Null,
        Cell::Integer(integer) => integer.to_string().into(),
        Cell::Real(real) => real_as_text(real).map_err(Failure::internal)?.into(),
        Cell::Text(text) => text.into(),
        Cell::Blob(blob) => String::from_utf8_lossy(&blob).into(),
    })
}

/// Returns the message without a leading position such as "statements[2]: ".
fn without_position(message: &str) -> &str {
    if let Some(from_index) = message.strip_prefix("statements[")
        && let Some((index, problem)) = from_index.split_once("]: ")
        && index.bytes().all(|byte| byte.is_ascii_digit())
    {
        return problem;
    }
    message
}
