//! Commands that set, remove and report a key's expiry.

use bytes::Bytes;
use cirrus_kv::Value;

use crate::arguments::{integer, is, lower, shown};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result, fail};

/// The [`Value::expires_at_ms`] of a key that does not expire.
pub(super) const NEVER: u64 = 0;

/// What TTL and its relatives answer in place of a time.
const NO_EXPIRY_REPLY: Reply = Reply::Integer(-1);
const NO_KEY_REPLY: Reply = Reply::Integer(-2);

/// The unit of a client's time, and what it counts from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeForm {
    /// Counted from now, as after EX.
    Seconds,
    /// Counted from now, as after PX.
    Milliseconds,
    /// Counted from the Unix epoch, as after EXAT.
    UnixSeconds,
    /// Counted from the Unix epoch, as after PXAT.
    UnixMilliseconds,
}

impl TimeForm {
    fn unit_ms(self) -> i64 {
        match self {
            TimeForm::Seconds | TimeForm::UnixSeconds => 1000,
            TimeForm::Milliseconds | TimeForm::UnixMilliseconds => 1,
        }
    }

    fn origin_ms(self, context: &Context<'_, '_>) -> i64 {
        match self {
            TimeForm::Seconds | TimeForm::Milliseconds => {
                context.transaction().note_time_dependence();
                context.now_ms() as i64
            }
            TimeForm::UnixSeconds | TimeForm::UnixMilliseconds => 0,
        }
    }
}

/// Converts a client's time to a [`Value::expires_at_ms`]. Fails if that overflows.
pub(super) fn to_unix_ms(
    context: &Context<'_, '_>,
    command: &[u8],
    form: TimeForm,
    time: i64,
) -> Result<u64> {
    if let Some(since_origin_ms) = time.checked_mul(form.unit_ms())
        && let Some(unix_ms) = since_origin_ms.checked_add(form.origin_ms(context))
    {
        // A time up to the epoch has passed, and must not be mistaken for `NEVER`.
        return Ok(unix_ms.max(1) as u64);
    }
    Err(invalid_time(command))
}

/// The inverse of [`to_unix_ms`], rounded to the nearest unit.
fn from_unix_ms(context: &Context<'_, '_>, form: TimeForm, unix_ms: u64) -> i64 {
    let unix_ms = i64::try_from(unix_ms).unwrap_or(i64::MAX);
    let since_origin_ms = unix_ms - form.origin_ms(context);
    since_origin_ms.saturating_add(form.unit_ms() / 2) / form.unit_ms()
}

/// Creates the error for a time that is out of range.
pub(super) fn invalid_time(command: &[u8]) -> Error {
    let command = lower(command);
    Error::new(format!("invalid expire time in '{command}' command"))
}

/// Stores a key's value with another expiry, or removes the key if that has passed.
pub(super) fn put_with_expiry(
    context: &mut Context<'_, '_>,
    key: &[u8],
    mut value: Value,
    expires_at_ms: u64,
) -> Result<()> {
    value.expires_at_ms = expires_at_ms;
    context.put(key, value)
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`, each with `key time [NX | XX | GT | LT]`
pub(crate) fn expire(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    form: TimeForm,
) -> Result<Reply> {
    let key = &arguments[1];
    let conditions = ExpireConditions::parse(&arguments[3..])?;
    let time = integer(&arguments[2])?;
    let expires_at_ms = to_unix_ms(context, &arguments[0], form, time)?;

    let Some(value) = context.get(key)? else {
        return Ok(false.into());
    };
    if !conditions.allow(value.expires_at_ms, expires_at_ms) {
        return Ok(false.into());
    }

    put_with_expiry(context, key, value, expires_at_ms)?;
    Ok(true.into())
}

/// The options of EXPIRE. XX may be combined with GT or LT.
#[derive(Default)]
struct ExpireConditions {
    /// NX
    only_without_expiry: bool,
    /// XX
    only_with_expiry: bool,
    /// GT
    only_later: bool,
    /// LT
    only_earlier: bool,
}

impl ExpireConditions {
    fn parse(words: &[Bytes]) -> Result<ExpireConditions> {
        let mut conditions = ExpireConditions::default();
        for word in words {
            if is(word, "nx") {
                conditions.only_without_expiry = true;
            } else if is(word, "xx") {
                conditions.only_with_expiry = true;
            } else if is(word, "gt") {
                conditions.only_later = true;
            } else if is(word, "lt") {
                conditions.only_earlier = true;
            } else {
                return fail(format!("Unsupported option {}", shown(word)));
            }
        }

        conditions.check_compatible()?;
        Ok(conditions)
    }

    fn check_compatible(&self) -> Result<()> {
        let concerns_old_expiry = self.only_with_expiry || self.only_later || self.only_earlier;
        ensure(
            !(self.only_without_expiry && concerns_old_expiry),
            "NX and XX, GT or LT options at the same time are not compatible",
        )?;
        ensure(
            !(self.only_later && self.only_earlier),
            "GT and LT options at the same time are not compatible",
        )
    }

    /// Whether a key's expiry may be replaced.
    fn allow(&self, old_ms: u64, new_ms: u64) -> bool {
        // For GT and LT, no expiry counts as later than any time.
        if old_ms == NEVER {
            return !self.only_with_expiry && !self.only_later;
        }

        if self.only_later {
            new_ms > old_ms
        } else if self.only_earlier {
            new_ms < old_ms
        } else {
            !self.only_without_expiry
        }
    }
}

/// `PERSIST key`
pub(crate) fn persist(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let Some(value) = context.get(key)? else {
        return Ok(false.into());
    };
    if value.expires_at_ms == NEVER {
        return Ok(false.into());
    }

    put_with_expiry(context, key, value, NEVER)?;
    Ok(true.into())
}

/// `TTL key`, `PTTL key`, `EXPIRETIME key` and `PEXPIRETIME key`
pub(crate) fn ttl(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    form: TimeForm,
) -> Result<Reply> {
    let Some(value) = context.get(&arguments[1])? else {
        return Ok(NO_KEY_REPLY);
    };
    if value.expires_at_ms == NEVER {
        return Ok(NO_EXPIRY_REPLY);
    }

    let time = from_unix_ms(context, form, value.expires_at_ms);
    Ok(Reply::Integer(time))
}
