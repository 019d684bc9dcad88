//! Builds the body of an HTTP response from the results of calls.

use cirrus_proto::{Failure, Reason};
use serde::Serialize;
use serde_json::Value;

use super::INTERNAL_ERROR;
use super::request::{Call, Identified, Incoming};
use crate::functions::real_as_text;
use crate::sqlite::errors::{SQLITE_CODE, SQLITE_MESSAGE};
use crate::statement::{Cell, ResultSet};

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
        let code = failure
            .metadata
            .get(SQLITE_CODE)
            .and_then(|code| code.parse().ok());
        // For requests that Cirrus itself refuses, its messages are better than SQLite's "not
        // authorized" or "interrupted".
        let from_sqlite = matches!(failure.reason, Reason::SqlInvalid | Reason::SqlConstraint);
        let message = match failure.metadata.get(SQLITE_MESSAGE) {
            Some(message) if from_sqlite => message.clone(),
            _ => without_position(&failure.message).to_owned(),
        };
        let code = code.unwrap_or(if failure.reason == Reason::SqlInvalid {
            1
        } else {
            -1
        });
        let data = Some(ErrorData { code, message });
        RpcError {
            code: INTERNAL_ERROR,
            message: "Internal error.".to_owned(),
            data,
        }
    }
}

impl Incoming {
    /// Returns the body of the answer. `outcomes` contains the outcome of each of
    /// [`Incoming::calls`], in order. A call without an outcome is reported as failed.
    pub fn answer(&self, outcomes: impl IntoIterator<Item = Result<Answer, Failure>>) -> Vec<u8> {
        self.join(
            outcomes
                .into_iter()
                .enumerate()
                .map(|(nth, outcome)| self.answer_call(nth, outcome))
                .collect(),
        )
    }

    /// Returns the answer to one of [`Incoming::calls`], counted from 0, as a part for
    /// [`Incoming::join`].
    pub fn answer_call(&self, nth: usize, outcome: Result<Answer, Failure>) -> Vec<u8> {
        let mut valid = self
            .calls
            .iter()
            .filter_map(|one| Some((one, one.call.as_ref().ok()?)));
        let Some((one, call)) = valid.nth(nth) else {
            return Vec::new();
        };
        response(
            one,
            outcome
                .and_then(|answer| written(call, answer))
                .map_err(RpcError::from),
        )
    }

    /// Returns the body of the answer, from the answers to [`Incoming::calls`] in order. A call
    /// without one is reported as failed.
    pub fn join(&self, answers: Vec<Vec<u8>>) -> Vec<u8> {
        let mut body = Vec::new();
        body.reserve_exact(if self.is_batch {
            answers.iter().map(|answer| answer.len() + 1).sum::<usize>() + 1
        } else {
            0
        });
        let mut answers = answers.into_iter();
        let not_made = || Err(RpcError::from(Failure::internal("the call was not made")));
        for one in &self.calls {
            let answer = match &one.call {
                Ok(_) => answers.next().unwrap_or_else(|| response(one, not_made())),
                Err(refused) => response(one, Err(refused.clone())),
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
        let escaped = |bytes: &[u8], is_text: bool| {
            let width = |byte: &u8| match byte {
                0..0x20 => 6,
                b'"' | b'\\' => 2,
                0x80.. if !is_text => 3,
                _ => 1,
            };
            bytes.iter().map(width).sum::<usize>() + 3
        };
        let cell = |cell: &Cell| match cell {
            Cell::Null => 5,
            Cell::Integer(_) | Cell::Real(_) => 24,
            Cell::Text(text) => escaped(text.as_bytes(), true),
            Cell::Blob(blob) => escaped(blob, false),
        };
        let names = results
            .iter()
            .flat_map(|result| &result.columns)
            .map(|column| escaped(column.name.as_bytes(), true));
        results
            .iter()
            .flat_map(|result| &result.rows)
            .flatten()
            .map(cell)
            .chain(names)
            .sum()
    }
}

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

fn written(call: &Call, answer: Answer) -> Result<Outcome, Failure> {
    match (call, answer) {
        (Call::Execute { .. }, Answer::Executed(results)) => Ok(Outcome::Results(
            results.into_iter().map(table).collect::<Result<_, _>>()?,
        )),
        (Call::Remove { .. }, Answer::Removed) => Ok(Outcome::Removed(0)),
        _ => Err(Failure::internal("the call was answered as another")),
    }
}

fn table(result: ResultSet) -> Result<Table, Failure> {
    if result.columns.is_empty() {
        let strings = |strings: [&str; 2]| strings.map(str::to_owned).to_vec();
        return Ok(Table {
            name: strings(["affected", "last_insert_rowid"]),
            r#type: strings(["int", "int"]),
            row: vec![vec![
                result.affected_rows.into(),
                result.last_insert_rowid.into(),
            ]],
        });
    }
    let (name, r#type) = result
        .columns
        .into_iter()
        .map(|column| {
            (
                column.name,
                column.declared_type.unwrap_or_else(|| "null".to_owned()),
            )
        })
        .unzip();
    let row = |row: Vec<Cell>| row.into_iter().map(value).collect::<Result<_, _>>();
    Ok(Table {
        name,
        r#type,
        row: result.rows.into_iter().map(row).collect::<Result<_, _>>()?,
    })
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
    let rest = message
        .strip_prefix("statements[")
        .and_then(|rest| rest.split_once("]: "));
    match rest {
        Some((position, rest)) if position.bytes().all(|byte| byte.is_ascii_digit()) => rest,
        _ => message,
    }
}
