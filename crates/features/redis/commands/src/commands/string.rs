//! Strings, which are the values of gRPC and memcached.
//!
//! A command that replaces a string, such as SET, stores a new [`Value`]. One that edits it, such
//! as APPEND or INCR, keeps its expiry and its flags.

use std::ops::Range;

use bytes::Bytes;
use cirrus_kv::Value;

use super::expiry::{self, NEVER, TimeForm};
use crate::arguments::{Words, double, integer, pairs};
use crate::error::ensure;
use crate::number::{Decimal, checked_sum, decimal_sum};
use crate::{Context, Error, Reply, Result, fail, ranks};

/// Redis's own limit on a string's length. The shard's limit on values applies as well.
const STRING_BYTES_MAX: usize = 512 << 20;

/// Stores a string in place of whatever the key holds.
pub(super) fn replace(
    context: &mut Context<'_, '_>,
    key: &[u8],
    bytes: &Bytes,
    expires_at_ms: u64,
) -> Result<()> {
    let value = Value {
        value: bytes.clone(),
        expires_at_ms,
        ..Value::default()
    };
    context.put(key, value)
}

/// Stores other bytes with the same expiry and flags.
pub(super) fn update(
    context: &mut Context<'_, '_>,
    key: &[u8],
    old: Option<Value>,
    bytes: impl Into<Bytes>,
) -> Result<()> {
    let value = Value {
        value: bytes.into(),
        ..old.unwrap_or_default()
    };
    context.put(key, value)
}

/// Returns a string's bytes. A missing key has none.
fn bytes_of(string: Option<&Value>) -> &[u8] {
    match string {
        Some(string) => &string.value,
        None => &[],
    }
}

/// Returns a copy that is filled up with zeros to at least this length.
pub(super) fn padded_copy(
    context: &Context<'_, '_>,
    string: Option<&Value>,
    length: usize,
) -> Result<Vec<u8>> {
    // The client chooses the length, so it is checked before anything is allocated.
    ensure(
        length <= STRING_BYTES_MAX,
        "string exceeds maximum allowed size (proto-max-bulk-len)",
    )?;
    context.check_size("value", length)?;

    let mut bytes = bytes_of(string).to_vec();
    if bytes.len() < length {
        bytes.resize(length, 0);
    }
    Ok(bytes)
}

/// Two inclusive indexes into a string, which count from its end if they are negative.
#[derive(Clone, Copy)]
pub(super) struct Indexes {
    pub(super) first: i64,
    pub(super) last: i64,
}

impl Indexes {
    /// The whole string.
    pub(super) const ALL: Indexes = Indexes { first: 0, last: -1 };

    pub(super) fn parse(first: &[u8], last: &[u8]) -> Result<Indexes> {
        Ok(Indexes {
            first: integer(first)?,
            last: integer(last)?,
        })
    }

    /// Whether both count from the end, and are in the wrong order. [`Self::within`] does not
    /// notice that if both lie before the start.
    pub(super) fn are_negative_and_reversed(self) -> bool {
        self.first < 0 && self.last < self.first
    }

    /// Returns what they select from a string of this length. Unlike in a list, a last index before
    /// the start means the first byte.
    pub(super) fn within(self, length: usize) -> Range<usize> {
        let last = self.last.max(-(length as i64));
        let range = ranks::from_indexes(self.first, last, length as u64);
        range.start as usize..range.end as usize
    }
}

/// What SET or GETEX does with the key's expiry.
enum Expiry<'a> {
    /// KEEPTTL, and the default of GETEX.
    Keep,
    /// PERSIST, and the default of SET.
    Remove,
    /// EX, PX, EXAT or PXAT. The time is parsed only when it is used.
    Set { form: TimeForm, time: &'a Bytes },
}

impl<'a> Expiry<'a> {
    /// Notes this option. It may repeat an earlier one, which it replaces, but not follow another.
    fn choose(self, chosen: &mut Option<Expiry<'a>>) -> Result<()> {
        if let Some(earlier) = chosen
            && !self.is_same_option(earlier)
        {
            return Err(Error::SYNTAX);
        }
        *chosen = Some(self);
        Ok(())
    }

    fn is_same_option(&self, other: &Expiry<'_>) -> bool {
        match (self, other) {
            (Expiry::Keep, Expiry::Keep) | (Expiry::Remove, Expiry::Remove) => true,
            (Expiry::Set { form: one, .. }, Expiry::Set { form: other, .. }) => one == other,
            _ => false,
        }
    }

