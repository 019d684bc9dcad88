//! Timers and messages: calls that a procedure stores, and that the shard's leader makes later.
//!
//! Both belong to the user whose call stored them, and are that user's data.
//! [`crate::tables::timer_keys`] has their keys.
//!
//! ```text
//! set, send ─► waiting ─► Timer::due ─► Timer::remove, and the handler's writes: one transaction, so they take effect once
//!                 ▲                └──► Timer::fail ─► retrying ─(20 attempts)─► failed ─┐
//!                 └────────────────────────────── change ◄───────────────────────────────┘
//! ```
//!
//! | file | holds |
//! | --- | --- |
//! | `record` | one timer or message, and its changes |
//! | `names` | how libraries keep their timers of the same name apart |
//! | `room` | the limits, and why full queues do not wait for each other |
//! | `due_index`, `holds` | what is due, and what a pause or a running drop keeps from running |
//! | [`batch`] | what the receivers' shard fetches to deliver many messages of one sender |
//! | `filter`, `list`, `jobs` | the conditions of operators' requests, and their pages |
//! | `census` | the count of those that have failed |
//! | `import`, `import_marks` | timers and messages from an export, and how each is stored only once |
//! | [`restore`] | those of a user's past |
//!
//! Invariants:
//! - The due index has one entry for each record with a due time. Of a queue of messages, only the
//!   first one can have a due time.
//! - The index of failures has one entry for each record that is not in the state `Waiting`.
//! - No entry of the shard's slots is due before [`crate::ShardHead::next_timer_ms`], except for
//!   those that the [`Holds`] with the fingerprint [`crate::ShardHead::timer_holds`] cover.
//! - Storing and running read only single keys, so they also work for a user of another shard.

pub mod batch;
mod census;
mod due_index;
mod filter;
mod holds;
mod import;
pub(crate) mod import_marks;
mod jobs;
mod list;
mod names;
mod record;
pub mod restore;
mod room;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ChangeUserTimers, StoredMessageQueue, StoredTimer, Table};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    self, ChangeTimersRequest, LuaValue, TimerAction, TimerId, TimerState, Trigger,
};
use prost::Message as _;

pub use self::census::census;
pub use self::due_index::{DueScan, advance};
pub use self::holds::Holds;
pub use self::import::{check_import, check_imported, import};
pub use self::import_marks::IMPORT_MARK_LIFETIME;
pub use self::jobs::{
    JobStep, NO_DROP, cancelled, drop_token, next_page_request, plan_step, progress_of,
};
pub use self::list::{list, page_size};
pub use self::names::{is_qualified, library_of};
pub use self::record::{Timer, pause};
use self::record::{decode, read, write};
use self::room::Claimant;
pub(crate) use self::room::Fullness;
pub use self::room::RESERVE_FACTOR;
use crate::tables::timer_keys::{NOT_DUE, id_of_record, source_key};
use crate::{Savepoint, Transaction};

/// Maximum number of timers and undelivered messages of one user.
pub const USER_COUNT_MAX: u64 = 100_000;
/// Maximum total size of their names, keys, procedures and values, in bytes.
pub const USER_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of undelivered messages from one user to another, and their size. A receiver
/// whose handler fails, perhaps on purpose, thus takes only a part of what the sender may have.
pub const QUEUE_COUNT_MAX: u64 = 10_000;
/// See [`QUEUE_COUNT_MAX`].
pub const QUEUE_BYTES_MAX: u64 = 8 << 20;
/// Maximum size of one value, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a timer's name, in bytes.
pub const NAME_BYTES_MAX: usize = 256;
/// After this many failures, a timer or a message is set aside.
pub const ATTEMPTS_MAX: u32 = 20;
/// Maximum number of timers in a page of a list, and in a change.
pub const PAGE_SIZE_MAX: usize = 1000;

/// A queue without messages. It is never stored.
const EMPTY_QUEUE: StoredMessageQueue = StoredMessageQueue {
    first_sequence: 1,
    next_sequence: 1,
    bytes: 0,
    count: 0,
};

