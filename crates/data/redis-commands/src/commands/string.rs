//! Strings, which are the values of gRPC and memcached.

use std::ops::Range;

use bytes::Bytes;
use cirrus_kv::Value;

use super::expiry::moment;
use crate::arguments::{Words, double, integer, pairs};
use crate::error::ensure;
use crate::number::{Decimal, checked_sum, decimal_sum};
use crate::ranks;
use crate::{Context, Error, Reply, Result, fail};

fn new(bytes: &Bytes, expires_at_ms: u64) -> Value {
    Value {
        value: bytes.clone(),
        expires_at_ms,
        ..Value::default()
    }
}

/// Stores other bytes with the same expiry and flags.
pub(super) fn update(
    context: &mut Context<'_, '_>,
    key: &[u8],
    old: Option<Value>,
    bytes: impl Into<Bytes>,
) -> Result<()> {
    context.put(
        key,
        Value {
            value: bytes.into(),
            ..old.unwrap_or_default()
        },
    )
}

/// Returns a copy that is filled up with zeros to at least this length.
pub(super) fn padded(
    context: &Context<'_, '_>,
    old: Option<&Value>,
    length: usize,
) -> Result<Vec<u8>> {
    ensure(
        length <= 512 << 20,
        "string exceeds maximum allowed size (proto-max-bulk-len)",
    )?;
    context.check_size("value", length)?;
    let mut bytes = old.map(|old| old.value.to_vec()).unwrap_or_default();
    bytes.resize(length.max(bytes.len()), 0);
    Ok(bytes)
}

/// The options of SET and GETEX.
#[derive(Default)]
struct Options<'a> {
    must_exist: Option<bool>,
    returns_old: bool,
    /// The option about the expiry, and its time if it has one.
    expiry: Option<(String, Option<&'a Bytes>)>,
}

