//! Answers the commands that carry a whole transaction of a client's connection.

use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    Done, Reply, SqlOneShotBatch, SqlOneShotResults, SqlOneShotStatement, reply,
};
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{SqlConnection, SqlRunResponse, SqlStatement};
use cirrus_sql::OneShotOutcome;
use cirrus_sql::text::is_query;

use super::SqlCommands;
use super::messages::results;

/// The reply with which the executor declines.
const DECLINED: reply::Kind = reply::Kind::Done(Done {});

/// Returns a command's statement, as a list. It is empty if the command has none.
pub(crate) fn statements_of(command: &SqlOneShotStatement) -> &[SqlStatement] {
    let action = command
        .request
        .as_ref()
        .and_then(|request| request.action.as_ref());
    match action {
        Some(Action::Statement(statement)) => std::slice::from_ref(statement),
        _ => &[],
    }
}

/// Whether this reply to a single statement is its outcome, and is stored under its request id. A
/// declined statement runs again on a private copy.
pub(crate) fn is_outcome(reply: &Reply) -> bool {
    matches!(reply.kind, Some(reply::Kind::SqlRun(_)))
}

/// Whether the reply to a batch is stored under its request id. That holds even if it is declined:
/// its statements then run under other ids, so a late attempt must not run them, too. Only a batch
/// of queries can safely run again, and keeps its rows out of the log.
pub(crate) fn may_write(batch: &SqlOneShotBatch) -> bool {
    match &batch.statements[..] {
        [_begin, between @ .., _commit] => {
            !between.iter().all(|statement| is_query(&statement.sql))
        }
        _ => true,
    }
}

impl SqlCommands {
    /// Runs a connection's statements from BEGIN to COMMIT, or declines.
    pub(crate) fn one_shot_batch(
        &mut self,
        batch: &SqlOneShotBatch,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let Some(connection) = &batch.connection else {
            return Err(Failure::invalid_internal_field("connection", "must be set"));
        };
        let database = batch.database.as_ref();

        match self.run_one_shot(database, connection, &batch.statements, transaction)? {
            OneShotOutcome::Committed {
                results: result_sets,
                connection,
            } => Ok(reply::Kind::SqlOneShotBatch(Box::new(SqlOneShotResults {
                connection: Some(connection),
                results: results(result_sets),
            }))),
            OneShotOutcome::Violated { .. } | OneShotOutcome::Declined => Ok(DECLINED),
        }
    }

    /// Runs a connection's statement that commits by itself, or declines.
    pub(crate) fn one_shot_statement(
        &mut self,
        command: &SqlOneShotStatement,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let Some(request) = &command.request else {
            return Err(Failure::invalid_internal_field("request", "must be set"));
        };
        let new_connection = SqlConnection::default();
        let connection = request.connection.as_ref().unwrap_or(&new_connection);
        let database = request.database.as_ref();

        let outcome =
            self.run_one_shot(database, connection, statements_of(command), transaction)?;
        let response = match outcome {
            OneShotOutcome::Committed {
                results: result_sets,
                connection,
            } => SqlRunResponse {
                connection: Some(connection),
                result: results(result_sets).pop(),
                ..Default::default()
            },
            OneShotOutcome::Violated {
                failure,
                connection,
            } => SqlRunResponse {
                connection: Some(connection),
                failure: Some(failure.into()),
                ..Default::default()
            },
            OneShotOutcome::Declined => return Ok(DECLINED),
        };
        Ok(reply::Kind::SqlRun(Box::new(response)))
    }
}