/// The call that a timer or a message makes.
#[derive(Clone, Debug)]
pub struct HandlerCall {
    /// "library.function".
    pub procedure: String,
    /// The handler's first argument.
    pub key: Bytes,
    /// Its second argument.
    pub value: LuaValue,
    /// The [drops that are running](Holds::drop_tokens), and must leave this call alone.
    pub spared_by: Vec<u64>,
}

impl HandlerCall {
    /// Returns the record of a new timer or message that makes this call. It is not due yet.
    fn into_record(self, at_ms: u64, now_ms: u64) -> StoredTimer {
        StoredTimer {
            procedure: self.procedure,
            key: self.key,
            value: self.value.encode_to_vec().into(),
            state: TimerState::Waiting.into(),
            created_at_ms: now_ms,
            at_ms,
            spared_by: self.spared_by,
            ..StoredTimer::default()
        }
    }
}

/// The library that sets a timer.
#[derive(Clone, Copy)]
pub struct Setter<'a> {
    /// The library's name.
    pub library: &'a str,
    /// Fails unless all nodes know [qualified](is_qualified) names. It is only called if another
    /// library's timer has the same name.
    pub check_level: &'a dyn Fn() -> Result<(), Failure>,
}

impl<'a> Setter<'a> {
    /// Returns a library in a cluster whose nodes all have this version.
    pub fn new(library: &'a str) -> Self {
        Setter {
            library,
            check_level: &|| Ok(()),
        }
    }
}

/// Sets a timer for the user of the call's key, in place of the library's timer with the same name.
/// A time in the past stands for now.
///
/// # Errors
/// INVALID_FIELD for the name, TIMERS_FULL, WRITE_SET_TOO_LARGE, READ_ONLY, and those of the
/// setter's check. Nothing has changed then.
pub fn set(
    transaction: &mut Transaction<'_>,
    setter: Setter<'_>,
    name: Bytes,
    at_ms: u64,
    call: HandlerCall,
) -> Result<(), Failure> {
    let plain_id = timer_id(&call.key, name)?;
    let handler_library = library_of(&call.procedure);
    let names::Place { id, replaced } =
        names::place(transaction, &plain_id, setter.library, handler_library)?;
    if is_qualified(&id) {
        (setter.check_level)()?;
    }

    let stored = StoredTimer {
        due_at_ms: at_ms.max(transaction.now_ms()),
        set_by: names::lasting_setter(transaction, &id, setter.library)?,
        ..call.into_record(at_ms, transaction.now_ms())
    };
    let claimant = Claimant::of_call(transaction);
    Timer { id, stored }.insert(transaction, replaced.as_ref(), claimant)
}

/// Sets a timer of Cirrus itself, which is due at once. A user at the limit of timers gets it, too.
pub(crate) fn set_built_in(
    transaction: &mut Transaction<'_>,
    id: TimerId,
    call: HandlerCall,
) -> Result<(), Failure> {
    let now_ms = transaction.now_ms();
    let replaced = Timer::load(transaction, id.clone())?;
    let stored = StoredTimer {
        due_at_ms: now_ms,
        ..call.into_record(now_ms, now_ms)
    };
    Timer { id, stored }.insert(transaction, replaced.as_ref(), Claimant::BuiltIn)
}

