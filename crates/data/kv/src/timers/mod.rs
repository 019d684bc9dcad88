//! Timers and messages: calls that a procedure stores, and that the shard's leader makes later
//! ([decision 74](../../../../../docs/decisions/0074-timers-and-messages.md)).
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
//! Invariants:
//! - The due index has one entry for each record with a due time. Of a queue of messages, only the
//!   first one can have a due time.
//! - No entry of the shard's slots is due before [`crate::ShardHead::next_timer_ms`].
//! - Storing and running read only single keys, so they also work for a user of another shard.

mod due_index;
mod list;
mod record;

use bytes::Bytes;
use cirrus_proto::internal::v1::{StoredMessageQueue, StoredTimer, Table};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{self, ChangeTimersRequest, LuaValue, TimerAction, TimerId, TimerState};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

pub use self::due_index::{DueScan, advance};
pub use self::list::{list, page_size};
pub use self::record::{Timer, pause};
use self::record::{decode, read, write};
use crate::tables::timer_keys::{id_of_record, source_key};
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

/// The call that a timer or a message makes.
#[derive(Clone, Debug)]
pub struct HandlerCall {
    /// "library.function".
    pub procedure: String,
    /// The handler's first argument.
    pub key: Bytes,
    /// Its second argument.
    pub value: LuaValue,
}

impl HandlerCall {
    fn stored(self, at_ms: u64, now_ms: u64) -> StoredTimer {
        StoredTimer {
            procedure: self.procedure,
            key: self.key,
            value: self.value.encode_to_vec().into(),
            state: TimerState::Waiting.into(),
            created_at_ms: now_ms,
            at_ms,
            ..StoredTimer::default()
        }
    }
}

/// Sets a timer for the user of the call's key, in place of one with the same name. A time in the
/// past stands for now.
///
/// # Errors
/// INVALID_FIELD for the name, TIMERS_FULL, WRITE_SET_TOO_LARGE, READ_ONLY. Nothing has changed
/// then.
pub fn set(
    tx: &mut Transaction<'_>,
    name: Bytes,
    at_ms: u64,
    call: HandlerCall,
) -> Result<(), Failure> {
    let id = timer_id(&call.key, name)?;
    let replaced = Timer::load(tx, id.clone())?;
    let stored = StoredTimer {
        due_at_ms: at_ms.max(tx.now_ms()),
        ..call.stored(at_ms, tx.now_ms())
    };
    Timer { id, stored }.insert(tx, replaced.as_ref())
}

/// Deletes a timer of the key's user. Returns whether it existed.
///
/// # Errors
/// INVALID_FIELD for the name, WRITE_SET_TOO_LARGE, READ_ONLY.
pub fn cancel(tx: &mut Transaction<'_>, key: &Bytes, name: Bytes) -> Result<bool, Failure> {
    let timer = Timer::load(tx, timer_id(key, name)?)?;
    Ok(timer.map(|timer| timer.remove(tx)).transpose()?.is_some())
}

/// Stores a message from the user of `sender_key` to the user of the call's key, behind the earlier
/// ones between the two.
///
/// # Errors
/// TIMERS_FULL, WRITE_SET_TOO_LARGE, READ_ONLY. Nothing has changed then.
pub fn send(
    tx: &mut Transaction<'_>,
    sender_key: &Bytes,
    call: HandlerCall,
) -> Result<(), Failure> {
    let id = TimerId {
        user: user_of(sender_key),
        receiver: user_of(&call.key),
        ..TimerId::default()
    };
    let queue_key = source_key(&id);
    let now_ms = tx.now_ms();
    let queue = read::<StoredMessageQueue>(tx, &queue_key)?;
    let (first_sequence, sequence) =
        queue.map_or((1, 1), |queue| (queue.first_sequence, queue.next_sequence));
    let stored = StoredTimer {
        due_at_ms: if queue.is_none() { now_ms } else { 0 },
        ..call.stored(now_ms, now_ms)
    };
    let message = Timer {
        id: TimerId { sequence, ..id },
        stored,
    };
    let count = sequence + 1 - first_sequence;
    let bytes = queue.map_or(0, |queue| queue.bytes) + message.bytes();
    let what = || {
        format!(
            "undelivered messages to {}",
            message.id.receiver.escape_ascii()
        )
    };
    message.check_room(what, (count, QUEUE_COUNT_MAX), (bytes, QUEUE_BYTES_MAX))?;
    message.insert(tx, None)?;
    write(
        tx,
        queue_key,
        Some(StoredMessageQueue {
            first_sequence,
            next_sequence: sequence + 1,
            bytes,
        }),
    );
    Ok(())
}

/// Returns the timers and messages that were stored after a savepoint, and the ids of those that
/// were deleted.
///
/// # Errors
/// INTERNAL if a record is unreadable.
pub fn written_after(
    tx: &Transaction<'_>,
    savepoint: Savepoint,
) -> Result<(Vec<v1::Timer>, Vec<TimerId>), Failure> {
    let mut stored = Vec::new();
    let mut deleted = Vec::new();
    for (key, record) in tx.written_after(savepoint, Table::Objects) {
        match (id_of_record(key), record) {
            (Some(id), Some(record)) => stored.push(
                Timer {
                    id,
                    stored: decode(record.clone())?,
                }
                .listed(),
            ),
            (Some(id), None) => deleted.push(id),
            (None, _) => {}
        }
    }
    Ok((stored, deleted))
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
            "are {}, above the limit of {PAGE_SIZE_MAX}",
            request.timers.len()
        );
        return Err(Failure::invalid_field("timers", problem));
    }
    let is_valid =
        |id: &TimerId| !id.user.is_empty() && id.name.is_empty() != id.receiver.is_empty();
    match request
        .timers
        .iter()
        .position(|timer| !timer.id.as_ref().is_some_and(is_valid))
    {
        Some(index) => Err(Failure::invalid_field(
            &format!("timers[{index}].id"),
            "needs a user, and a name or a receiver",
        )),
        None => Ok(()),
    }
}

/// Retries or drops those of the request's timers and messages that belong to the user. Returns how
/// many it has changed.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn change(
    tx: &mut Transaction<'_>,
    user: &[u8],
    request: &ChangeTimersRequest,
) -> Result<u32, Failure> {
    // The request's own limit bounds the writes.
    tx.raise_limits(usize::MAX);
    let mut changed = 0;
    for listed in &request.timers {
        let Some(id) = listed.id.clone().filter(|id| id.user == user) else {
            continue;
        };
        let is_meant =
            |timer: &Timer| [0, timer.stored.created_at_ms].contains(&listed.created_at_ms);
        match Timer::load(tx, id)?.filter(is_meant) {
            Some(timer) if request.action() == TimerAction::Drop => timer.remove(tx)?,
            Some(timer) if timer.stored.state() != TimerState::Waiting => timer.retry(tx)?,
            Some(_) | None => continue,
        }
        changed += 1;
    }
    Ok(changed)
}

fn user_of(key: &Bytes) -> Bytes {
    key.slice_ref(routing_key(key))
}

fn timer_id(key: &Bytes, name: Bytes) -> Result<TimerId, Failure> {
    match name.len() {
        0 => Err(Failure::invalid_field("name", "must not be empty")),
        1..=NAME_BYTES_MAX => Ok(TimerId {
            user: user_of(key),
            name,
            ..TimerId::default()
        }),
        actual => Err(Failure::too_large(
            Reason::InvalidField,
            "name",
            actual,
            NAME_BYTES_MAX,
        )),
    }
}
