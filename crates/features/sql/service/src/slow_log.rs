//! Describes a slow request's statements for the log, without their values.

use cirrus_gateway::slow_log::{Details, Subject, listed};
use cirrus_proto::internal::v1::{command, query};
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::write_operation::Operation;
use cirrus_proto::v1::{SqlStatement, WriteOperation};
use cirrus_sql::DoubleQuotes;
use cirrus_sql::text::normalize;

/// Adds the statements of a request that has any.
pub fn describe_slow_request(subject: Subject<'_>, details: &mut Details) {
    details.sql = match subject {
        Subject::Command(command) => command.kind.as_ref().and_then(sql_of_command),
        Subject::Query(query) => match &query.kind {
            Some(query::Kind::SqlQuery(request)) => {
                sql_of(&request.statements, DoubleQuotes::Names)
            }
            _ => None,
        },
        Subject::Sql(_, statements) => sql_of(statements, DoubleQuotes::Names),
        Subject::Handler(_) | Subject::Key(_) => None,
    };
}

fn sql_of_command(kind: &command::Kind) -> Option<String> {
    match kind {
        command::Kind::SqlExecute(execute) => {
            // Only SPHiveDB's clients send scripts.
            let quotes = DoubleQuotes::with_strings_if(execute.scripts);
            sql_of(&execute.request.as_ref()?.statements, quotes)
        }
        command::Kind::SqlRun(run) => match run.action.as_ref()? {
            Action::Statement(statement) => Some(normalize(&statement.sql, DoubleQuotes::Names)),
            Action::Describe(sql) => Some(normalize(sql, DoubleQuotes::Names)),
            Action::Close(_) => None,
        },
        command::Kind::SqlOneShotBatch(batch) => sql_of(&batch.statements, DoubleQuotes::Names),
        command::Kind::Batch(batch) => {
            let statements = batch.operations.iter().flat_map(statements_of);
            sql_of(statements, DoubleQuotes::Names)
        }
        _ => None,
    }
}

fn statements_of(write: &WriteOperation) -> &[SqlStatement] {
    match &write.operation {
        Some(Operation::Sql(request)) => &request.statements,
        _ => &[],
    }
}

fn sql_of<'s>(
    statements: impl IntoIterator<Item = &'s SqlStatement>,
    quotes: DoubleQuotes,
) -> Option<String> {
    let texts = statements
        .into_iter()
        .map(|statement| normalize(&statement.sql, quotes));
    listed(texts)
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::SqlExecute;
    use cirrus_proto::v1::SqlExecuteRequest;

    use super::*;

    #[test]
    fn double_quotes_of_sphivedb_count_as_values() {
        let statement = SqlStatement {
            sql: "SELECT \"secret\"".to_owned(),
            ..SqlStatement::default()
        };
        let request = SqlExecuteRequest {
            statements: vec![statement],
            ..SqlExecuteRequest::default()
        };
        let kind = command::Kind::SqlExecute(SqlExecute {
            request: Some(request),
            scripts: true,
            types_as_written: true,
        });
        assert_eq!(sql_of_command(&kind).as_deref(), Some("SELECT ?"));
    }
}
