//! Inserts many rows, in as few requests as the cluster's limits allow.

use std::fmt;

use cirrus_proto::sql_tokens::quoted;
use cirrus_proto::v1::{SqlCell, SqlDatabase, SqlExecuteRequest, SqlStatement};
use cirrus_proto::{Failure, counted};
use prost::Message as _;

use crate::raw::RawClient;
use crate::{ClientError, Result};

/// Maximum number of rows in a step. A step occupies its shard, and must end within the CPU time of
/// one request, also if the table has indexes and triggers. But each step replicates every page of
/// an index that it touches, so small steps write the same pages again and again.
const STEP_ROWS_MAX: usize = 5_000;
/// Maximum number of values in a step. A node counts up to 80 bytes of memory for each, besides its
/// contents, and allows an end user's request 2 MiB.
const STEP_VALUES_MAX: usize = 12_000;
/// Maximum size of a step's values, in bytes, unless it has only one row.
const STEP_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of rows in a statement. Statements of one length have the same text, so a node
/// can reuse them.
const STATEMENT_ROWS_MAX: usize = 100;

/// Why [`Database::insert_many`](super::Database::insert_many) has stopped, and how far it got. The
/// operator `?` converts this to a [`ClientError`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct InsertError {
    /// The number of rows, counted from the first, that are inserted for certain. If
    /// [`ClientError::outcome_unknown`] is set, the next step's rows may be inserted, too.
    pub inserted_rows: u64,
    /// The error of the step that failed.
    pub error: ClientError,
}

impl fmt::Display for InsertError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

impl std::error::Error for InsertError {}

impl From<InsertError> for ClientError {
    fn from(stopped: InsertError) -> ClientError {
        stopped.error
    }
}

impl InsertError {
    fn new(inserted_rows: u64, mut error: ClientError) -> InsertError {
        // The error of one step would otherwise suggest that nothing was written.
        if inserted_rows > 0 {
            let rows = counted(inserted_rows, "row");
            error.message += &format!("; earlier steps have inserted the first {rows}");
        }
        InsertError {
            inserted_rows,
            error,
        }
    }
}

impl RawClient {
    /// Like [`Database::insert_many`](super::Database::insert_many), with the protocol's values.
    pub async fn insert_many(
        &self,
        database: &SqlDatabase,
        table: &str,
        columns: &[impl AsRef<str>],
        rows: Vec<Vec<SqlCell>>,
    ) -> Result<u64, InsertError> {
        check_shape(columns.len(), &rows).map_err(|failure| InsertError::new(0, failure.into()))?;
        let insert = Insert::new(table, columns);

        let mut inserted_rows = 0;
        let mut rows = rows.into_iter();
        while let step_rows @ 1.. = rows_in_next_step(rows.as_slice()) {
            let request = SqlExecuteRequest {
                database: Some(database.clone()),
                statements: insert.statements(rows.by_ref().take(step_rows)),
                request_id: None,
            };
            let outcome = self.send(request).await;
            outcome.map_err(|error| InsertError::new(inserted_rows, error))?;
            inserted_rows += step_rows as u64;
        }
        Ok(inserted_rows)
    }
}

fn check_shape(column_count: usize, rows: &[Vec<SqlCell>]) -> Result<(), Failure> {
    if column_count == 0 {
        let problem = "must name at least one column";
        return Err(Failure::invalid_field("columns", problem));
    }
    let Some(index) = rows.iter().position(|row| row.len() != column_count) else {
        return Ok(());
    };
    let problem = format!(
        "must each have {}, but the row at index {index} has {}",
        counted(column_count as u64, "value"),
        rows[index].len()
    );
    Err(Failure::invalid_field("rows", problem))
}

/// Returns 0 only if there are no rows.
fn rows_in_next_step(rows: &[Vec<SqlCell>]) -> usize {
    let mut values = 0;
    let mut bytes = 0;
    for (index, row) in rows.iter().enumerate() {
        bytes += row.iter().map(SqlCell::encoded_len).sum::<usize>();
        values += row.len();
        let is_too_large = values > STEP_VALUES_MAX || bytes > STEP_BYTES_MAX;
        if index == STEP_ROWS_MAX || (index > 0 && is_too_large) {
            return index;
        }
    }
    rows.len()
}

/// The parts of the statements for one table.
struct Insert {
    /// The text up to the rows.
    head: String,
    /// The text of one row.
    placeholders: String,
}

impl Insert {
    fn new(table: &str, columns: &[impl AsRef<str>]) -> Insert {
        let names: Vec<String> = columns.iter().map(|name| quoted(name.as_ref())).collect();
        Insert {
            head: format!(
                "INSERT INTO {} ({}) VALUES ",
                quoted(table),
                names.join(",")
            ),
            placeholders: format!("({})", vec!["?"; columns.len()].join(",")),
        }
    }

    fn statements(
        &self,
        mut rows: impl ExactSizeIterator<Item = Vec<SqlCell>>,
    ) -> Vec<SqlStatement> {
        let mut statements = Vec::new();
        while let count @ 1.. = rows.len().min(STATEMENT_ROWS_MAX) {
            let values = vec![self.placeholders.as_str(); count].join(",");
            statements.push(SqlStatement {
                sql: format!("{}{values}", self.head),
                parameters: rows.by_ref().take(count).flatten().collect(),
                named_parameters: Vec::new(),
            });
        }
        statements
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::Value;

    fn row_of_bytes(bytes: usize) -> Vec<SqlCell> {
        vec![Value::from(vec![0; bytes]).into_cell()]
    }

    #[test]
    fn names_cannot_break_out_of_their_quotes() {
        let insert = Insert::new("a\"b", &["order", "x\") --"]);
        let rows = vec![vec![SqlCell::default(); 2]; 2];
        assert_eq!(
            insert.statements(rows.into_iter())[0].sql,
            r#"INSERT INTO "a""b" ("order","x"") --") VALUES (?,?),(?,?)"#
        );
    }

    #[test]
    fn a_step_for_a_wide_table_has_fewer_rows() {
        let rows = vec![vec![SqlCell::default(); 2_000]; 20];
        assert_eq!(rows_in_next_step(&rows), 6);
    }

    #[test]
    fn a_step_is_limited_in_rows_and_bytes_but_takes_a_row_of_any_size() {
        let small = vec![row_of_bytes(1); STEP_ROWS_MAX + 1];
        assert_eq!(rows_in_next_step(&small), STEP_ROWS_MAX);

        let large = vec![row_of_bytes(STEP_BYTES_MAX / 3); 4];
        assert_eq!(rows_in_next_step(&large), 2);

        let huge = vec![row_of_bytes(2 * STEP_BYTES_MAX); 2];
        assert_eq!(rows_in_next_step(&huge), 1);
        assert_eq!(rows_in_next_step(&[]), 0);
    }
}
