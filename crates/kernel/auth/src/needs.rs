//! Turns the rights that commands and queries state in their descriptions into the actions and
//! resources of rules.

use cirrus_kv::{Right, describe, describe_query};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Command, Query};
use cirrus_proto::v1::{CallRequest, SqlDatabase};

use crate::schema_changes::{may_change_schema, script_may_change_schema};
use crate::{Action, Resource};

/// Decides about one need.
pub type Check<'c> = &'c mut dyn FnMut(Action, Resource<'_>) -> Result<(), Failure>;

/// Checks everything that a client's command needs.
///
/// # Errors
/// The first error of `check`.
pub fn of_command(command: &Command, check: Check<'_>) -> Result<(), Failure> {
    describe(command).rights(&mut |right| of_right(right, check))
}

/// Checks everything that a client's query needs.
///
/// # Errors
/// The first error of `check`.
pub fn of_query(query: &Query, check: Check<'_>) -> Result<(), Failure> {
    of_right(describe_query(query).right, check)
}

/// Checks what it takes to read databases with the caller's own SQL.
///
/// # Errors
/// The first error of `check`.
pub fn of_sql_query(databases: Resource<'_>, check: Check<'_>) -> Result<(), Failure> {
    check(Action::Read, databases)?;
    check(Action::Sql, databases)
}

/// Checks what one right takes.
///
/// # Errors
/// The first error of `check`.
pub fn of_right(right: Right<'_>, check: Check<'_>) -> Result<(), Failure> {
    match right {
        Right::ReadKey(key) => check(Action::Read, Resource::Key(key)),
        Right::WriteKey(key) => check(Action::Write, Resource::Key(key)),
        Right::ReadPrefix(prefix) => check(Action::Read, Resource::Prefix(prefix)),
        Right::WritePrefix(prefix) => check(Action::Write, Resource::Prefix(prefix)),
        Right::ReadDatabase(named) => check(Action::Read, database(named)?),
        Right::WriteDatabase(named) => check(Action::Write, database(named)?),
        Right::ListDatabases(dbname) => check(Action::Read, Resource::Databases(dbname)),
        Right::QueryDatabase(named) => of_sql_query(database(named)?, check),
        Right::QueryDatabases(dbname) => of_sql_query(Resource::Databases(dbname), check),
        Right::SendSql {
            database: named,
            statements,
            are_scripts,
        } => {
            let resource = database(named)?;
            check(Action::Sql, resource)?;

            let is_ddl = if are_scripts {
                script_may_change_schema
            } else {
                may_change_schema
            };
            if statements.iter().any(|statement| is_ddl(&statement.sql)) {
                check(Action::Ddl, resource)?;
            }
            Ok(())
        }
        Right::ChangeTables(named) => check(Action::Ddl, database(named)?),
        Right::ListUsers => check(Action::Read, Resource::AllData(None)),
        Right::DeleteUser(user) => {
            let resource = Resource::AllData(Some(user));
            check(Action::Write, resource)?;
            // As for the removal of a database. The reply shows what the user had.
            check(Action::Read, resource)?;
            check(Action::Ddl, resource)
        }
        Right::Call { request, read_only } => of_call(request, read_only, check),
        Right::Internal(what) => check(Action::Access, Resource::Request(what)),
    }
}

/// Checks what a call needs. `read_only` says whether it cannot write.
///
/// # Errors
/// The first error of `check`.
pub fn of_call(call: &CallRequest, read_only: bool, check: Check<'_>) -> Result<(), Failure> {
    if call.eval.is_some() {
        return of_eval(call, check);
    }

    // These show what the procedure reads and writes, or bring back code that was replaced for a
    // reason.
    if call.dry_run || call.trace || call.procedure.contains('@') {
        check(
            Action::Upload,
            Resource::Request("a dry run, a trace, or a call to a chosen version"),
        )?;
    }
    let mut keys = [&call.key].into_iter().chain(&call.more_keys);
    keys.try_for_each(|key| {
        check(
            Action::Call,
            Resource::Call {
                procedure: &call.procedure,
                key,
                read_only,
            },
        )
    })
}

/// Checks what it takes to send Lua code with a call. What the code does is decided while it runs.
fn of_eval(call: &CallRequest, check: Check<'_>) -> Result<(), Failure> {
    let eval = Resource::Eval {
        key: &call.key,
        dry_run: call.dry_run,
    };
    // Otherwise, whoever may send Redis's scripts would gain a second API. This right
    // also puts the request into the default audit log, but without its code, which
    // may contain data that an erasure must remove.
    check(Action::Upload, eval)?;

    let mut keys = [&call.key].into_iter().chain(&call.more_keys);
    keys.try_for_each(|key| check(Action::Call, Resource::Script(key)))
}

/// Returns a request's database as a resource.
///
/// # Errors
/// INVALID_FIELD if the request names none.
pub fn database(database: Option<&SqlDatabase>) -> Result<Resource<'_>, Failure> {
    cirrus_kv::named_database(database)
        .map(|database| Resource::Database(&database.user, &database.dbname))
}
