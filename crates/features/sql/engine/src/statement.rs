//! Statements and their results.

use std::ops::ControlFlow;

use bytes::Bytes;
use rusqlite::types::{Assign, ToSql, ValueRef};

/// A value in a row, or for a parameter.
#[derive(Clone, Debug, PartialEq)]
pub enum Cell {
    /// SQL's NULL.
    Null,
    /// A signed 64-bit integer.
    Integer(i64),
    /// A double.
    Real(f64),
    /// Text. If the database contains invalid UTF-8, the invalid bytes are replaced with U+FFFD.
    Text(String),
    /// Bytes.
    Blob(Bytes),
}

impl Cell {
    pub(crate) fn read(value: ValueRef<'_>) -> Cell {
        match value {
            ValueRef::Null => Cell::Null,
            ValueRef::Integer(integer) => Cell::Integer(integer),
            ValueRef::Real(real) => Cell::Real(real),
            // The strict check is faster than the lossy conversion.
            ValueRef::Text(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) => Cell::Text(text.to_owned()),
                Err(_) => Cell::Text(String::from_utf8_lossy(bytes).into_owned()),
            },
            ValueRef::Blob(blob) => Cell::Blob(Bytes::copy_from_slice(blob)),
        }
    }

    /// Returns the size that counts towards the limit on results: the length of the contents plus
    /// eight bytes.
    pub(crate) fn reply_bytes(value: ValueRef<'_>) -> usize {
        8 + match value {
            ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.len(),
            ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) => 0,
        }
    }
}

impl ToSql for Cell {
    fn to_sql(&self, target: Assign) -> rusqlite::Result<()> {
        let value = match self {
            Cell::Null => ValueRef::Null,
            Cell::Integer(integer) => ValueRef::Integer(*integer),
            Cell::Real(real) => ValueRef::Real(*real),
            Cell::Text(text) => ValueRef::Text(text.as_bytes()),
            Cell::Blob(blob) => ValueRef::Blob(blob),
        };
        value.to_sql(target)
    }
}

/// The parameters of a statement.
#[derive(Clone, Debug, PartialEq)]
pub enum Parameters {
    /// For `?` and `?1`: one cell for each parameter, in order.
    Positional(Vec<Cell>),
    /// For `:name`, `@name` and `$name`: each name with its cell. The name may lack its leading
    /// `:`, `@` or `$`. Names that the statement does not have are ignored.
    Named(Vec<(String, Cell)>),
}

/// One statement of a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Statement {
    /// The statement's text.
    pub sql: String,
    /// The values for the text's parameters.
    pub parameters: Parameters,
    /// Whether the text may contain several statements, without parameters. The result then has the
    /// columns and rows of the first statement, and the number of rows that the last INSERT, UPDATE
    /// or DELETE changed.
    pub script: bool,
}

impl Statement {
    /// Creates a statement without parameters.
    pub fn new(sql: impl Into<String>) -> Statement {
        Statement {
            sql: sql.into(),
            parameters: Parameters::Positional(Vec::new()),
            script: false,
        }
    }

    /// Creates a statement with values for `?`, in order.
    pub fn with_parameters(
        sql: impl Into<String>,
        cells: impl IntoIterator<Item = Cell>,
    ) -> Statement {
        Statement {
            parameters: Parameters::Positional(cells.into_iter().collect()),
            ..Statement::new(sql)
        }
    }

    /// Creates a script, which may contain several statements, but no parameters.
    pub fn script(sql: impl Into<String>) -> Statement {
        Statement {
            script: true,
            ..Statement::new(sql)
        }
    }
}

/// A column of a result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The name from `AS`, or the name that SQLite chooses.
    pub name: String,
    /// The type in the table's declaration; `None` for an expression, and for a column without a
    /// type.
    pub declared_type: Option<String>,
}

/// A part of a query's streamed result. For each statement, the stream contains the columns, then
/// the rows one by one, and then [`Part::End`].
#[derive(Clone, Debug, PartialEq)]
pub enum Part {
    /// The columns; empty if the statement cannot return rows.
    Columns(Vec<Column>),
    /// A row, with one cell for each column.
    Row(Vec<Cell>),
    /// The statement's last part.
    End,
}

/// Receives the parts of a result. If it returns `Break`, the query ends and fails with
/// `DEADLINE_EXCEEDED`.
pub type TakeParts<'call> = dyn FnMut(Part) -> ControlFlow<()> + 'call;

/// The result of one statement.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResultSet {
    /// The columns. Empty if the statement cannot return rows, for example for an INSERT without
    /// RETURNING.
    pub columns: Vec<Column>,
    /// The rows, with one cell for each column.
    pub rows: Vec<Vec<Cell>>,
    /// Number of rows that an INSERT, UPDATE or DELETE has changed directly, not through triggers
    /// or foreign keys. 0 for other statements.
    pub affected_rows: u64,
    /// The row id of the request's last INSERT; 0 before the first INSERT.
    pub last_insert_rowid: i64,
}
