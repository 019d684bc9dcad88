//! Describes and evaluates the writes of memcached's protocols. The rules are those of its
//! protocol.txt.

use bytes::Bytes;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{ChangeItem, ItemMode as Mode, ItemOutcome, ItemStatus as Status};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{Cause, RequestId};
use cirrus_proto::{Failure, Reason};

use super::description::{Cost, Description, Properties, Require, Right, Shards, Space};
use super::scope::Scope;
use crate::state::bounds::{check_key, check_value};
use crate::{Transaction, Value};

/// A greater exptime is a Unix time.
const RELATIVE_SECONDS_MAX: i64 = 30 * 24 * 60 * 60;

impl Description for ChangeItem {
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref()
    }

    fn without_request_id(&self) -> Option<Kind> {
        Some(Kind::ChangeItem(Box::new(ChangeItem {
            request_id: None,
            ..self.clone()
        })))
    }

    fn properties(&self) -> Properties {
        let (cause, space) = match self.mode() {
            Mode::Delete => (Cause::Delete, Space::NotNeeded),
            Mode::Increment | Mode::Decrement => (Cause::Increment, Space::Needed),
            _ => (Cause::Put, Space::Needed),
        };
        Properties::new(cause, Shards::Data, Cost::Small, space)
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
        if is_blind(self) {
            Ok(())
        } else {
            require(Right::ReadKey(&self.key))
        }
    }
}

/// Whether the outcome is independent of what is stored.
fn is_blind(command: &ChangeItem) -> bool {
    command.mode() == Mode::Set && command.cas.is_none()
}

pub(crate) fn change(
    command: &ChangeItem,
    tx: &mut Transaction<'_>,
) -> Result<ItemOutcome, Failure> {
    let mode = command.mode();
    let now_ms = tx.now_ms();
    let only = |status: Status| {
        Ok(ItemOutcome {
            status: status.into(),
            ..Default::default()
        })
    };
    let new = |exptime| Value {
        value: command.value.clone(),
        flags: command.flags,
        expires_at_ms: expiry(exptime, now_ms),
        ..Value::default()
    };
    let found = match mode {
        _ if is_blind(command) => None,
        Mode::Delete => tx.get_any(&command.key)?,
        _ => tx.get(&command.key)?,
    };
    let Value {
        value,
        flags,
        expires_at_ms,
        ..
    } = match (mode, found, command.initial_exptime) {
        (Mode::Unspecified, ..) => return Err(Failure::invalid_field("mode", "must be set")),
        (Mode::Add, Some(_), _) => return only(Status::NotStored),
        (_, Some(old), _) if command.cas.is_some_and(|cas| cas != old.version) => {
            return only(Status::Exists);
        }
        (Mode::Set | Mode::Replace, None, _) if command.cas.is_some() => {
            return only(Status::NotFound);
        }
        (Mode::Set | Mode::Add, ..) | (Mode::Replace, Some(_), _) => new(0),
        (Mode::Replace, None, _) | (Mode::Append | Mode::Prepend, None, None) => {
            return only(Status::NotStored);
        }
        (Mode::Delete | Mode::Touch, None, _) | (_, None, None) => return only(Status::NotFound),
        (_, None, Some(exptime)) => new(exptime),
        (Mode::Delete, Some(old), _) => {
            return tx
                .remove_value(command.key.clone(), &old)
                .and(only(Status::Done));
        }
        (Mode::Touch, Some(old), _) => old,
        (Mode::Append, Some(old), _) => Value {
            value: [&old.value[..], &command.value].concat().into(),
            ..old
        },
        (Mode::Prepend, Some(old), _) => Value {
            value: [&command.value[..], &old.value].concat().into(),
            ..old
        },
        (Mode::Increment, Some(old), _) => {
            counted(old, |number| number.wrapping_add(command.delta))?
        }
        (Mode::Decrement, Some(old), _) => {
            counted(old, |number| number.saturating_sub(command.delta))?
        }
    };
    let expires_at_ms = command
        .exptime
        .map_or(expires_at_ms, |exptime| expiry(exptime, now_ms));
    let version = tx.put(command.key.clone(), value.clone(), expires_at_ms, flags)?;
    let size_bytes = value.len() as u64;
    let value = if command.returns_value || matches!(mode, Mode::Increment | Mode::Decrement) {
        value
    } else {
        Bytes::new()
    };
    Ok(ItemOutcome {
        status: Status::Done.into(),
        value,
        flags,
        version,
        expires_at_ms,
        size_bytes,
    })
}

fn expiry(exptime: i64, now_ms: u64) -> u64 {
    let ms = exptime.unsigned_abs().saturating_mul(1000);
    match exptime {
        ..0 => now_ms,
        0 => 0,
        1..=RELATIVE_SECONDS_MAX => now_ms.saturating_add(ms),
        _ => ms,
    }
}

fn counted(old: Value, count: impl Fn(u64) -> u64) -> Result<Value, Failure> {
    let number = str::from_utf8(old.value.trim_ascii())
        .ok()
        .and_then(|text| text.parse().ok());
    let number = number.ok_or_else(|| {
        Failure::new(
            Reason::NotANumber,
            "the value is not a decimal unsigned 64-bit number",
        )
    })?;
    Ok(Value {
        value: count(number).to_string().into(),
        ..old
    })
}
