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
use cirrus_proto::v1::SqlResult;
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Value};

use self::request::ParsedRequest;
use super::pure::{Context, PureFunction, Returned};
use super::{Access, Answer, MANY, Operation, Raised, expect_text, one};
use crate::databases::{SqlDatabases, SqlRequest};

pub(crate) const OPERATIONS: &[Operation] = &[
    Operation {
        table: Some("sql"),
        name: "exec",
        arguments: 2..=MANY,
        returns: 1,
        run: execute,
    },
    Operation {
        table: Some("sql"),
        name: "query",
        arguments: 2..=MANY,
        returns: 1,
        run: query,
    },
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

fn execute(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    run(access, lua, arguments, false)
}

fn query(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    run(access, lua, arguments, true)
}

fn run(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value], read_only: bool) -> Answer {
    let Some(sql) = &mut access.sql else {
        return Err(Raised::Misuse("there are no databases here".to_owned()));
    };
    if sql.others_wait {
        access.budget.exhaust();
        return Err(out_of_time());
    }
    let ParsedRequest {
        database,
        statements,
        is_list,
    } = ParsedRequest::read(
        lua,
        sql.context,
        access.transaction.limits(),
        sql.key,
        arguments,
    )?;
    if access.trace.is_some() {
        access.described = Some(request::description(&database, &statements));
    }
    access.scope.check_database(&database, !read_only)?;
    if !read_only && access.transaction.is_read_only() {
        let problem = "a read-only procedure cannot change databases; sql.query reads them";
        return Err(Failure::new(Reason::ReadOnly, problem).into());
    }
    let request = SqlRequest {
        database: &database,
        statements: &statements,
        read_only,
        cpu: access.budget.left(),
        killed: access.budget.killed(),
    };
    // A script may pass an empty list, but a request needs at least one statement.
    if statements.is_empty() {
        return one(rows::Tables::new(lua, sql.context).answer(Vec::new(), is_list, read_only)?);
    }
    let outcome = sql.databases.run(access.transaction, request);
    access.budget.give_back(outcome.upgrade);
    let results = match outcome.results {
        Ok(results) => results,
        Err(failure) if failure.reason == Reason::CallTimeout => {
            access.budget.exhaust();
            return Err(out_of_time());
        }
        // Catching this error does not keep the call alive, since every later interrupt raises it
        // again.
        Err(failure) if failure.reason == Reason::SqlKilled => return Err(out_of_time()),
        // The database may only seem to lack its tables. A run that goes on finds the other
        // databases that it needs, too.
        Err(_) if access.transaction.is_discarded() => vec![SqlResult::default(); statements.len()],
        Err(failure) => return Err(failure.into()),
    };
    one(rows::Tables::new(lua, sql.context).answer(results, is_list, read_only)?)
}

fn out_of_time() -> Raised {
    Raised::Lua(mlua::Error::runtime("out of CPU time"))
}

fn blob(_: &Context, lua: &Lua, arguments: &[Value]) -> Result<Returned, Raised> {
    let bytes = expect_text(lua, "bytes", &arguments[0])?;
    Ok(Returned::Value(Value::Buffer(lua.create_buffer(bytes)?)))
}
