//! Describes a command for the log, so that the history says where each change came from.

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{Command, CommandRecord, SecurityRecord};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::Cause;

use crate::{databases, keys, sessions};

/// Returns a command's record, without the procedure and the number of effects. It shares the command's memory.
pub fn record_of(command: &Command) -> CommandRecord {
    let mut record = CommandRecord { cause: cause(command).into(), ..CommandRecord::default() };
    if let Some(caller) = command.caller.as_ref().filter(|caller| !caller.is_anonymous()) {
        record.caller = caller.label();
    }
    if let Some(id) = sessions::request_id(command) {
        (record.client_id, record.sequence) = (id.client_id.clone(), id.sequence);
    }
    if let Some(key) = keys(command).next() {
        record.routing_key = key.slice_ref(routing_key(key));
    } else if let Some(database) = databases(command).next() {
        (record.routing_key, record.dbfile) = (database.user.clone(), database.dbfile);
        record.dbname.clone_from(&database.dbname);
    } else if let Some(Kind::RestoreUser(step)) = &command.kind {
        record.routing_key = step.user.clone();
        if matches!(step.step, Some(Step::Publish(_))) {
            (record.sequence, record.restored_to) = (step.token, step.moment);
        }
    }
    record
}

/// Returns the kind of a command, as the history names it.
pub fn cause(command: &Command) -> Cause {
    let Some(kind) = &command.kind else { return Cause::Unspecified };
    match kind {
        Kind::Put(_) => Cause::Put,
        Kind::Delete(_) => Cause::Delete,
        Kind::Increment(_) => Cause::Increment,
        Kind::Batch(_) => Cause::Batch,
        Kind::Transact(_) => Cause::Transact,
        Kind::Call(_) => Cause::Call,
        Kind::RunSchedule(_) => Cause::Schedule,
        Kind::SqlExecute(_) => Cause::Sql,
        Kind::SqlImport(_) => Cause::SqlImport,
        Kind::SqlRemove(_) => Cause::SqlRemove,
        Kind::SqlUpgrade(_) => Cause::SqlUpgrade,
        Kind::SweepExpired(_) | Kind::SweepPages(_) => Cause::Expiry,
        Kind::Load(_) | Kind::RestoreUser(_) => Cause::Restore,
        Kind::RemoveErased(_) => Cause::Delete,
        // A restore needs the roles and the erasures.
        Kind::ReplaceRecord(request) if request.record() != SecurityRecord::Secrets => Cause::Definition,
        Kind::UploadLibrary(_)
        | Kind::DeleteLibrary(_)
        | Kind::ActivateLibrary(_)
        | Kind::RollbackLibrary(_)
        | Kind::SetLibraryLimits(_)
        | Kind::ScheduleProcedure(_)
        | Kind::DeleteSchedule(_)
        | Kind::SqlPutSchema(_)
        | Kind::SqlPutSphivedbSettings(_) => Cause::Definition,
        // Archives leave these out, so nothing that a restore needs may have this cause.
        Kind::RegisterNode(_)
        | Kind::CreateCluster(_)
        | Kind::ChangeLayout(_)
        | Kind::ChangeBackups(_)
        | Kind::ReplaceRecord(_)
        | Kind::RequireCatalog(_)
        | Kind::SplitShard(_)
        | Kind::SweepLeftovers(_)
        | Kind::NoteArchive(_) => Cause::Upkeep,
    }
}
