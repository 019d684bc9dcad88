//! `sql.*`: access to SQLite databases, in the same transaction as its keys.
//!
//! | call | result |
//! | --- | --- |
//! | `sql.exec(database, statement, …)` | `{affected_rows=, last_insert_rowid=, rows={…}}`, with the parameters bound to `?` |
//! | `sql.exec(database, {statement, {statement, …}, …})` | a list of such results; either all statements take effect, or none does |
//! | `sql.query(database, statement, …)` | the rows of a statement that only reads; for a list of statements, a list with the rows of each |
//! | `sql.blob(bytes)` | a buffer, which is bound as a blob, since strings are bound as text |
//!
//! A database is named by its dbname, or by `{dbname=, dbfile=, user=}`. The default user is the
//! part of the call's key that determines its shard: the hash tag, or else the whole key.
//! `request.rs` converts values to parameters, and `rows.rs` converts cells to Lua.
//!
//! The statements' changes are part of the call's transaction. A failed request raises an error
//! that `pcall` can catch, and undoes its own changes. Statements share the call's CPU time, and
//! end when the call is killed.

mod request;
mod rows;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::v1::SqlResult;
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Value};

use self::request::ParsedRequest;
use super::pure::{Context, PureFunction, Returned};
use super::{Access, Answer, MANY, Operation, Raised, expect_text, one};
use crate::databases::{SqlDatabases, SqlRequest};
use crate::vm::budget::CpuBudget;
use crate::vm::value_stack;

pub(crate) const OPERATIONS: &[Operation] = &[
    Operation::in_table("sql", "exec", 2..=MANY, execute),
    Operation::in_table("sql", "query", 2..=MANY, query),
];

pub(super) const FUNCTIONS: &[PureFunction] = &[PureFunction {
    table: Some("sql"),
    name: "blob",
    arguments: 1..=1,
    run: blob,
}];

/// The databases that a call can use, and the facts about the call that its SQL requests need.
pub struct Sql<'a> {
    /// Runs the requests.
    pub databases: &'a mut dyn SqlDatabases,
    /// Needed to create Lua values, and to check the call's limits.
    pub context: &'a Context,
    /// The call's key, which determines the default user; `None` outside a call.
    pub key: Option<&'a Bytes>,
    /// Whether other tasks are waiting for the call's thread. If so, the call is stopped at its
    /// first SQL request and repeated on a separate thread, since SQL could keep this one busy for
    /// too long.
    pub others_wait: bool,
}

/// The function with which a script has made a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// `sql.exec`: statements may write, and each result says what was changed.
    Execute,
    /// `sql.query`: statements only read, and each result is just the rows.
    Query,
}

fn execute(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    run(access, lua, arguments, Mode::Execute)
}

fn query(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    run(access, lua, arguments, Mode::Query)
}

/// Parses a script's request, checks that the call may make it, runs it, and converts its results.
fn run(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value], mode: Mode) -> Answer {
    let Some(sql) = &mut access.sql else {
        return Err(Raised::Misuse(
            "SQL databases are not available in this context; use sql.query and sql.exec inside a \
             procedure"
                .to_owned(),
        ));
    };
    // SQL could keep this thread busy for too long. A call that runs out of time here is repeated
    // on a thread of its own.
    if sql.others_wait {
        access.budget.exhaust();
        return Err(out_of_time());
    }

    let limits = access.transaction.limits();
    let parsed = ParsedRequest::read(lua, sql.context, limits, sql.key, arguments)?;
    if access.trace.is_some() {
        access.described = Some(request::description(&parsed.database, &parsed.statements));
    }

    let writes = mode == Mode::Execute;
    access.scope.check_database(&parsed.database, writes)?;
    access
        .scope
        .check_statements(&parsed.database, &parsed.statements)?;
    if writes && access.transaction.is_read_only() {
        let problem = "a read-only procedure cannot change databases; use sql.query to read";
        return Err(Failure::new(Reason::ReadOnly, problem).into());
    }

    let results = run_statements(sql, access.transaction, access.budget, &parsed, mode)?;
    let context = sql.context;
    let converted: Value = value_stack::build(lua, |builder| {
        let mut tables = rows::Tables::new(builder, context, mode);
        if parsed.is_list {
            tables.push_all_results(results)?;
        } else {
            tables.push_single_result(results)?;
        }
        builder.pop()
    })?;
    one(converted)
}

/// Runs a request's statements within the call's remaining CPU time. Returns a result for each.
fn run_statements(
    sql: &mut Sql<'_>,
    transaction: &mut Transaction<'_>,
    budget: &CpuBudget,
    parsed: &ParsedRequest,
    mode: Mode,
) -> Result<Vec<SqlResult>, Raised> {
    // A script may pass an empty list, but a request needs at least one statement.
    if parsed.statements.is_empty() {
        return Ok(Vec::new());
    }

    let request = SqlRequest {
        database: &parsed.database,
        statements: &parsed.statements,
        read_only: mode == Mode::Query,
        cpu: budget.left(),
        killed: budget.killed(),
    };
    let outcome = sql.databases.run(transaction, request);
    // The call is not charged for upgrading the database's schema.
    budget.give_back(outcome.upgrade);

    match outcome.results {
        Ok(results) => Ok(results),
        Err(failure) if failure.reason == Reason::CallTimeout => {
            budget.exhaust();
            Err(out_of_time())
        }
        // Catching this error does not keep the call alive, since every later interrupt raises it
        // again.
        Err(failure) if failure.reason == Reason::SqlKilled => Err(out_of_time()),
        // What the run waits for is known, so this ends the script.
        Err(failure) if failure.is_deferred() => Err(failure.into()),
        Err(failure) if transaction.scheduling().needs_prefetch() => Err(failure.into()),
        // This run will be repeated, and the database may only seem to lack its tables. Given empty
        // results, the run goes on, and finds the other databases that it needs, too.
        Err(_) if transaction.is_discarded() => {
            Ok(vec![SqlResult::default(); parsed.statements.len()])
        }
        Err(failure) => Err(with_dbname_hint(failure, &parsed.database.dbname).into()),
    }
}

/// A mistyped dbname names an empty database, so SQLite only reports a missing table.
fn with_dbname_hint(mut failure: Failure, dbname: &str) -> Failure {
    if failure.reason == Reason::SqlInvalid && failure.message.contains("no such table: ") {
        failure.message += &format!(
            " in the database {dbname:?}; check the dbname, and that its schema has this table"
        );
    }
    failure
}

fn out_of_time() -> Raised {
    Raised::Lua(mlua::Error::runtime(
        "out of CPU time; do less work in each call",
    ))
}

/// `sql.blob(bytes)`: returns a buffer, which statements bind as a blob instead of as text.
fn blob(_: &Context, lua: &Lua, arguments: &[Value]) -> Result<Returned, Raised> {
    let bytes = expect_text(lua, "bytes", &arguments[0])?;
    Ok(Returned::Value(Value::Buffer(lua.create_buffer(bytes)?)))
}