impl<'a> Options<'a> {
    fn parse(mut words: Words<'a>, is_set: bool) -> Result<Self> {
        let mut options = Options::default();
        while let Some(keyword) = words.keyword() {
            match (&*keyword, is_set) {
                ("nx" | "xx", true) if options.must_exist != Some(keyword == "nx") => {
                    options.must_exist = Some(keyword == "xx")
                }
                ("get", true) => options.returns_old = true,
                _ if options
                    .expiry
                    .as_ref()
                    .is_some_and(|(earlier, _)| *earlier != keyword) =>
                {
                    return Err(Error::SYNTAX);
                }
                ("keepttl", true) | ("persist", false) => options.expiry = Some((keyword, None)),
                ("ex" | "px" | "exat" | "pxat", _) => {
                    options.expiry = Some((keyword, Some(words.value()?)))
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }
}

pub(crate) fn set(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let Options {
        must_exist,
        returns_old,
        expiry,
    } = Options::parse(Words(&arguments[3..]), true)?;
    let expires_at_ms = match expiry {
        Some((form, Some(time))) => moment(context, &arguments[0], &form, time, 1)?,
        Some((_, None)) => context
            .get(&arguments[1])?
            .map_or(0, |old| old.expires_at_ms),
        None => 0,
    };
    let old = returns_old.then(|| get(context, arguments)).transpose()?;
    if must_exist.is_some() && must_exist != Some(context.get(&arguments[1])?.is_some()) {
        return Ok(old.into());
    }
    context
        .put(&arguments[1], new(&arguments[2], expires_at_ms))
        .map(|()| old.unwrap_or(Reply::OK))
}

pub(crate) fn setex(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    form: &str,
) -> Result<Reply> {
    context
        .put(
            &arguments[1],
            new(
                &arguments[3],
                moment(context, &arguments[0], form, &arguments[2], 1)?,
            ),
        )
        .map(|()| Reply::OK)
}

pub(crate) fn get(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(context
        .get_string(&arguments[1])?
        .map(|found| found.value)
        .into())
}

pub(crate) fn getdel(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let old = get(context, arguments)?;
    context.delete(&arguments[1]).map(|_| old)
}

pub(crate) fn getset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let old = get(context, arguments)?;
    context
        .put(&arguments[1], new(&arguments[2], 0))
        .map(|()| old)
}

pub(crate) fn getex(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let options = Options::parse(Words(&arguments[2..]), false)?;
    let Some(old) = context.get_string(&arguments[1])? else {
        return Ok(Reply::Null);
    };
    match options.expiry {
        Some((form, Some(time))) => context.put(
            &arguments[1],
            Value {
                expires_at_ms: moment(context, &arguments[0], &form, time, 1)?,
                ..old.clone()
            },
        )?,
        Some((_, None)) => _ = super::expiry::persist(context, arguments)?,
        None => {}
    }
    Ok(old.value.into())
}

pub(crate) fn mget(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let one = |key: &Bytes| {
        Ok(context
            .get(key)?
            .filter(|found| found.collection.is_none())
            .map(|found| found.value)
            .into())
    };
    arguments[1..]
        .iter()
        .map(one)
        .collect::<Result<_>>()
        .map(Reply::Array)
}

pub(crate) fn mset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    pairs(arguments, 1)?
        .iter()
        .try_for_each(|[key, value]| context.put(key, new(value, 0)))
        .map(|()| Reply::OK)
}

pub(crate) fn msetnx(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    for [key, _] in pairs(arguments, 1)? {
        if context.get(key)?.is_some() {
            return Ok(false.into());
        }
    }
    mset(context, arguments).map(|_| true.into())
}

pub(crate) fn strlen(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(context.get_bytes(&arguments[1])?.len().into())
}

pub(crate) fn append(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let old = context.get_string(&arguments[1])?;
    let bytes = [
        old.as_ref().map_or(&[][..], |old| &old.value),
        &arguments[2],
    ]
    .concat();
    let length = bytes.len();
    update(context, &arguments[1], old, bytes).map(|()| length.into())
}

/// Unlike in a list, a last index before the start means the first byte.
pub(super) fn clamped(first: i64, last: i64, length: usize) -> Range<usize> {
    let Range { start, end } =
        ranks::from_indexes(first, last.max(-(length as i64)), length as u64);
    start as usize..end as usize
}

pub(crate) fn getrange(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let first = integer(&arguments[2])?;
    let last = integer(&arguments[3])?;
    let bytes = context.get_bytes(&arguments[1])?;
    Ok(bytes
        .slice(if last < first && first < 0 {
            0..0
        } else {
            clamped(first, last, bytes.len())
        })
        .into())
}

pub(crate) fn setrange(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let start =
        usize::try_from(integer(&arguments[2])?).or_else(|_| fail("offset is out of range"))?;
    if arguments[3].is_empty() {
        return strlen(context, arguments);
    }
    let old = context.get_string(&arguments[1])?;
    let end = start + arguments[3].len();
    let mut bytes = padded(context, old.as_ref(), end)?;
    bytes[start..end].copy_from_slice(&arguments[3]);
    let length = bytes.len();
    update(context, &arguments[1], old, bytes).map(|()| length.into())
}

fn add(context: &mut Context<'_, '_>, key: &[u8], delta: i64) -> Result<Reply> {
    let old = context.get_string(key)?;
    let sum = checked_sum(
        old.as_ref().map_or(Ok(0), |old| integer(&old.value))?,
        delta,
    )?;
    update(context, key, old, sum.to_string()).map(|()| sum.into())
}

/// INCR and DECR.
pub(crate) fn add_constant(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    delta: i64,
) -> Result<Reply> {
    add(context, &arguments[1], delta)
}

pub(crate) fn incrby(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    add(context, &arguments[1], integer(&arguments[2])?)
}

pub(crate) fn decrby(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    add(
        context,
        &arguments[1],
        integer(&arguments[2])?
            .checked_neg()
            .ok_or_else(|| Error::new("decrement would overflow"))?,
    )
}

pub(crate) fn incrbyfloat(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let old = context.get_string(&arguments[1])?;
    let text = old.as_ref().map_or(&b"0"[..], |old| &old.value);
    let number = Decimal {
        text,
        value: double(text)?,
    };
    let delta = Decimal {
        text: &arguments[2],
        value: double(&arguments[2])?,
    };
    let sum = decimal_sum(number, delta)?;
    update(context, &arguments[1], old, sum.clone()).map(|()| sum.into())
}