    /// Reads the option EX, PX, EXAT or PXAT, and fails for any other keyword.
    fn parse_timed(keyword: &str, words: &mut Words<'a>) -> Result<Expiry<'a>> {
        let form = match keyword {
            "ex" => TimeForm::Seconds,
            "px" => TimeForm::Milliseconds,
            "exat" => TimeForm::UnixSeconds,
            "pxat" => TimeForm::UnixMilliseconds,
            _ => return Err(Error::SYNTAX),
        };
        let time = words.value()?;
        Ok(Expiry::Set { form, time })
    }
}

/// Reads the time of an expiry, which must be positive, and returns it in Unix milliseconds.
fn parse_expiry_ms(
    context: &Context<'_, '_>,
    command: &[u8],
    form: TimeForm,
    text: &[u8],
) -> Result<u64> {
    let time = integer(text)?;
    if time <= 0 {
        return Err(expiry::invalid_time(command));
    }
    expiry::to_unix_ms(context, command, form, time)
}

/// What SET requires of the key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    /// NX
    Missing,
    /// XX
    Exists,
}

impl Condition {
    fn holds(self, context: &Context<'_, '_>, key: &[u8]) -> Result<bool> {
        let exists = context.get(key)?.is_some();
        Ok(match self {
            Condition::Missing => !exists,
            Condition::Exists => exists,
        })
    }
}

/// What follows the value in SET.
struct SetOptions<'a> {
    condition: Option<Condition>,
    returns_old: bool,
    expiry: Expiry<'a>,
}

impl<'a> SetOptions<'a> {
    fn parse(words: &'a [Bytes]) -> Result<SetOptions<'a>> {
        let mut condition = None;
        let mut returns_old = false;
        let mut expiry = None;

        let mut words = Words(words);
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "nx" if condition == Some(Condition::Exists) => return Err(Error::SYNTAX),
                "xx" if condition == Some(Condition::Missing) => return Err(Error::SYNTAX),
                "nx" => condition = Some(Condition::Missing),
                "xx" => condition = Some(Condition::Exists),
                "get" => returns_old = true,
                "keepttl" => Expiry::Keep.choose(&mut expiry)?,
                _ => Expiry::parse_timed(&keyword, &mut words)?.choose(&mut expiry)?,
            }
        }

        Ok(SetOptions {
            condition,
            returns_old,
            expiry: expiry.unwrap_or(Expiry::Remove),
        })
    }
}

/// `SET key value [NX | XX] [GET] [EX time | PX time | EXAT time | PXAT time | KEEPTTL]`
pub(crate) fn set(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let options = SetOptions::parse(&arguments[3..])?;

    let expires_at_ms = match options.expiry {
        Expiry::Keep => context.get(key)?.map_or(NEVER, |old| old.expires_at_ms),
        Expiry::Remove => NEVER,
        Expiry::Set { form, time } => parse_expiry_ms(context, &arguments[0], form, time)?,
    };

    // With GET, the reply is the old string, whether or not the condition holds.
    let old_reply = if options.returns_old {
        Some(string_reply(context, key)?)
    } else {
        None
    };

    if let Some(condition) = options.condition
        && !condition.holds(context, key)?
    {
        return Ok(old_reply.unwrap_or(Reply::Null));
    }

    replace(context, key, &arguments[2], expires_at_ms)?;
    Ok(old_reply.unwrap_or(Reply::OK))
}

/// `SETEX key seconds value` and `PSETEX key milliseconds value`
pub(crate) fn setex(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    form: TimeForm,
) -> Result<Reply> {
    let expires_at_ms = parse_expiry_ms(context, &arguments[0], form, &arguments[2])?;
    replace(context, &arguments[1], &arguments[3], expires_at_ms)?;
    Ok(Reply::OK)
}

/// Returns a key's string, or null if the key is missing.
fn string_reply(context: &Context<'_, '_>, key: &[u8]) -> Result<Reply> {
    match context.get_string(key)? {
        Some(string) => Ok(string.value.into()),
        None => Ok(Reply::Null),
    }
}

/// `GET key`
pub(crate) fn get(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    string_reply(context, &arguments[1])
}

/// `GETDEL key`
pub(crate) fn getdel(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let old_reply = string_reply(context, key)?;
    context.delete(key)?;
    Ok(old_reply)
}

/// `GETSET key value`
pub(crate) fn getset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let old_reply = string_reply(context, key)?;
    replace(context, key, &arguments[2], NEVER)?;
    Ok(old_reply)
}

/// `GETEX key [EX time | PX time | EXAT time | PXAT time | PERSIST]`
pub(crate) fn getex(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let new_expiry = parse_getex_options(&arguments[2..])?;
    let Some(old) = context.get_string(key)? else {
        return Ok(Reply::Null);
    };

    match new_expiry {
        Expiry::Keep => {}
        Expiry::Remove => {
            expiry::persist(context, arguments)?;
        }
        Expiry::Set { form, time } => {
            let expires_at_ms = parse_expiry_ms(context, &arguments[0], form, time)?;
            expiry::put_with_expiry(context, key, old.clone(), expires_at_ms)?;
        }
    }
    Ok(old.value.into())
}

