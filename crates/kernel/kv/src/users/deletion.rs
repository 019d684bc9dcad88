//! Deletes a user, one bounded step at a time.
//!
//! Each step begins at the user's first entry. So there is no cursor, and the last step proves that
//! the user had no data at that moment. The pages of collections and databases are left to the
//! sweep of [`page_sets`].
//!
//! Messages to other users stay until they are delivered, since their calls have committed.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::internal::v1::{StoredDatabase, Table};
use cirrus_proto::limits::Limits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{Cause, DeleteUserRequest, DeleteUserResponse, TimerId};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use super::{UserView, tag_index};
use crate::commands::description::has_request_id;
use crate::state::encoding::decode_value;
use crate::tables::database_keys::{database_of_entry, entries_prefix, past, set_record_key};
use crate::tables::{DatabaseId, timer_keys};
use crate::timers::{Timer, import_marks};
use crate::{
    Cost, Description, Properties, Require, Right, Scope, Space, Transaction, View, ViewError,
    page_sets,
};

/// A step ends once it has this many entries or bytes, so that it never holds up its shard for
/// long.
const STEP_ENTRIES: usize = 500;
const STEP_BYTES: usize = 1 << 20;

/// The name and the handler of the timer that stands for a requested deletion. No library can have
/// this name, so no procedure can name this handler.
pub const DELETION_TIMER: &str = "$cirrus.delete_user";

impl Description for DeleteUserRequest {
    has_request_id!();

    fn properties(&self) -> Properties {
        // Each entry is read, and then deleted.
        let cost = Cost::Values(2 * STEP_ENTRIES);
        Properties::in_data_shards(Cause::Delete, cost, Space::NotNeeded)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.user, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_name(&self.user, limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(Right::DeleteUser(&self.user))
    }
}

/// Checks that a name can be a hash tag. Only then is all of its data in one slot.
pub fn check_name(user: &[u8], limits: &Limits) -> Result<(), Failure> {
    if user.is_empty() {
        return Err(Failure::invalid_field("user", "must not be empty"));
    }
    if user.contains(&b'}') {
        let problem = "must not contain \"}\"; write the hash tag without its braces";
        return Err(Failure::invalid_field("user", problem));
    }
    Failure::check_size(Reason::InvalidField, "user", user.len(), limits.key_bytes)
}

/// Returns the id of the timer that stands for a user's requested deletion.
pub fn deletion_timer_id(user: &[u8]) -> TimerId {
    TimerId {
        user: Bytes::copy_from_slice(user),
        name: DELETION_TIMER.into(),
        ..TimerId::default()
    }
}

/// Returns the key in `TABLE_OBJECTS` under which a user's requested deletion is stored.
pub fn deletion_request_key(user: &[u8]) -> Bytes {
    timer_keys::record_key(&deletion_timer_id(user))
}

/// Whether a key that a transaction has written to `TABLE_OBJECTS` belongs to the request for a
/// user's deletion: its record, its entry in an index, or the sums of timers that count it.
pub fn is_part_of_request(user: &[u8], key: &[u8], transaction: &Transaction<'_>) -> bool {
    if key == timer_keys::usage_key(user) {
        return transaction.has_written(Table::Objects, &deletion_request_key(user));
    }
    timer_keys::id_of_record(key)
        .or_else(|| timer_keys::id_of_due(key))
        .or_else(|| timer_keys::id_of_failure(key))
        .is_some_and(|id| id.name == DELETION_TIMER)
}

/// An entry that a step deletes, together with the entries that depend on it.
struct Entry {
    kind: EntryKind,
    key: Bytes,
    stored: Bytes,
}

enum EntryKind {
    Timer(TimerId),
    ImportMark,
    Key,
    Database(DatabaseId),
}

impl EntryKind {
    /// Returns `None` for other users' entries, for dependent ones, and for the stash, which all
    /// users share.
    fn of(user: &[u8], table: Table, key: &[u8]) -> Option<EntryKind> {
        if table == Table::Data {
            return (routing_key(key) == user).then_some(EntryKind::Key);
        }
        if let Some(id) = database_of_entry(key) {
            return (id.user == user).then_some(EntryKind::Database(id));
        }

        // The remaining entries come from the prefix of the user's timers.
        match timer_keys::id_of_record(key) {
            // The last step deletes this timer.
            Some(id) if id.name == DELETION_TIMER => None,
            Some(id) => Some(EntryKind::Timer(id)),
            None => timer_keys::is_import_mark(key).then_some(EntryKind::ImportMark),
        }
    }
}

struct Step<'s> {
    view: UserView<'s>,
    user: &'s [u8],
    entries: Vec<Entry>,
    bytes: usize,
    has_more: bool,
}

