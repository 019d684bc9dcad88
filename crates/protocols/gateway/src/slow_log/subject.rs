//! Describes a request for the log, without its keys and values. However large the request is, the
//! description is short.

use bytes::Bytes;
use cirrus_diagnosis::{HandlerRun, short_name};
use cirrus_kv::{Scope, describe, describe_query};
use cirrus_proto::internal::v1::{Command, Query, command, query};
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::write_operation::Operation;
use cirrus_proto::v1::{RedisUnit, SqlDatabase, SqlStatement, WriteOperation};
use cirrus_redis_commands::inspection::first_command_name;
use cirrus_redis_commands::request;
use cirrus_sql::DoubleQuotes;
use cirrus_sql::text::normalize;

use crate::parsing::LARGE_REQUEST_BYTES;

/// Of a request's statements or Redis commands, only this many are shown.
const ITEMS_MAX: usize = 5;

/// What a request asks for.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'r> {
    Command(&'r Command),
    Query(&'r Query),
    Handler(&'r HandlerRun<'r>),
    /// A read of one key.
    Key(&'r Bytes),
    /// Work on one database, or on many, with the statements that it has.
    Sql(Option<&'r SqlDatabase>, &'r [SqlStatement]),
}

/// The fields of a line that depend on its subject.
#[derive(Default)]
pub(super) struct Details {
    pub(super) user: Option<String>,
    pub(super) slot: Option<u32>,
    pub(super) dbname: Option<String>,
    pub(super) procedure: Option<String>,
    pub(super) command: Option<String>,
    pub(super) sql: Option<String>,
}

impl Subject<'_> {
    pub(super) fn details(self) -> Details {
        match self {
            Subject::Command(command) => of_command(command),
            Subject::Query(query) => of_query(query),
            Subject::Handler(run) => Details {
                procedure: Some(shortened(run.procedure.as_bytes())),
                ..of_scope(Scope::Keys(run.key, &[]))
            },
            Subject::Key(key) => of_scope(Scope::Keys(key, &[])),
            Subject::Sql(database, statements) => Details {
                sql: sql_of(statements, DoubleQuotes::Names),
                ..of_scope(Scope::Database(database))
            },
        }
    }
}

fn of_scope(scope: Scope<'_>) -> Details {
    let user = scope.user();
    // A key without a hash tag is its own user, and may be a secret, such as a session's id.
    let is_whole_key = scope
        .keys()
        .next()
        .is_some_and(|key| key.len() == user.len());
    let has_user = !user.is_empty() && !is_whole_key;
    let database = scope.databases().next();
    Details {
        user: has_user.then(|| shortened(user)),
        slot: scope.slots().next().map(|slots| slots.first),
        dbname: database.map(|database| shortened(database.dbname.as_bytes())),
        ..Details::default()
    }
}

fn of_command(command: &Command) -> Details {
    let mut details = of_scope(describe(command).scope());
    match &command.kind {
        Some(command::Kind::Call(call)) => {
            details.procedure = Some(shortened(call.procedure.as_bytes()));
        }
        Some(command::Kind::Redis(request)) => details.command = redis_commands(&request.units),
        Some(command::Kind::ChangeItem(change)) => {
            let mode = change.mode().as_str_name();
            details.command = Some(mode.trim_start_matches("ITEM_MODE_").to_owned());
        }
        Some(other) => details.sql = sql_of_command(other),
        None => {}
    }
    details
}

fn of_query(query: &Query) -> Details {
    let mut details = of_scope(describe_query(query).scope);
    match &query.kind {
        Some(query::Kind::Call(call)) => {
            details.procedure = Some(shortened(call.procedure.as_bytes()));
        }
        Some(query::Kind::SqlQuery(request)) => {
            details.sql = sql_of(&request.statements, DoubleQuotes::Names);
        }
        Some(query::Kind::Scan(scan)) => {
            details.user = of_scope(Scope::Keys(&scan.prefix, &[])).user;
        }
        _ => {}
    }
    details
}

fn sql_of_command(kind: &command::Kind) -> Option<String> {
    match kind {
        command::Kind::SqlExecute(execute) => {
            // Only SPHiveDB's clients send scripts.
            let quotes = if execute.scripts {
                DoubleQuotes::NamesOrStrings
            } else {
                DoubleQuotes::Names
            };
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

fn redis_commands(units: &[RedisUnit]) -> Option<String> {
    let commands = units
        .iter()
        .flat_map(|unit| std::iter::successors(Some(unit.commands.clone()), after_first_command));
    listed(commands.map(|commands| first_command_name(&commands)))
}

/// Returns the remaining commands, if there are any. Large ones are not split, since nobody would
/// pay for that.
fn after_first_command(commands: &Bytes) -> Option<Bytes> {
    if commands.len() >= LARGE_REQUEST_BYTES {
        return None;
    }
    let mut rest = commands.clone();
    request::take(&mut rest).ok()?;
    (!rest.is_empty()).then_some(rest)
}

/// Joins the first items. Returns `None` if there are none.
fn listed(mut items: impl Iterator<Item = String>) -> Option<String> {
    let mut shown: Vec<String> = items.by_ref().take(ITEMS_MAX).collect();
    if items.next().is_some() {
        shown.push("…".to_owned());
    }
    (!shown.is_empty()).then(|| shown.join("; "))
}

/// Does not escape the name, since the log does that.
fn shortened(name: &[u8]) -> String {
    String::from_utf8_lossy(&short_name(name)).into_owned()
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::SqlExecute;
    use cirrus_proto::v1::SqlExecuteRequest;

    use super::*;

    #[test]
    fn only_the_hash_tag_of_a_key_is_named() {
        let user_of = |key: &'static str| Subject::Key(&Bytes::from(key)).details().user;
        assert_eq!(user_of("{ada}:secret").as_deref(), Some("ada"));
        assert_eq!(user_of("{o'hara}:secret").as_deref(), Some("o'hara"));
        assert_eq!(user_of("session:secret"), None);
    }

    #[test]
    fn the_first_redis_commands_are_named_without_their_arguments() {
        let unit = RedisUnit {
            commands: "*2\r\n$3\r\nget\r\n$6\r\nsecret\r\nDEL secret\r\n"
                .repeat(3)
                .into(),
            ..RedisUnit::default()
        };
        assert_eq!(
            redis_commands(&[unit]).as_deref(),
            Some("GET; DEL; GET; DEL; GET; …")
        );
    }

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
