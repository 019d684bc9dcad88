//! The rights that commands and queries need.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Command, Query, command, query};
use cirrus_proto::v1::transact_operation::Operation as Step;
use cirrus_proto::v1::write_operation::Operation;
use cirrus_proto::v1::{CallRequest, SqlDatabase};

use crate::{Action, Resource};

/// Decides about one need.
pub type Check<'c> = &'c mut dyn FnMut(Action, Resource<'_>) -> Result<(), Failure>;

/// Checks everything that a client's command needs. Whatever returns stored data also needs the right to read it.
///
/// # Errors
/// The first error of `check`.
pub fn of_command(command: &Command, check: Check<'_>) -> Result<(), Failure> {
    use command::Kind;
    match &command.kind {
        Some(Kind::Put(put)) => write(&put.key, put.condition.is_some(), check),
        Some(Kind::Delete(delete)) => write(&delete.key, delete.condition.is_some(), check),
        Some(Kind::Increment(increment)) => both(Resource::Key(&increment.key), check),
        Some(Kind::Batch(batch)) => {
            batch.operations.iter().flat_map(|step| &step.operation).try_for_each(|step| match step {
                Operation::Put(put) => write(&put.key, put.condition.is_some(), check),
                Operation::Delete(delete) => write(&delete.key, delete.condition.is_some(), check),
                Operation::Increment(increment) => both(Resource::Key(&increment.key), check),
                Operation::Sql(request) => both(database(request.database.as_ref())?, check),
            })
        }
        Some(Kind::Transact(transact)) => {
            transact.compare.iter().try_for_each(|compare| check(Action::Read, Resource::Key(&compare.key)))?;
            transact.success.iter().chain(&transact.failure).flat_map(|step| &step.operation).try_for_each(|step| {
                match step {
                    Step::Get(get) => check(Action::Read, Resource::Key(&get.key)),
                    Step::Put(put) => write(&put.key, put.condition.is_some(), check),
                    Step::Delete(delete) => write(&delete.key, delete.condition.is_some(), check),
                    Step::Increment(increment) => both(Resource::Key(&increment.key), check),
                }
            })
        }
        Some(Kind::Call(call)) => of_call(call, false, check),
        Some(Kind::SqlExecute(_)) => both(database(cirrus_engine::databases(command).next())?, check),
        Some(Kind::SqlRemove(_) | Kind::SqlImport(_)) => {
            check(Action::Write, database(cirrus_engine::databases(command).next())?)
        }
        _ => check(Action::Access, Resource::Request("a command of the cluster itself")),
    }
}

/// Checks everything that a client's query needs.
///
/// # Errors
/// The first error of `check`.
pub fn of_query(query: &Query, check: Check<'_>) -> Result<(), Failure> {
    use query::Kind;
    match &query.kind {
        Some(Kind::Get(get)) => check(Action::Read, Resource::Key(&get.key)),
        Some(Kind::Scan(scan)) => check(Action::Read, Resource::Prefix(&scan.prefix)),
        Some(Kind::Call(call)) => of_call(call, true, check),
        Some(Kind::SqlQuery(request)) => check(Action::Read, database(request.database.as_ref())?),
        Some(Kind::SqlDescribe(request)) => check(Action::Read, database(request.database.as_ref())?),
        Some(Kind::SqlList(list)) => {
            check(Action::Read, Resource::Databases(list.request.as_ref().and_then(|list| list.dbname.as_deref())))
        }
        _ => check(Action::Access, Resource::Request("a query of the cluster itself")),
    }
}

fn of_call(call: &CallRequest, read_only: bool, check: Check<'_>) -> Result<(), Failure> {
    // These show what the procedure reads and writes, or bring back code that was replaced for a reason.
    if call.dry_run || call.trace || call.procedure.contains('@') {
        check(Action::Upload, Resource::Request("a dry run, a trace, or a call to a chosen version"))?;
    }
    let mut keys = [&call.key].into_iter().chain(&call.more_keys);
    keys.try_for_each(|key| check(Action::Call, Resource::Call { procedure: &call.procedure, key, read_only }))
}

fn write(key: &[u8], has_condition: bool, check: Check<'_>) -> Result<(), Failure> {
    if has_condition { both(Resource::Key(key), check) } else { check(Action::Write, Resource::Key(key)) }
}

fn both(resource: Resource<'_>, check: Check<'_>) -> Result<(), Failure> {
    check(Action::Write, resource)?;
    check(Action::Read, resource)
}

/// Returns a request's database as a resource.
///
/// # Errors
/// INVALID_FIELD if the request names none.
pub fn database(database: Option<&SqlDatabase>) -> Result<Resource<'_>, Failure> {
    cirrus_engine::named_database(database).map(|database| Resource::Database(&database.user, &database.dbname))
}

/// Returns the longest prefix that all keys with `start <= key < end` have. An empty `end` stands for no end.
pub fn common_prefix<'k>(start: &'k [u8], end: &[u8]) -> &'k [u8] {
    let shared = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    let (rest, end) = (&start[shared..], &end[shared..]);
    let highest = |bytes: &[u8]| bytes.iter().take_while(|byte| **byte == u8::MAX).count();
    match (rest, end) {
        ([last, after @ ..], [next]) if last.checked_add(1) == Some(*next) => &start[..shared + 1 + highest(after)],
        (_, []) if shared == 0 => &start[..highest(start)],
        _ => &start[..shared],
    }
}
