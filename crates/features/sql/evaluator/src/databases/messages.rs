//! Converts between protobuf messages and `cirrus-sql`'s types.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::v1::{
    SqlCell, SqlColumn, SqlDatabase, SqlNull, SqlResult, SqlRow, SqlStatement, sql_cell,
};
use cirrus_sql::{Cell, Column, DatabaseId, ImportPart, Parameters, ResultSet, Statement};

/// Returns the database that a message names.
pub fn database_id(database: &SqlDatabase) -> DatabaseId {
    DatabaseId::new(
        database.dbfile,
        database.user.clone(),
        database.dbname.clone(),
    )
}

/// Returns the message that names a database.
pub fn database_message(id: &DatabaseId) -> SqlDatabase {
    SqlDatabase {
        dbfile: id.dbfile,
        user: id.user.clone(),
        dbname: id.dbname.clone(),
    }
}

/// Converts a request's statements, after `cirrus_kv::validate` has checked them.
pub fn statements(statements: &[SqlStatement], scripts: bool) -> Result<Vec<Statement>, Failure> {
    statements
        .iter()
        .map(|one| statement(one, scripts))
        .collect()
}

/// Converts one statement. With `script`, its text may contain several.
pub(crate) fn statement(statement: &SqlStatement, script: bool) -> Result<Statement, Failure> {
    Ok(Statement {
        parameters: parameters(statement)?,
        sql: statement.sql.clone(),
        script,
    })
}

fn parameters(statement: &SqlStatement) -> Result<Parameters, Failure> {
    if statement.named_parameters.is_empty() {
        return Ok(Parameters::Positional(cells(&statement.parameters)?));
    }

    let mut named = Vec::with_capacity(statement.named_parameters.len());
    for parameter in &statement.named_parameters {
        let value = parameter.value.as_ref().ok_or_else(no_kind)?;
        named.push((parameter.name.clone(), cell(value)?));
    }
    Ok(Parameters::Named(named))
}

fn cells(messages: &[SqlCell]) -> Result<Vec<Cell>, Failure> {
    messages.iter().map(cell).collect()
}

fn no_kind() -> Failure {
    Failure::invalid_field(
        "parameters",
        "contains a value without a type; set each value to a null, an integer, a real, a text or \
         a blob",
    )
}

fn cell(cell: &SqlCell) -> Result<Cell, Failure> {
    Ok(match cell.kind.as_ref().ok_or_else(no_kind)? {
        sql_cell::Kind::Null(SqlNull {}) => Cell::Null,
        sql_cell::Kind::Int64(integer) => Cell::Integer(*integer),
        sql_cell::Kind::Double(real) => Cell::Real(*real),
        sql_cell::Kind::Text(text) => Cell::Text(text.clone()),
        sql_cell::Kind::Blob(blob) => Cell::Blob(blob.clone()),
    })
}

fn cell_message(cell: Cell) -> SqlCell {
    let kind = match cell {
        Cell::Null => sql_cell::Kind::Null(SqlNull {}),
        Cell::Integer(integer) => sql_cell::Kind::Int64(integer),
        Cell::Real(real) => sql_cell::Kind::Double(real),
        Cell::Text(text) => sql_cell::Kind::Text(text),
        Cell::Blob(blob) => sql_cell::Kind::Blob(blob),
    };
    SqlCell { kind: Some(kind) }
}

pub(crate) fn column_message(column: Column) -> SqlColumn {
    SqlColumn {
        name: column.name,
        declared_type: column.declared_type.unwrap_or_default(),
    }
}

pub(crate) fn row_message(cells: Vec<Cell>) -> SqlRow {
    SqlRow {
        cells: cells.into_iter().map(cell_message).collect(),
    }
}

/// Converts results for an answer.
pub fn results(results: Vec<ResultSet>) -> Vec<SqlResult> {
    let message = |result: ResultSet| SqlResult {
        columns: result.columns.into_iter().map(column_message).collect(),
        rows: result.rows.into_iter().map(row_message).collect(),
        affected_rows: result.affected_rows,
        last_insert_rowid: result.last_insert_rowid,
    };
    results.into_iter().map(message).collect()
}

/// Converts the results in an answer to `cirrus-sql`'s types.
///
/// # Errors
/// INVALID_FIELD if this version of Cirrus does not know a cell's kind.
pub fn result_sets(results: Vec<SqlResult>) -> Result<Vec<ResultSet>, Failure> {
    results.into_iter().map(result_set).collect()
}

fn result_set(result: SqlResult) -> Result<ResultSet, Failure> {
    let rows = result.rows.into_iter().map(|row| cells(&row.cells));
    Ok(ResultSet {
        columns: result.columns.into_iter().map(column).collect(),
        rows: rows.collect::<Result<_, Failure>>()?,
        affected_rows: result.affected_rows,
        last_insert_rowid: result.last_insert_rowid,
    })
}

fn column(message: SqlColumn) -> Column {
    // In a message, an empty type means that none is declared.
    let has_type = !message.declared_type.is_empty();
    Column {
        name: message.name,
        declared_type: has_type.then_some(message.declared_type),
    }
}

pub(crate) fn import_part(command: &pb::SqlImport) -> ImportPart {
    ImportPart {
        token: command.token,
        page_bytes: command.page_bytes,
        page_count: command.page_count,
        first_page: command.first_page,
        pages: command.pages.clone(),
        schema_version: command.schema_version,
        migration: command.migration,
    }
}
