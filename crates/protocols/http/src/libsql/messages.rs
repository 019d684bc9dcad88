//! Hrana's messages in JSON, from `docs/HRANA_3_SPEC.md` in tursodatabase/libsql.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use cirrus_proto::v1::sql_cell::Kind;
use cirrus_proto::v1::{SqlCell, SqlColumn, SqlNull, SqlResult};
use cirrus_proto::{Failure, Reason};
use serde::{Deserialize, Serialize, Serializer};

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

#[derive(Deserialize)]
pub(super) struct Text {
    pub(super) sql: Option<String>,
    pub(super) sql_id: Option<i32>,
}

#[derive(Deserialize)]
pub(super) struct Statement {
    #[serde(flatten)]
    pub(super) text: Text,
    pub(super) args: Option<Vec<Cell>>,
    pub(super) named_args: Option<Vec<NamedArgument>>,
    pub(super) want_rows: Option<bool>,
}

#[derive(Deserialize)]
pub(super) struct NamedArgument {
    pub(super) name: String,
    pub(super) value: Cell,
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
pub(super) struct Cell(pub(super) SqlCell);

#[derive(Deserialize, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Value {
    Null,
    Integer {
        value: String,
    },
    Float {
        #[serde(serialize_with = "float")]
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
fn float<S: Serializer>(value: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    if value.is_finite() {
        return serializer.serialize_f64(*value);
    }
    let number = serde_json::value::RawValue::from_string(
        if *value < 0.0 { "-9e999" } else { "9e999" }.to_owned(),
    );
    number
        .map_err(serde::ser::Error::custom)?
        .serialize(serializer)
}

impl TryFrom<Value> for Cell {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Cell, Self::Error> {
        let kind = match value {
            Value::Null => Kind::Null(SqlNull {}),
            Value::Integer { value } => Kind::Int64(
                value
                    .parse()
                    .map_err(|_| "an integer's value must be a number of 64 bits")?,
            ),
            Value::Float { value } => Kind::Double(value),
            Value::Text { value } => Kind::Text(value),
            Value::Blob { base64 } => Kind::Blob(
                BASE64_STANDARD_NO_PAD
                    .decode(base64.trim_end_matches('='))
                    .map_err(|_| "a blob must be Base64")?
                    .into(),
            ),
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

impl From<SqlResult> for StatementResult {
    fn from(result: SqlResult) -> Self {
        let column = |SqlColumn {
                          name,
                          declared_type,
                      }| Column {
            name,
            decltype: Some(declared_type).filter(|text| !text.is_empty()),
        };
        StatementResult {
            cols: result.columns.into_iter().map(column).collect(),
            rows: result
                .rows
                .into_iter()
                .map(|row| row.cells.into_iter().map(Cell).collect())
                .collect(),
            affected_row_count: result.affected_rows,
            last_insert_rowid: result.last_insert_rowid.to_string(),
        }
    }
}

#[derive(Default, Serialize)]
pub(super) struct BatchResult {
    pub(super) step_results: Vec<Option<StatementResult>>,
    pub(super) step_errors: Vec<Option<Error>>,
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
    pub(super) fn into_entries(self) -> Vec<CursorEntry> {
        let mut entries = Vec::new();
        for (step, (result, error)) in self
            .step_results
            .into_iter()
            .zip(self.step_errors)
            .enumerate()
        {
            entries.extend(error.map(|error| CursorEntry::StepError { step, error }));
            if let Some(StatementResult {
                cols,
                rows,
                affected_row_count,
                last_insert_rowid,
            }) = result
            {
                entries.push(CursorEntry::StepBegin { step, cols });
                entries.extend(rows.into_iter().map(|row| CursorEntry::Row { row }));
                entries.push(CursorEntry::StepEnd {
                    affected_row_count,
                    last_insert_rowid,
                });
            }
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
            message: "the statement was not run, since its transaction is rolled back".to_owned(),
            code: "TRANSACTION_CLOSED",
        }
    }
}

impl From<Failure> for Error {
    /// What has no counterpart in SQLite keeps its reason from docs/errors.md.
    fn from(failure: Failure) -> Error {
        let code = match (
            failure.reason,
            failure.metadata.get("sqlite_code").map(String::as_str),
        ) {
            (Reason::SqlInvalid, Some("6")) => "SQLITE_LOCKED",
            (Reason::SqlInvalid, Some("20")) => "SQLITE_MISMATCH",
            (Reason::SqlInvalid, Some("8")) | (Reason::SqlReadOnly, _) => "SQLITE_READONLY",
            (Reason::SqlInvalid, _) => "SQLITE_ERROR",
            (Reason::SqlConstraint, _) => "SQLITE_CONSTRAINT",
            (Reason::SqlNotAllowed | Reason::PermissionDenied, _) => "SQLITE_AUTH",
            (Reason::SqlTimeout | Reason::SqlKilled, _) => "SQLITE_INTERRUPT",
            (Reason::SqlMemory, _) => "SQLITE_NOMEM",
            (Reason::SqlTooLarge | Reason::SqlReplyTooLarge, _) => "SQLITE_TOOBIG",
            (Reason::DatabaseTooLarge | Reason::StorageQuotaExceeded | Reason::DiskFull, _) => {
                "SQLITE_FULL"
            }
            (Reason::DatabaseBusy, _) => "SQLITE_BUSY",
            (Reason::DatabaseDamaged, _) => "SQLITE_CORRUPT",
            (Reason::TransactionAborted, _) => "SQLITE_ABORT",
            (reason, _) => reason.as_str(),
        };
        Error {
            message: failure.message,
            code,
        }
    }
}
