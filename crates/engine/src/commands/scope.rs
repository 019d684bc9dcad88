//! Finds the keys that a command touches, for routing.

use bytes::Bytes;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Query, query};
use cirrus_proto::routing;
use cirrus_proto::v1::transact_operation::Operation;
use cirrus_proto::v1::{SlotRange, SqlDatabase, TransactOperation, WriteOperation, write_operation};

/// Returns every key that the command names, in order. The router must check that all belong to one shard, since the engine does not know
/// which keys belong to which shard. For a call, these are only the keys in the request: all others that the procedure uses are checked
/// while it runs. SQL commands have no keys (see [`databases`]), and neither do commands for the catalog or for the shard itself.
pub fn keys(command: &Command) -> impl Iterator<Item = &Bytes> {
    let mut more_keys: &[Bytes] = &[];
    let (key, batch, transact) = match &command.kind {
        Some(Kind::Put(put)) => (Some(&put.key), None, None),
        Some(Kind::Delete(delete)) => (Some(&delete.key), None, None),
        Some(Kind::Increment(increment)) => (Some(&increment.key), None, None),
        Some(Kind::Call(call)) => {
            more_keys = &call.more_keys;
            (Some(&call.key), None, None)
        }
        Some(Kind::Batch(batch)) => (None, Some(batch), None),
        Some(Kind::Transact(transact)) => (None, None, Some(transact)),
        Some(
            Kind::UploadLibrary(_)
            | Kind::DeleteLibrary(_)
            | Kind::ActivateLibrary(_)
            | Kind::RollbackLibrary(_)
            | Kind::ScheduleProcedure(_)
            | Kind::DeleteSchedule(_)
            | Kind::RunSchedule(_)
            | Kind::SetLibraryLimits(_)
            | Kind::SqlExecute(_)
            | Kind::SqlRemove(_)
            | Kind::SqlImport(_)
            | Kind::SqlPutSchema(_)
            | Kind::SqlPutSphivedbSettings(_)
            | Kind::SqlUpgrade(_)
            | Kind::RegisterNode(_)
            | Kind::CreateCluster(_)
            | Kind::ChangeLayout(_)
            | Kind::ChangeBackups(_)
            | Kind::RequireCatalog(_)
            | Kind::SplitShard(_)
            | Kind::SweepLeftovers(_)
            | Kind::SweepPages(_)
            | Kind::NoteArchive(_)
            | Kind::Load(_)
            | Kind::RestoreUser(_)
            | Kind::ReplaceRecord(_)
            | Kind::RemoveErased(_)
            | Kind::SweepExpired(_),
        )
        | None => (None, None, None),
    };
    let batch = batch.into_iter().flat_map(|batch| &batch.operations).filter_map(write_key);
    let transact = transact.into_iter().flat_map(|transact| {
        let operations = transact.success.iter().chain(&transact.failure).filter_map(transact_key);
        transact.compare.iter().map(|compare| &compare.key).chain(operations)
    });
    key.into_iter().chain(more_keys).chain(batch).chain(transact)
}

/// Returns every database that the command names: one for an SQL command, any number for a batch. A database belongs to its user's shard.
/// All databases and all [`keys`] of a command must belong to the same shard.
pub fn databases(command: &Command) -> impl Iterator<Item = &SqlDatabase> {
    let (one, batch) = match &command.kind {
        Some(Kind::SqlExecute(command)) => {
            (command.request.as_ref().and_then(|request| request.database.as_ref()), None)
        }
        Some(Kind::SqlRemove(command)) => {
            (command.request.as_ref().and_then(|request| request.database.as_ref()), None)
        }
        Some(Kind::SqlImport(command)) => (command.database.as_ref(), None),
        Some(Kind::SqlUpgrade(command)) => (command.database.as_ref(), None),
        Some(Kind::Batch(batch)) => (None, Some(batch)),
        _ => (None, None),
    };
    one.into_iter().chain(batch.into_iter().flat_map(|batch| &batch.operations).filter_map(write_database))
}

/// Returns the part of the command's first key that determines its shard; `None` for a command without keys.
pub fn routing_key(command: &Command) -> Option<&[u8]> {
    keys(command).next().map(|key| routing::routing_key(key))
}

/// Returns the slots that a shard must have to evaluate the command.
pub fn slots_of_command(command: &Command) -> impl Iterator<Item = SlotRange> {
    let stated = match &command.kind {
        Some(Kind::RequireCatalog(request)) => request.slots,
        Some(Kind::RunSchedule(request)) => request.slots,
        Some(Kind::Load(request)) => request.slots,
        Some(Kind::RestoreUser(request)) => Some(SlotRange::of_user(&request.user)),
        _ => None,
    };
    let of_users = databases(command).map(|database| SlotRange::of_user(&database.user));
    keys(command).map(|key| SlotRange::of_key(key)).chain(of_users).chain(stated)
}

/// Returns the slots that a shard must have to answer the query. A call's other keys are checked while it runs.
pub fn slots_of_query(query: &Query) -> Option<SlotRange> {
    let of_database = |database: &Option<SqlDatabase>| Some(SlotRange::of_user(&database.as_ref()?.user));
    match query.kind.as_ref()? {
        query::Kind::Get(request) => Some(SlotRange::of_key(&request.key)),
        query::Kind::Call(request) => Some(SlotRange::of_key(&request.key)),
        query::Kind::SqlQuery(request) => of_database(&request.database),
        query::Kind::SqlDescribe(request) => of_database(&request.database),
        query::Kind::Scan(request) => request.slots,
        query::Kind::SqlList(request) => request.slots,
        query::Kind::ScheduleProgress(request) => request.slots,
        query::Kind::ListLibraries(_)
        | query::Kind::GetLibrary(_)
        | query::Kind::ListLibraryVersions(_)
        | query::Kind::ListSchedules(_)
        | query::Kind::SqlGetSchema(_)
        | query::Kind::SqlListSchemas(_)
        | query::Kind::SqlGetSphivedbSettings(_) => None,
    }
}

fn write_key(operation: &WriteOperation) -> Option<&Bytes> {
    Some(match operation.operation.as_ref()? {
        write_operation::Operation::Put(put) => &put.key,
        write_operation::Operation::Delete(delete) => &delete.key,
        write_operation::Operation::Increment(increment) => &increment.key,
        write_operation::Operation::Sql(_) => return None,
    })
}

fn write_database(operation: &WriteOperation) -> Option<&SqlDatabase> {
    match operation.operation.as_ref()? {
        write_operation::Operation::Sql(request) => request.database.as_ref(),
        _ => None,
    }
}

fn transact_key(operation: &TransactOperation) -> Option<&Bytes> {
    Some(match operation.operation.as_ref()? {
        Operation::Get(get) => &get.key,
        Operation::Put(put) => &put.key,
        Operation::Delete(delete) => &delete.key,
        Operation::Increment(increment) => &increment.key,
    })
}
