//! Hrana's messages in JSON, from `docs/HRANA_3_SPEC.md` in tursodatabase/libsql. The fields
//! have the specification's names, such as `stmt` and `cols`.
//!
//! The crate `libsql-hrana` is not used: it cannot read Base64 with escaped slashes, writes
//! infinity as null, and gives a cursor's row id as a number, where the specification has a string.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use cirrus_proto::v1::sql_cell::Kind;
use cirrus_proto::v1::{SqlCell, SqlColumn, SqlNamedParameter, SqlNull, SqlResult, SqlRow};
use cirrus_proto::{Failure, Reason};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;

#[derive(Deserialize)]
pub(super) struct PipelineRequest {
    pub(super) baton: Option<String>,
    pub(super) requests: Vec<Request>,
}

#[derive(Deserialize)]
pub(super) struct CursorRequest {
    pub(super) baton: Option<String>,
    pub(super) batch: Batch,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum Request {
    Close,
    Execute { stmt: Statement },
    Batch { batch: Batch },
    Sequence(Text),
    Describe(Text),
    StoreSql { sql_id: i32, sql: String },
    CloseSql { sql_id: i32 },
    GetAutocommit,
}

/// SQL, or the id of a text that the stream has stored. Exactly one must be set.
#[derive(Clone, Deserialize)]
pub(super) struct Text {
    pub(super) sql: Option<String>,
    pub(super) sql_id: Option<i32>,
}

#[derive(Clone, Deserialize)]
pub(super) struct Statement {
    #[serde(flatten)]
    pub(super) text: Text,
    pub(super) args: Option<Vec<Cell>>,
    pub(super) named_args: Option<Vec<NamedArgument>>,
    pub(super) want_rows: Option<bool>,
}

impl Statement {
    pub(super) fn wants_rows(&self) -> bool {
        self.want_rows.unwrap_or(true)
    }
}

#[derive(Clone, Deserialize)]
pub(super) struct NamedArgument {
    name: String,
    value: Cell,
}

impl NamedArgument {
    pub(super) fn into_message(self) -> SqlNamedParameter {
        SqlNamedParameter {
            name: self.name,
            value: Some(self.value.into_message()),
        }
    }
}

#[derive(Deserialize)]
pub(super) struct Batch {
    pub(super) steps: Vec<Step>,
}

#[derive(Deserialize)]
pub(super) struct Step {
    pub(super) condition: Option<Condition>,
    pub(super) stmt: Statement,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum Condition {
    Ok { step: usize },
    Error { step: usize },
    Not { cond: Box<Condition> },
    And { conds: Vec<Condition> },
    Or { conds: Vec<Condition> },
    IsAutocommit,
}

/// A cell, which becomes a [`Value`] only while it is written.
#[derive(Clone, Deserialize, Serialize)]
#[serde(try_from = "Value", into = "Value")]
pub(super) struct Cell(SqlCell);

impl Cell {
    pub(super) fn into_message(self) -> SqlCell {
        let Cell(message) = self;
        message
    }
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Value {
    Null,
    Integer {
        value: String,
    },
    Float {
        #[serde(serialize_with = "serialize_float")]
        value: f64,
    },
    Text {
        value: String,
    },
    Blob {
        base64: String,
    },
}

/// JSON has no infinity. Like SQLite, this writes a number that is too large for a double.
fn serialize_float<S: Serializer>(value: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    if value.is_finite() {
        return serializer.serialize_f64(*value);
    }

    let text = if *value < 0.0 { "-9e999" } else { "9e999" };
    let number = RawValue::from_string(text.to_owned()).map_err(serde::ser::Error::custom)?;
    number.serialize(serializer)
}

impl TryFrom<Value> for Cell {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Cell, Self::Error> {
        let kind = match value {
            Value::Null => Kind::Null(SqlNull {}),
            Value::Integer { value } => {
                let problem = "an integer's value must fit in 64 bits";
                Kind::Int64(value.parse().map_err(|_| problem)?)
            }
            Value::Float { value } => Kind::Double(value),
            Value::Text { value } => Kind::Text(value),
            Value::Blob { base64 } => {
                let unpadded = base64.trim_end_matches('=');
                let blob = BASE64_STANDARD_NO_PAD
                    .decode(unpadded)
                    .map_err(|_| "a blob must be Base64")?;
                Kind::Blob(blob.into())
            }
        };
        Ok(Cell(SqlCell { kind: Some(kind) }))
    }
}

impl From<Cell> for Value {
    fn from(Cell(cell): Cell) -> Value {
        match cell.kind {
            None | Some(Kind::Null(_)) => Value::Null,
            Some(Kind::Int64(integer)) => Value::Integer {
                value: integer.to_string(),
            },
            Some(Kind::Double(value)) => Value::Float { value },
            Some(Kind::Text(value)) => Value::Text { value },
            Some(Kind::Blob(blob)) => Value::Blob {
                base64: BASE64_STANDARD_NO_PAD.encode(blob),
            },
        }
    }
}

/// The body of a pipeline's answer, or without results, the first line of a cursor's.
#[derive(Serialize)]
pub(super) struct Head {
    pub(super) baton: Option<String>,
    /// Always null, since any node serves the next request.
    pub(super) base_url: (),
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) results: Option<Vec<Outcome>>,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum Outcome {
    Ok { response: Response },
    Error { error: Error },
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum Response {
    Close,
    Execute { result: StatementResult },
    Batch { result: BatchResult },
    Sequence,
    Describe { result: serde_json::Value },
    StoreSql,
    CloseSql,
    GetAutocommit { is_autocommit: bool },
}

#[derive(Serialize)]
pub(super) struct StatementResult {
    pub(super) cols: Vec<Column>,
    rows: Vec<Vec<Cell>>,
    affected_row_count: u64,
    last_insert_rowid: String,
}

#[derive(Serialize)]
pub(super) struct Column {
    name: String,
    decltype: Option<String>,
}

impl From<SqlColumn> for Column {
    fn from(column: SqlColumn) -> Self {
        let decltype = if column.declared_type.is_empty() {
            None
        } else {
            Some(column.declared_type)
        };
        Column {
            name: column.name,
            decltype,
        }
    }
}

impl From<SqlResult> for StatementResult {
    fn from(result: SqlResult) -> Self {
        let cells_of = |row: SqlRow| row.cells.into_iter().map(Cell).collect();
        StatementResult {
            cols: result.columns.into_iter().map(Column::from).collect(),
            rows: result.rows.into_iter().map(cells_of).collect(),
            affected_row_count: result.affected_rows,
            last_insert_rowid: result.last_insert_rowid.to_string(),
        }
    }
}

/// Both lists have one element for each step. A step that was skipped has neither a result nor an
/// error.
#[derive(Default, Serialize)]
pub(super) struct BatchResult {
    step_results: Vec<Option<StatementResult>>,
    step_errors: Vec<Option<Error>>,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum CursorEntry {
    StepBegin {
        step: usize,
        cols: Vec<Column>,
    },
    Row {
        row: Vec<Cell>,
    },
    StepEnd {
        affected_row_count: u64,
        last_insert_rowid: String,
    },
    StepError {
        step: usize,
        error: Error,
    },
}

impl BatchResult {
    /// Adds a step that has run.
    pub(super) fn push(&mut self, outcome: Result<StatementResult, Error>) {
        match outcome {
            Ok(result) => {
                self.step_results.push(Some(result));
                self.step_errors.push(None);
            }
            Err(error) => {
                self.step_results.push(None);
                self.step_errors.push(Some(error));
            }
        }
    }

    /// Adds a step whose condition did not hold.
    pub(super) fn push_skipped(&mut self) {
        self.step_results.push(None);
        self.step_errors.push(None);
    }

    pub(super) fn step_count(&self) -> usize {
        self.step_results.len()
    }

    pub(super) fn has_succeeded(&self, step: usize) -> bool {
        matches!(self.step_results.get(step), Some(Some(_)))
    }

    pub(super) fn has_failed(&self, step: usize) -> bool {
        matches!(self.step_errors.get(step), Some(Some(_)))
    }

    /// Returns the results as the lines of a cursor.
    pub(super) fn into_entries(self) -> Vec<CursorEntry> {
        debug_assert_eq!(
            self.step_results.len(),
            self.step_errors.len(),
            "both lists have one element for each step"
        );
        let steps = self.step_results.into_iter().zip(self.step_errors);

        let mut entries = Vec::new();
        for (step, (result, error)) in steps.enumerate() {
            if let Some(error) = error {
                entries.push(CursorEntry::StepError { step, error });
            }
            let Some(result) = result else {
                continue;
            };

            entries.push(CursorEntry::StepBegin {
                step,
                cols: result.cols,
            });
            entries.extend(result.rows.into_iter().map(|row| CursorEntry::Row { row }));
            entries.push(CursorEntry::StepEnd {
                affected_row_count: result.affected_row_count,
                last_insert_rowid: result.last_insert_rowid,
            });
        }
        entries
    }
}

#[derive(Serialize)]
pub(super) struct Error {
    message: String,
    code: &'static str,
}

impl Error {
    pub(super) fn transaction_closed() -> Error {
        Error {
            message: "the statement was not run, because its transaction was rolled back; run \
                      the whole transaction again"
                .to_owned(),
            code: "TRANSACTION_CLOSED",
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error {
            code: error_code(&failure),
            message: failure.message,
        }
    }
}

/// Returns the name of SQLite's code for a failure. What has no counterpart in SQLite keeps its
/// reason from docs/reference/errors.md.
fn error_code(failure: &Failure) -> &'static str {
    match failure.reason {
        // This reason stands for several of SQLite's codes, whose number is in the metadata.
        Reason::SqlInvalid => match failure.metadata.get("sqlite_code").map(String::as_str) {
            Some("6") => "SQLITE_LOCKED",
            Some("8") => "SQLITE_READONLY",
            Some("20") => "SQLITE_MISMATCH",
            _ => "SQLITE_ERROR",
        },
        Reason::SqlReadOnly => "SQLITE_READONLY",
        Reason::SqlConstraint => "SQLITE_CONSTRAINT",
        Reason::SqlNotAllowed | Reason::PermissionDenied => "SQLITE_AUTH",
        Reason::SqlTimeout | Reason::SqlKilled => "SQLITE_INTERRUPT",
        Reason::SqlMemory => "SQLITE_NOMEM",
        Reason::SqlTooLarge | Reason::SqlReplyTooLarge => "SQLITE_TOOBIG",
        Reason::DatabaseTooLarge | Reason::StorageQuotaExceeded | Reason::DiskFull => "SQLITE_FULL",
        Reason::DatabaseBusy => "SQLITE_BUSY",
        Reason::DatabaseDamaged => "SQLITE_CORRUPT",
        Reason::TransactionAborted => "SQLITE_ABORT",
        reason => reason.as_str(),
    }
}
