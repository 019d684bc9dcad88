//! Describes and evaluates the writes of memcached's protocols. The rules are those of its
//! protocol.txt.

use bytes::Bytes;
use cirrus_proto::internal::v1::{ChangeItem, ItemMode as Mode, ItemOutcome, ItemStatus as Status};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::Cause;
use cirrus_proto::{Failure, Reason};

use super::description::{Cost, Description, Properties, Require, Right, Space, has_request_id};
use super::scope::Scope;
use crate::state::bounds::{check_key, check_value};
use crate::{Transaction, Value};

/// A greater exptime is a Unix time.
const RELATIVE_SECONDS_MAX: i64 = 30 * 24 * 60 * 60;

impl Description for ChangeItem {
    has_request_id!();

    fn properties(&self) -> Properties {
        let (cause, space) = match self.mode() {
            Mode::Delete | Mode::Invalidate => (Cause::Delete, Space::NotNeeded),
            Mode::Increment | Mode::Decrement => (Cause::Increment, Space::Needed),
            _ => (Cause::Put, Space::Needed),
        };
        Properties::in_data_shards(cause, Cost::Small, space).storing_refusals()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        Mode::try_from(self.mode).map_err(|error| Failure::invalid_field("mode", error))?;
        check_key(&self.key, limits)?;
        check_value(&self.value, limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(Right::WriteKey(&self.key))?;
        // No client learns what an invalidation has found.
        if !is_blind(self) && self.mode() != Mode::Invalidate {
            require(Right::ReadKey(&self.key))?;
        }
        Ok(())
    }
}

/// Whether the command is a blind write: a `set` without a cas value, whose outcome does not depend
/// on what is stored.
fn is_blind(command: &ChangeItem) -> bool {
    command.mode() == Mode::Set && command.cas.is_none()
}

/// What a command does, given the item that it has found.
enum Action {
    /// It stores this item.
    Store(Value),
    /// It removes this item.
    Remove(Value),
    /// It changes nothing, and answers with this status.
    Refuse(Status),
}

/// Evaluates one of memcached's writes.
pub(crate) fn change(
    command: &ChangeItem,
    transaction: &mut Transaction<'_>,
) -> Result<ItemOutcome, Failure> {
    let now_ms = transaction.now_ms();
    let action = match read_item(command, transaction)? {
        Some(old) => action_for_existing(command, old)?,
        None => action_for_missing(command, now_ms)?,
    };

    match action {
        Action::Store(item) => store(command, item, transaction),
        Action::Remove(old) => {
            transaction.remove_value(command.key.clone(), &old)?;
            Ok(outcome_without_item(Status::Done))
        }
        Action::Refuse(status) => Ok(outcome_without_item(status)),
    }
}

/// Returns the item that a command is about to change. A blind command reads nothing, and treats
/// the item as missing. Only the modes that remove accept a collection.
fn read_item(
    command: &ChangeItem,
    transaction: &Transaction<'_>,
) -> Result<Option<Value>, Failure> {
    if is_blind(command) {
        Ok(None)
    } else if matches!(command.mode(), Mode::Delete | Mode::Invalidate) {
        transaction.get_any(&command.key)
    } else {
        transaction.get(&command.key)
    }
}

fn action_for_existing(command: &ChangeItem, mut item: Value) -> Result<Action, Failure> {
    let has_other_version = command.cas.is_some_and(|cas| cas != item.version);
    match command.mode() {
        Mode::Unspecified => return Err(missing_mode()),
        Mode::Add => return Ok(Action::Refuse(Status::NotStored)),
        _ if has_other_version => return Ok(Action::Refuse(Status::Exists)),
        Mode::Invalidate if !item.is_cache_item => return Ok(Action::Refuse(Status::NotFound)),
        Mode::Delete | Mode::Invalidate => return Ok(Action::Remove(item)),

        Mode::Set | Mode::Replace => item = new_item(command),
        // It changes only the expiry, which `store` does for all modes.
        Mode::Touch => {}
        Mode::Append => item.value = [&item.value[..], &command.value].concat().into(),
        Mode::Prepend => item.value = [&command.value[..], &item.value].concat().into(),
        // In memcached, an increment wraps around, and a decrement stops at 0.
        Mode::Increment => {
            let number = parse_counter(&item.value)?.wrapping_add(command.delta);
            item.value = number.to_string().into();
        }
        Mode::Decrement => {
            let number = parse_counter(&item.value)?.saturating_sub(command.delta);
            item.value = number.to_string().into();
        }
    }
    Ok(Action::Store(item))
}

fn action_for_missing(command: &ChangeItem, now_ms: u64) -> Result<Action, Failure> {
    // The modes that change an item's value create it only if the command gives it an expiry.
    let create_or_refuse = |status: Status| match command.initial_exptime {
        Some(exptime) => Action::Store(Value {
            expires_at_ms: expiry(exptime, now_ms),
            ..new_item(command)
        }),
        None => Action::Refuse(status),
    };

    let action = match command.mode() {
        Mode::Unspecified => return Err(missing_mode()),
        Mode::Set | Mode::Replace if command.cas.is_some() => Action::Refuse(Status::NotFound),
        Mode::Set | Mode::Add => Action::Store(new_item(command)),
        Mode::Replace => Action::Refuse(Status::NotStored),
        Mode::Delete | Mode::Invalidate | Mode::Touch => Action::Refuse(Status::NotFound),
        Mode::Append | Mode::Prepend => create_or_refuse(Status::NotStored),
        Mode::Increment | Mode::Decrement => create_or_refuse(Status::NotFound),
    };
    Ok(action)
}

/// Returns an item with the command's value and flags, which never expires.
fn new_item(command: &ChangeItem) -> Value {
    Value {
        value: command.value.clone(),
        flags: command.flags,
        is_cache_item: true,
        ..Value::default()
    }
}

/// Stores an item. It keeps its expiry unless the command has an `exptime`.
fn store(
    command: &ChangeItem,
    item: Value,
    transaction: &mut Transaction<'_>,
) -> Result<ItemOutcome, Failure> {
    let expires_at_ms = match command.exptime {
        Some(exptime) => expiry(exptime, transaction.now_ms()),
        None => item.expires_at_ms,
    };
    let stored = Value {
        expires_at_ms,
        ..item.clone()
    };
    let version = transaction.put_any(command.key.clone(), stored)?;

    let size_bytes = item.value.len() as u64;
    let is_counter = matches!(command.mode(), Mode::Increment | Mode::Decrement);
    let value = if command.returns_value || is_counter {
        item.value
    } else {
        Bytes::new()
    };
    Ok(ItemOutcome {
        status: Status::Done.into(),
        value,
        flags: item.flags,
        version,
        expires_at_ms,
        size_bytes,
        // Only a value that has been stored has a version.
        is_new_counter: is_counter && item.version == 0,
    })
}

fn outcome_without_item(status: Status) -> ItemOutcome {
    ItemOutcome {
        status: status.into(),
        ..Default::default()
    }
}

fn missing_mode() -> Failure {
    Failure::invalid_internal_field("mode", "must be set")
}

/// Converts memcached's exptime, in seconds, to an expiry in Unix milliseconds.
fn expiry(exptime: i64, now_ms: u64) -> u64 {
    let exptime_ms = exptime.unsigned_abs().saturating_mul(1000);
    match exptime {
        // The item expires at once.
        ..0 => now_ms,
        // It never expires.
        0 => 0,
        1..=RELATIVE_SECONDS_MAX => now_ms.saturating_add(exptime_ms),
        // The exptime is a Unix time.
        _ => exptime_ms,
    }
}

/// Reads an item's value as a number, which white space may surround. Fails with `NOT_A_NUMBER`.
fn parse_counter(value: &[u8]) -> Result<u64, Failure> {
    if let Ok(text) = str::from_utf8(value.trim_ascii())
        && let Ok(number) = text.parse::<u64>()
    {
        return Ok(number);
    }
    Err(Failure::new(
        Reason::NotANumber,
        "the value is not a decimal unsigned 64-bit number, so incr and decr cannot change the \
         value",
    ))
}
