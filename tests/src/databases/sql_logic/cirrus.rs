//! Runs the statements of SQL logic tests on a cluster.

use crate::sql::execute_request;
use cirrus_client::sql::Connection;
use cirrus_client::{Client, ClientError};
use cirrus_proto::Reason;
use cirrus_proto::v1::{SqlCell, SqlDatabase, SqlQueryRequest, SqlResult, SqlStatement, sql_cell};
use rusqlite::types::Value;
use tokio::runtime::Handle;

use super::words::needs_connection;
use super::{Answer, Rows};

/// A database on a cluster, in which the statements of a test file run.
pub struct CirrusDatabase {
    runtime: Handle,
    client: Client,
    database: SqlDatabase,
    /// Opened by the first statement that needs one.
    connection: Option<Connection>,
}

/// Cirrus' answer to a statement.
pub(super) enum CirrusAnswer {
    /// SQLite's answer, or the message of a Cirrus error other than `SQL_NOT_ALLOWED`. This message
    /// begins with the error's reason.
    Answered(Answer),
    /// The message of a `SQL_NOT_ALLOWED` error.
    NotAllowed(String),
}

impl CirrusDatabase {
    /// Creates a handle for the database, without sending a request. Its methods block, so they
    /// must not run on a thread of the runtime.
    pub fn new(runtime: Handle, client: Client, database: SqlDatabase) -> CirrusDatabase {
        CirrusDatabase {
            runtime,
            client,
            database,
            connection: None,
        }
    }

    /// Runs a statement. Without a connection, sends one that `reads` as a Query, and as an Execute
    /// only if Query refuses it.
    ///
    /// # Errors
    /// If the cluster does not answer, and the outcome is therefore unknown.
    pub(super) fn run(&mut self, sql: &str, reads: bool) -> Result<CirrusAnswer, ClientError> {
        if self.connection.is_some() || needs_connection(sql) {
            let connect = || {
                self.client
                    .database(&self.database.user, &self.database.dbname)
                    .in_dbfile(self.database.dbfile)
                    .connect()
            };
            let answered = self.runtime.block_on(
                self.connection
                    .get_or_insert_with(connect)
                    .send(statement(sql)),
            );
            return asked(answered.map(|result| vec![result]));
        }
        if reads {
            match self.query(sql) {
                Err(error) if must_execute(&error) => {}
                answered => return asked(answered),
            }
        }
        let statements = vec![statement(sql)];
        let answered = self.runtime.block_on(
            self.client
                .raw()
                .send(execute_request(self.database.clone(), statements)),
        );
        asked(answered.map(|answer| answer.results))
    }

    fn query(&self, sql: &str) -> Result<Vec<SqlResult>, ClientError> {
        let database = Some(self.database.clone());
        let request = SqlQueryRequest {
            database,
            statements: vec![statement(sql)],
            ..Default::default()
        };
        Ok(self
            .runtime
            .block_on(self.client.raw().send(request))?
            .results)
    }

    /// Removes the database if it exists.
    pub(super) fn remove(&self) -> Result<(), ClientError> {
        let database = self
            .client
            .database(&self.database.user, &self.database.dbname);
        match self
            .runtime
            .block_on(database.in_dbfile(self.database.dbfile).remove())
        {
            Err(error) if error.reason() == Some(Reason::DatabaseNotFound) => Ok(()),
            removed => removed,
        }
    }
}

fn statement(sql: &str) -> SqlStatement {
    SqlStatement {
        sql: sql.to_owned(),
        ..Default::default()
    }
}

/// Whether Execute must run a query that Query refused. Execute treats a missing database as empty,
/// and accepts the test files' queries that write.
fn must_execute(error: &ClientError) -> bool {
    matches!(
        error.reason(),
        Some(Reason::DatabaseNotFound | Reason::SqlReadOnly)
    )
}

fn asked(answered: Result<Vec<SqlResult>, ClientError>) -> Result<CirrusAnswer, ClientError> {
    let error = match answered {
        Ok(results) => {
            return Ok(CirrusAnswer::Answered(Ok(results
                .last()
                .map(rows)
                .unwrap_or_default())));
        }
        Err(error) => error,
    };
    let sqlite_message = error
        .failure
        .as_ref()
        .and_then(|failure| failure.metadata.get("sqlite_message").cloned());
    match (error.reason(), sqlite_message) {
        (Some(Reason::SqlInvalid | Reason::SqlConstraint), Some(message)) => {
            Ok(CirrusAnswer::Answered(Err(message)))
        }
        (Some(Reason::SqlNotAllowed), _) => Ok(CirrusAnswer::NotAllowed(error.to_string())),
        // The outcome is known: the statement failed.
        (Some(_), _) if !error.outcome_unknown && !error.is_unavailable() => {
            Ok(CirrusAnswer::Answered(Err(error.to_string())))
        }
        _ => Err(error),
    }
}

fn rows(result: &SqlResult) -> Rows {
    let rows = result
        .rows
        .iter()
        .map(|row| row.cells.iter().map(value).collect())
        .collect();
    Rows {
        columns: result.columns.len(),
        rows,
    }
}

fn value(cell: &SqlCell) -> Value {
    match &cell.kind {
        None | Some(sql_cell::Kind::Null(_)) => Value::Null,
        Some(sql_cell::Kind::Int64(integer)) => Value::Integer(*integer),
        Some(sql_cell::Kind::Double(real)) => Value::Real(*real),
        Some(sql_cell::Kind::Text(text)) => Value::Text(text.clone()),
        Some(sql_cell::Kind::Blob(blob)) => Value::Blob(blob.to_vec()),
    }
}
