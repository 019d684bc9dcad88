//! A statement, and its result.

use std::sync::Arc;

use cirrus_proto::v1::{SqlCell, SqlNamedParameter, SqlResult, SqlRow, SqlStatement};

use super::row::Row;
use super::value::Value;
use crate::{ClientError, Params, Result};

/// One SQL statement with the values of its parameters.
#[derive(Clone, Debug)]
#[must_use]
pub struct Statement(SqlStatement);

impl Statement {
    /// Creates a statement with values for `?` and `?1`, in order.
    pub fn new(sql: impl Into<String>, params: impl Params<Value>) -> Self {
        Statement(SqlStatement {
            sql: sql.into(),
            parameters: cells(params),
            named_parameters: Vec::new(),
        })
    }

    /// Adds the value of a named parameter. The name includes its prefix, as in ":name". A
    /// statement cannot have both kinds of parameters.
    pub fn bind(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.0.named_parameters.push(SqlNamedParameter {
            name: name.into(),
            value: Some(value.into().into_cell()),
        });
        self
    }

    pub(crate) fn into_message(self) -> SqlStatement {
        self.0
    }
}

pub(super) fn cells(params: impl Params<Value>) -> Vec<SqlCell> {
    let values = params.into_values().into_iter();
    values.map(Value::into_cell).collect()
}

/// What a statement has done and returned.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct StatementResult {
    /// The rows of a SELECT or of a RETURNING clause.
    pub rows: Vec<Row>,
    /// The number of rows that an INSERT, UPDATE or DELETE changed, without those that triggers and
    /// foreign keys changed.
    pub affected_rows: u64,
    /// The row id of the request's last INSERT. 0 before the first one.
    pub last_insert_rowid: i64,
}

impl StatementResult {
    pub(super) fn from_message(result: SqlResult) -> Self {
        let columns: Arc<[String]> = result
            .columns
            .into_iter()
            .map(|column| column.name)
            .collect();
        let row = |row: SqlRow| {
            Row::new(
                Arc::clone(&columns),
                row.cells.into_iter().map(Value::from_cell).collect(),
            )
        };
        StatementResult {
            rows: result.rows.into_iter().map(row).collect(),
            affected_rows: result.affected_rows,
            last_insert_rowid: result.last_insert_rowid,
        }
    }

    /// Converts the results of a request with one statement.
    pub(crate) fn only(mut results: Vec<SqlResult>) -> Result<Self> {
        let result = results.pop().ok_or_else(|| {
            ClientError::malformed_answer(
                "lacks the statement's result; this is a bug in Cirrus, please report it",
            )
        })?;
        Ok(StatementResult::from_message(result))
    }
}
