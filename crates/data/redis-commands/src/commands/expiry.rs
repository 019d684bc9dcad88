//! Commands that set, remove and report a key's expiry.
//!
//! A time's *form* is named by SET's option for it:
//!
//! | form | unit | counted from |
//! | --- | --- | --- |
//! | "ex" | seconds | now |
//! | "px" | milliseconds | now |
//! | "exat" | seconds | the Unix epoch |
//! | "pxat" | milliseconds | the Unix epoch |

use bytes::Bytes;
use cirrus_kv::Value;

use crate::arguments::{integer, is, lower, shown};
use crate::error::ensure;
use crate::{Context, Reply, Result, fail};

/// The [`Value::expires_at_ms`] of a key that does not expire.
pub(super) const NEVER: u64 = 0;

/// What TTL and its relatives answer in place of a time.
const NO_EXPIRY_REPLY: Reply = Reply::Integer(-1);
const NO_KEY_REPLY: Reply = Reply::Integer(-2);

/// Converts between the times of one form and Unix milliseconds.
#[derive(Clone, Copy)]
struct TimeScale {
    unit_ms: i64,
    origin_ms: i64,
}

impl TimeScale {
    fn of_form(context: &Context<'_, '_>, form: &str) -> TimeScale {
        let unit_ms = if form.starts_with('p') { 1 } else { 1000 };
        let origin_ms = if form.ends_with("at") {
            0
        } else {
            context.now_ms() as i64
        };
        TimeScale { unit_ms, origin_ms }
    }

    /// Returns `None` if the result overflows.
    fn unix_ms(self, time: i64) -> Option<i64> {
        time.checked_mul(self.unit_ms)?.checked_add(self.origin_ms)
    }

    /// The inverse of [`Self::unix_ms`], rounded to the nearest unit.
    fn rounded_time(self, unix_ms: i64) -> i64 {
        let since_origin_ms = unix_ms - self.origin_ms;
        since_origin_ms.saturating_add(self.unit_ms / 2) / self.unit_ms
    }
}

/// Reads a time that is at least `min`, and returns it in Unix milliseconds.
pub(super) fn moment(
    context: &Context<'_, '_>,
    command: &[u8],
    form: &str,
    text: &[u8],
    min: i64,
) -> Result<u64> {
    let time = integer(text)?;

    if time >= min
        && let Some(unix_ms) = TimeScale::of_form(context, form).unix_ms(time)
    {
        // A time up to the epoch has passed, and must not be mistaken for `NEVER`.
        return Ok(unix_ms.max(1) as u64);
    }

    let command = lower(command);
    fail(format!("invalid expire time in '{command}' command"))
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`, each with `key time [NX | XX | GT | LT]`
pub(crate) fn expire(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    form: &str,
) -> Result<Reply> {
    let key = &arguments[1];
    let conditions = ExpireConditions::parse(&arguments[3..])?;
    let expires_at_ms = moment(context, &arguments[0], form, &arguments[2], i64::MIN)?;

    let Some(value) = context.get(key)? else {
        return Ok(false.into());
    };
    if !conditions.allow(value.expires_at_ms, expires_at_ms) {
        return Ok(false.into());
    }

    let expiring = Value {
        expires_at_ms,
        ..value
    };
    context.put(key, expiring)?;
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

    let persistent = Value {
        expires_at_ms: NEVER,
        ..value
    };
    context.put(key, persistent)?;
    Ok(true.into())
}

/// `TTL key`, `PTTL key`, `EXPIRETIME key` and `PEXPIRETIME key`
pub(crate) fn ttl(context: &mut Context<'_, '_>, arguments: &[Bytes], form: &str) -> Result<Reply> {
    let Some(value) = context.get(&arguments[1])? else {
        return Ok(NO_KEY_REPLY);
    };
    if value.expires_at_ms == NEVER {
        return Ok(NO_EXPIRY_REPLY);
    }

    let expires_at_ms = i64::try_from(value.expires_at_ms).unwrap_or(i64::MAX);
    let time = TimeScale::of_form(context, form).rounded_time(expires_at_ms);
    Ok(Reply::Integer(time))
}
