//! Describes a command for the log, so that the history says where each change came from.

use cirrus_proto::Principal;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::restore_user::Step;
use cirrus_proto::internal::v1::{Command, CommandRecord, RestoreUser};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::Cause;

use super::{databases, describe, keys};
use crate::tables::timer_keys::source_name;

/// Returns a command's record, without the procedure and the number of effects. It shares the
/// command's memory.
pub fn record_of(command: &Command) -> CommandRecord {
    // The writes of a transaction across shards are recorded as those of the request that made
    // them.
    if let Some(Kind::Unlock(unlock)) = &command.kind
        && let Some(origin) = &unlock.origin
    {
        return origin.clone();
    }

    let description = describe(command);
    let mut record = CommandRecord {
        cause: description.properties().cause.into(),
        is_delete_user: matches!(command.kind, Some(Kind::DeleteUser(_))),
        ..CommandRecord::default()
    };
    // Readers of the log skip maintenance, but the restore of a user must see each erasure.
    if let Some(Kind::RequireCatalog(required)) = &command.kind
        && !required.erasures.is_empty()
    {
        record.cause = Cause::Delete.into();
    }
    if let Principal::Client(caller) = command.principal()
        && !caller.is_anonymous()
    {
        record.caller = caller.label();
    }
    if let Some(id) = description.request_id() {
        record.client_id = id.client_id.clone();
        record.sequence = id.sequence;
    }

    add_target(&mut record, command);
    record
}

/// Adds what a command is aimed at: the user of its first key, its first database, the sender of
/// its messages, or the user that it restores.
#[inline]
fn add_target(record: &mut CommandRecord, command: &Command) {
    if let Some(key) = keys(command).next() {
        record.routing_key = key.slice_ref(routing_key(key));
        if let Some(Kind::RunTimer(run)) = &command.kind
            && let Some(id) = &run.id
        {
            record.timer_source = source_name(id).clone();
        }
    } else if let Some(database) = databases(command).next() {
        record.routing_key = database.user.clone();
        record.dbfile = database.dbfile;
        record.dbname.clone_from(&database.dbname);
    } else if let Some(Kind::DeliverMessages(batch)) = &command.kind {
        record.routing_key = batch.sender.clone();
    } else if let Some(Kind::RestoreUser(restore)) = &command.kind {
        record.routing_key = restore.user.clone();
        if matches!(restore.step, Some(Step::Publish(_))) {
            add_restore(record, restore);
        }
    }
}

/// Describes the command that publishes a user's restore.
fn add_restore(record: &mut CommandRecord, restore: &RestoreUser) {
    // A restore has no request id, so its token takes the place of the sequence.
    record.sequence = restore.token;
    record.restored_to = restore.moment;
    record.transaction_id = restore.restore_id;
    if let Some(database) = &restore.only_database {
        record.dbfile = database.dbfile;
        record.dbname.clone_from(&database.dbname);
    }
}