fn parse_getex_options(words: &[Bytes]) -> Result<Expiry<'_>> {
    let mut expiry = None;

    let mut words = Words(words);
    while let Some(keyword) = words.keyword() {
        let option = match keyword.as_str() {
            "persist" => Expiry::Remove,
            _ => Expiry::parse_timed(&keyword, &mut words)?,
        };
        option.choose(&mut expiry)?;
    }
    Ok(expiry.unwrap_or(Expiry::Keep))
}

/// `MGET key [key ...]`
pub(crate) fn mget(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut replies = Vec::new();
    for key in &arguments[1..] {
        // Unlike in GET, a collection is no error, but counts as missing.
        let reply = match context.get(key)? {
            Some(value) if value.collection.is_none() => value.value.into(),
            _ => Reply::Null,
        };
        replies.push(reply);
    }
    Ok(Reply::Array(replies))
}

/// `MSET key value [key value ...]`
pub(crate) fn mset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    for [key, value] in pairs(arguments, 1)? {
        replace(context, key, value, NEVER)?;
    }
    Ok(Reply::OK)
}

/// `MSETNX key value [key value ...]` and `SETNX key value`
pub(crate) fn msetnx(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    for [key, _] in pairs(arguments, 1)? {
        if context.get(key)?.is_some() {
            return Ok(false.into());
        }
    }

    mset(context, arguments)?;
    Ok(true.into())
}

/// `STRLEN key`
pub(crate) fn strlen(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let bytes = context.get_bytes(&arguments[1])?;
    Ok(bytes.len().into())
}

/// `APPEND key value`
pub(crate) fn append(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let suffix = &arguments[2];

    let old = context.get_string(key)?;
    let bytes = [bytes_of(old.as_ref()), suffix].concat();
    let length = bytes.len();

    update(context, key, old, bytes)?;
    Ok(length.into())
}

/// `GETRANGE key start end` and `SUBSTR key start end`
pub(crate) fn getrange(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let indexes = Indexes::parse(&arguments[2], &arguments[3])?;
    let bytes = context.get_bytes(&arguments[1])?;
    if indexes.are_negative_and_reversed() {
        return Ok(Bytes::new().into());
    }

    let range = indexes.within(bytes.len());
    Ok(bytes.slice(range).into())
}

/// `SETRANGE key offset value`
pub(crate) fn setrange(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let Ok(start) = usize::try_from(integer(&arguments[2])?) else {
        return fail("offset is out of range");
    };
    let replacement = &arguments[3];

    // An empty value neither creates the key nor pads the string.
    if replacement.is_empty() {
        return strlen(context, arguments);
    }

    let old = context.get_string(key)?;
    let end = start + replacement.len();
    let mut bytes = padded_copy(context, old.as_ref(), end)?;
    bytes[start..end].copy_from_slice(replacement);
    let length = bytes.len();

    update(context, key, old, bytes)?;
    Ok(length.into())
}

/// `INCR key` and `DECR key`
///
/// Adds to the integer that the key holds, and replies with the sum. A missing key counts as 0.
pub(crate) fn add(context: &mut Context<'_, '_>, arguments: &[Bytes], delta: i64) -> Result<Reply> {
    let key = &arguments[1];
    let old = context.get_string(key)?;
    let number = match &old {
        Some(old) => integer(&old.value)?,
        None => 0,
    };
    let sum = checked_sum(number, delta)?;

    update(context, key, old, sum.to_string())?;
    Ok(sum.into())
}

/// `INCRBY key increment`
pub(crate) fn incrby(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let delta = integer(&arguments[2])?;
    add(context, arguments, delta)
}

/// `DECRBY key decrement`
pub(crate) fn decrby(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let decrement = integer(&arguments[2])?;
    let Some(delta) = decrement.checked_neg() else {
        return fail("decrement would overflow");
    };
    add(context, arguments, delta)
}

/// `INCRBYFLOAT key increment`
pub(crate) fn incrbyfloat(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let old = context.get_string(key)?;
    let old_text: &[u8] = match &old {
        Some(old) => &old.value,
        None => b"0",
    };

    let number = Decimal {
        text: old_text,
        value: double(old_text)?,
    };
    let delta = Decimal {
        text: &arguments[2],
        value: double(&arguments[2])?,
    };
    let sum = decimal_sum(number, delta)?;

    update(context, key, old, sum.clone())?;
    Ok(sum.into())
}
