//! Describes a command for the log, so that the history says where each change came from.

use cirrus_proto::Principal;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{Command, CommandRecord, Release};
use cirrus_proto::routing::routing_key;

use super::{databases, describe, keys};

/// Returns a command's record, without the procedure and the number of effects. It shares the
/// command's memory.
pub fn record_of(command: &Command) -> CommandRecord {
    if let Some(Kind::Release(Release {
        origin: Some(origin),
        ..
    })) = &command.kind
    {
        return origin.clone();
    }
    let description = describe(command);
    let mut record = CommandRecord {
        cause: description.properties().cause.into(),
        ..CommandRecord::default()
    };
    if let Principal::Client(caller) = command.principal()
        && !caller.is_anonymous()
    {
        record.caller = caller.label();
    }
    if let Some(id) = description.request_id() {
        record.client_id = id.client_id.clone();
        record.sequence = id.sequence;
    }
    if let Some(key) = keys(command).next() {
        record.routing_key = key.slice_ref(routing_key(key));
    } else if let Some(database) = databases(command).next() {
        record.routing_key = database.user.clone();
        record.dbfile = database.dbfile;
        record.dbname.clone_from(&database.dbname);
    } else if let Some(Kind::RestoreUser(step)) = &command.kind {
        record.routing_key = step.user.clone();
        if matches!(step.step, Some(Step::Publish(_))) {
            record.sequence = step.token;
            record.restored_to = step.moment;
        }
    }
    record
}