impl Step<'_> {
    /// Like [`Self::collect`], for the keys of `TABLE_OBJECTS` with a prefix.
    fn collect_objects(&mut self, prefix: &[u8]) -> Result<(), ViewError> {
        self.collect(Table::Objects, prefix, Some(&past(prefix)))
    }

    /// Adds the user's entries in a range of keys, as far as there is room.
    fn collect(&mut self, table: Table, start: &[u8], end: Option<&[u8]>) -> Result<(), ViewError> {
        if self.has_more {
            return Ok(());
        }

        self.view.scan(table, start, end, &mut |key, stored| {
            let Some(kind) = EntryKind::of(self.user, table, key) else {
                return ControlFlow::Continue(());
            };
            if self.entries.len() == STEP_ENTRIES || self.bytes >= STEP_BYTES {
                self.has_more = true;
                return ControlFlow::Break(());
            }

            self.bytes += key.len() + stored.len();
            self.entries.push(Entry {
                kind,
                key: Bytes::copy_from_slice(key),
                stored: Bytes::copy_from_slice(stored),
            });
            ControlFlow::Continue(())
        })
    }
}

/// Deletes the next entries of a user of this shard. The caller must check that no SQL transaction
/// holds a deleted database, and roll the transaction back after a failure.
///
/// # Errors
/// NOT_READY while the tag index is incomplete; INTERNAL if the state is unreadable.
pub fn delete_step(
    user: &Bytes,
    transaction: &mut Transaction<'_>,
) -> Result<DeleteUserResponse, Failure> {
    tag_index::require(transaction.base_view(), transaction.head())?;
    let mut step = Step {
        view: UserView::new(transaction.base_view(), transaction.head(), user),
        user,
        entries: Vec::new(),
        bytes: 0,
        has_more: false,
    };

    let timers_start = timer_keys::user_prefix(user);
    let timers_end = timer_keys::messages_prefix(user);
    let own_queue = timer_keys::source_key(&TimerId {
        user: user.clone(),
        receiver: user.clone(),
        ..TimerId::default()
    });

    // Timers and the user's messages to itself go first, since their handlers could write new data.
    // Marks go last, since a backfill would call a user again who still has data, but no mark.
    step.collect(Table::Objects, &timers_start, Some(&timers_end))?;
    step.collect_objects(&own_queue)?;
    step.collect(Table::Data, &[], None)?;
    step.collect_objects(&entries_prefix(None, &[]))?;
    step.collect_objects(&timer_keys::import_mark_key(user, &[]))?;

    // The step has a bound of its own, and no setting must make a user undeletable.
    transaction.raise_limits(usize::MAX);
    let mut response = DeleteUserResponse {
        more: step.has_more,
        ..DeleteUserResponse::default()
    };
    for entry in step.entries {
        delete_entry(entry, &mut response, transaction)?;
    }
    if !response.more
        && let Some(request) = Timer::load(transaction, deletion_timer_id(user))?
    {
        request.remove(transaction)?;
        response.timers += 1;
    }
    Ok(response)
}

fn delete_entry(
    entry: Entry,
    counts: &mut DeleteUserResponse,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let Entry { kind, key, stored } = entry;
    match kind {
        EntryKind::Timer(id) => {
            // Removing the previous message of its queue has changed the record.
            if let Some(timer) = Timer::load(transaction, id)? {
                timer.remove(transaction)?;
                counts.timers += 1;
            }
        }
        EntryKind::ImportMark => {
            if let Some(index_key) = import_marks::index_key_of(&key, &stored)? {
                transaction.remove(Table::Objects, index_key)?;
            }
            transaction.remove(Table::Objects, key)?;
        }
        EntryKind::Key => {
            let value = decode_value(stored)?;
            transaction.remove_value(key, &value)?;
            counts.keys += u64::from(transaction.is_live(&value));
        }
        EntryKind::Database(id) => {
            let database = StoredDatabase::decode(stored).map_err(Failure::internal)?;
            let retired = Bytes::from_static(page_sets::RETIRED);
            transaction.remove(Table::Objects, key)?;
            transaction.write(
                Table::Objects,
                set_record_key(&id, database.page_set),
                retired,
            )?;
            counts.databases += 1;
        }
    }
    Ok(())
}