/// Deletes a timer of the key's user: that of the first of these libraries that has one with this
/// name. Returns whether there was one.
///
/// # Errors
/// INVALID_FIELD for the name, WRITE_SET_TOO_LARGE, READ_ONLY.
pub fn cancel(
    transaction: &mut Transaction<'_>,
    libraries: &[String],
    key: &Bytes,
    name: Bytes,
) -> Result<bool, Failure> {
    let plain_id = timer_id(key, name)?;
    for library in libraries {
        if let Some(timer) = names::find(transaction, &plain_id, library)? {
            timer.remove(transaction)?;
            return Ok(true);
        }
    }

    // Version 0.4 has not noted who set a timer, so it may be this call's library.
    match Timer::load(transaction, plain_id)? {
        Some(timer) if timer.stored.set_by.is_empty() => {
            timer.remove(transaction)?;
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// Stores a message from the user of `sender_key` to the user of the call's key, behind the earlier
/// ones between the two.
///
/// # Errors
/// TIMERS_FULL, WRITE_SET_TOO_LARGE, READ_ONLY. Nothing has changed then.
pub fn send(
    transaction: &mut Transaction<'_>,
    sender_key: &Bytes,
    call: HandlerCall,
) -> Result<(), Failure> {
    let id = TimerId {
        user: user_of(sender_key),
        receiver: user_of(&call.key),
        ..TimerId::default()
    };
    let now_ms = transaction.now_ms();
    let stored = StoredTimer {
        due_at_ms: now_ms,
        ..call.into_record(now_ms, now_ms)
    };
    let claimant = Claimant::of_call(transaction);
    enqueue(transaction, Timer { id, stored }, claimant)
}

/// Stores a message at the end of its queue, which gives it its sequence.
fn enqueue(
    transaction: &mut Transaction<'_>,
    mut message: Timer,
    claimant: Claimant,
) -> Result<(), Failure> {
    let queue_key = source_key(&message.id);
    let stored_queue = read::<StoredMessageQueue>(transaction, &queue_key)?;
    let mut queue = stored_queue.unwrap_or(EMPTY_QUEUE);
    message.id.sequence = queue.next_sequence;

    // Only the first message of a queue is due, so that they are delivered in order.
    if stored_queue.is_some() {
        message.stored.due_at_ms = NOT_DUE;
    }

    queue.next_sequence += 1;
    queue.count += 1;
    queue.bytes += message.bytes();
    room::check_queue(transaction, &message.id, &queue, claimant)?;

    message.insert(transaction, None, claimant)?;
    write(transaction, queue_key, Some(queue));
    Ok(())
}

/// Returns the timers and messages that were stored after a savepoint, and the ids of those that
/// were deleted.
///
/// # Errors
/// INTERNAL if a record is unreadable.
pub fn written_after(
    transaction: &Transaction<'_>,
    savepoint: Savepoint,
) -> Result<(Vec<v1::Timer>, Vec<TimerId>), Failure> {
    let mut timers = Vec::new();
    let mut deleted_ids = Vec::new();
    for (key, record) in transaction.written_after(savepoint, Table::Objects) {
        let Some(id) = id_of_record(key) else {
            continue;
        };
        match record {
            Some(record) => {
                let stored = decode(record.clone())?;
                timers.push(Timer { id, stored }.listed());
            }
            None => deleted_ids.push(id),
        }
    }
    Ok((timers, deleted_ids))
}

/// Makes the running drops spare the timers and messages that an import or a restore has stored
/// after a savepoint.
///
/// # Errors
/// INTERNAL if a record is unreadable.
pub fn spare_written_after(
    transaction: &mut Transaction<'_>,
    savepoint: Savepoint,
    holds: &Holds,
) -> Result<(), Failure> {
    let drop_tokens = holds.drop_tokens();
    if drop_tokens.is_empty() {
        return Ok(());
    }

    for timer in stored_after(transaction, savepoint)? {
        timer.spare(transaction, drop_tokens.clone());
    }
    Ok(())
}

/// Makes the timers and messages that a handler has stored after a savepoint count as
/// [waiting](Timer::waiting_since_ms) for as long as the handler's own.
///
/// # Errors
/// INTERNAL if a record is unreadable.
pub fn note_origin_of_written_after(
    transaction: &mut Transaction<'_>,
    savepoint: Savepoint,
    origin: &Timer,
) -> Result<(), Failure> {
    for timer in stored_after(transaction, savepoint)? {
        // A timer that repeats itself would otherwise never reach the next holder of a name.
        let is_repetition =
            timer.trigger() == Trigger::Timer && timer.stored.procedure == origin.stored.procedure;
        if !is_repetition {
            timer.note_origin(transaction, origin);
        }
    }
    Ok(())
}

/// Returns the timers and messages that were written after a savepoint, and still exist.
fn stored_after(
    transaction: &Transaction<'_>,
    savepoint: Savepoint,
) -> Result<Vec<Timer>, Failure> {
    let mut timers = Vec::new();
    for (key, _) in transaction.written_after(savepoint, Table::Objects) {
        if let Some(id) = id_of_record(key) {
            timers.extend(Timer::load(transaction, id)?);
        }
    }
    Ok(timers)
}

/// Checks a request to change timers.
///
/// # Errors
/// INVALID_FIELD.
pub fn check_change(request: &ChangeTimersRequest) -> Result<(), Failure> {
    if request.action() == TimerAction::Unspecified {
        return Err(Failure::invalid_field("action", "must be RETRY or DROP"));
    }
    if request.timers.len() > PAGE_SIZE_MAX {
        let problem = format!(
            "has {} entries, above the limit of {PAGE_SIZE_MAX}",
            request.timers.len()
        );
        return Err(Failure::invalid_field("timers", problem));
    }

    for (index, timer) in request.timers.iter().enumerate() {
        if !timer.id.as_ref().is_some_and(is_valid_id) {
            return Err(Failure::invalid_field(
                &format!("timers[{index}].id"),
                "needs a user, and either a timer's name or a message's receiver",
            ));
        }
    }
    Ok(())
}

/// Whether an id has a user, and either a timer's name or a message's receiver, but not both.
fn is_valid_id(id: &TimerId) -> bool {
    let is_timer = !id.name.is_empty();
    let is_message = !id.receiver.is_empty();
    !id.user.is_empty() && is_timer != is_message
}

/// Retries or drops those of a command's timers and messages that belong to its user. Returns how
/// many it has changed.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn change(
    transaction: &mut Transaction<'_>,
    command: &ChangeUserTimers,
) -> Result<u32, Failure> {
    let Some(request) = &command.request else {
        return Ok(0);
    };

    // No write-set limit is needed, since a request names at most `PAGE_SIZE_MAX` timers.
    transaction.raise_limits(usize::MAX);

    let mut changed = 0;
    for listed in &request.timers {
        let Some(timer) = load_listed(transaction, &command.user, listed)? else {
            continue;
        };
        // It was stored again after the drop had listed it, but with the same time of creation.
        if timer.stored.spared_by.contains(&command.drop_token) {
            continue;
        }

        if request.action() == TimerAction::Drop {
            timer.remove(transaction)?;
            changed += 1;
        } else if timer.stored.state() != TimerState::Waiting {
            timer.retry(transaction)?;
            changed += 1;
        }
    }
    Ok(changed)
}

/// Loads a timer or a message that a list has shown. Returns `None` if it is another user's, is
/// gone, or has been set again since.
fn load_listed(
    transaction: &Transaction<'_>,
    user: &[u8],
    listed: &v1::Timer,
) -> Result<Option<Timer>, Failure> {
    let id = match &listed.id {
        Some(id) if id.user == user => id.clone(),
        _ => return Ok(None),
    };
    let Some(timer) = Timer::load(transaction, id)? else {
        return Ok(None);
    };

    // A request without the time of creation means whichever timer has the id now.
    if listed.created_at_ms != 0 && listed.created_at_ms != timer.stored.created_at_ms {
        return Ok(None);
    }
    Ok(Some(timer))
}

fn user_of(key: &Bytes) -> Bytes {
    key.slice_ref(routing_key(key))
}

fn timer_id(key: &Bytes, name: Bytes) -> Result<TimerId, Failure> {
    names::check(&name)?;
    Ok(TimerId {
        user: user_of(key),
        name,
        ..TimerId::default()
    })
}
