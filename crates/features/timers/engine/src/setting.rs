//! Sets and cancels timers, and sends messages.

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_kv::timers::{Claimant, Timer, enqueue};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredTimer;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{LuaValue, TimerId, TimerState};
use prost::Message as _;

use crate::names::{self, is_qualified, library_of};

/// The call that a timer or a message makes.
#[derive(Clone, Debug)]
pub struct HandlerCall {
    /// "library.function".
    pub procedure: String,
    /// The handler's first argument.
    pub key: Bytes,
    /// Its second argument.
    pub value: LuaValue,
    /// The [drops that are running](crate::Holds::drop_tokens), and must leave this call alone.
    pub spared_by: Vec<u64>,
}

impl HandlerCall {
    /// Returns the record of a new timer or message that makes this call. It is due at `at_ms`
    /// or, if that has passed, now.
    pub(crate) fn into_record(self, at_ms: u64, now_ms: u64) -> StoredTimer {
        StoredTimer {
            procedure: self.procedure,
            key: self.key,
            value: self.value.encode_to_vec().into(),
            state: TimerState::Waiting.into(),
            created_at_ms: now_ms,
            at_ms,
            due_at_ms: at_ms.max(now_ms),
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
        set_by: names::lasting_setter(transaction, &id, setter.library)?,
        ..call.into_record(at_ms, transaction.now_ms())
    };
    let claimant = Claimant::of_call(transaction);
    Timer { id, stored }.insert(transaction, replaced.as_ref(), claimant)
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
    let stored = call.into_record(now_ms, now_ms);
    let claimant = Claimant::of_call(transaction);
    enqueue(transaction, Timer { id, stored }, claimant)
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
