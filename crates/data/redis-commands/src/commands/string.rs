//! Strings, which are the values of gRPC and memcached.

use std::ops::Range;

use bytes::Bytes;
use cirrus_kv::Value;
use cirrus_proto::{Failure, Reason};

use super::expiry::moment;
use crate::arguments::{Words, double, integer, lower, ranks};
use crate::error::ensure;
use crate::number::decimal_sum;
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
    cx: &mut Context<'_, '_>,
    key: &[u8],
    old: Option<Value>,
    bytes: impl Into<Bytes>,
) -> Result<()> {
    cx.put(
        key,
        Value {
            value: bytes.into(),
            ..old.unwrap_or_default()
        },
    )
}

/// Returns a copy that is filled up with zeros to at least this length.
pub(super) fn padded(cx: &Context<'_, '_>, old: Option<&Value>, length: usize) -> Result<Vec<u8>> {
    ensure(
        length <= 512 << 20,
        "string exceeds maximum allowed size (proto-max-bulk-len)",
    )?;
    check_size(cx, "value", length)?;
    let mut bytes = old.map(|old| old.value.to_vec()).unwrap_or_default();
    bytes.resize(length.max(bytes.len()), 0);
    Ok(bytes)
}

/// Checks the size of a value or an element.
pub(super) fn check_size(cx: &Context<'_, '_>, field: &str, bytes: usize) -> Result<()> {
    let limit = cx.tx.limits().value_bytes;
    if bytes > limit {
        Err(Failure::too_large(Reason::ValueTooLarge, field, bytes, limit).into())
    } else {
        Ok(())
    }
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

pub(crate) fn set(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let Options {
        must_exist,
        returns_old,
        expiry,
    } = Options::parse(Words(&args[3..]), true)?;
    let expires_at_ms = match expiry {
        Some((form, Some(time))) => moment(cx, &args[0], &form, time, 1)?,
        Some((_, None)) => cx.get(&args[1])?.map_or(0, |old| old.expires_at_ms),
        None => 0,
    };
    let old = returns_old.then(|| get(cx, args)).transpose()?;
    if must_exist.is_some() && must_exist != Some(cx.get(&args[1])?.is_some()) {
        return Ok(old.into());
    }
    cx.put(&args[1], new(&args[2], expires_at_ms))
        .map(|()| old.unwrap_or(Reply::OK))
}

pub(crate) fn setex(cx: &mut Context<'_, '_>, args: &[Bytes], form: &str) -> Result<Reply> {
    cx.put(
        &args[1],
        new(&args[3], moment(cx, &args[0], form, &args[2], 1)?),
    )
    .map(|()| Reply::OK)
}

pub(crate) fn get(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(cx.string(&args[1])?.map(|found| found.value).into())
}

pub(crate) fn getdel(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let old = get(cx, args)?;
    cx.delete(&args[1]).map(|_| old)
}

pub(crate) fn getset(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let old = get(cx, args)?;
    cx.put(&args[1], new(&args[2], 0)).map(|()| old)
}

pub(crate) fn getex(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let options = Options::parse(Words(&args[2..]), false)?;
    let Some(old) = cx.string(&args[1])? else {
        return Ok(Reply::Null);
    };
    match options.expiry {
        Some((form, Some(time))) => cx.put(
            &args[1],
            Value {
                expires_at_ms: moment(cx, &args[0], &form, time, 1)?,
                ..old.clone()
            },
        )?,
        Some((_, None)) => _ = super::expiry::persist(cx, args)?,
        None => {}
    }
    Ok(old.value.into())
}

pub(crate) fn mget(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let one = |key: &Bytes| {
        Ok(cx
            .get(key)?
            .filter(|found| found.collection.is_none())
            .map(|found| found.value)
            .into())
    };
    args[1..]
        .iter()
        .map(one)
        .collect::<Result<_>>()
        .map(Reply::Array)
}

/// Returns the arguments from an index on, two by two.
pub(super) fn pairs(args: &[Bytes], from: usize) -> Result<&[[Bytes; 2]]> {
    let (pairs, rest) = args[from..].as_chunks();
    if rest.is_empty() {
        Ok(pairs)
    } else {
        Err(Error::arity(&lower(&args[0])))
    }
}

pub(crate) fn mset(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    pairs(args, 1)?
        .iter()
        .try_for_each(|[key, value]| cx.put(key, new(value, 0)))
        .map(|()| Reply::OK)
}

pub(crate) fn msetnx(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    for [key, _] in pairs(args, 1)? {
        if cx.get(key)?.is_some() {
            return Ok(false.into());
        }
    }
    mset(cx, args).map(|_| true.into())
}

pub(crate) fn strlen(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(cx.bytes(&args[1])?.len().into())
}

pub(crate) fn append(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let old = cx.string(&args[1])?;
    let bytes = [old.as_ref().map_or(&[][..], |old| &old.value), &args[2]].concat();
    let length = bytes.len();
    update(cx, &args[1], old, bytes).map(|()| length.into())
}

/// Unlike in a list, a last index before the start means the first byte.
pub(super) fn clamped(first: i64, last: i64, length: usize) -> Range<usize> {
    let Range { start, end } = ranks(first, last.max(-(length as i64)), length as u64);
    start as usize..end as usize
}

pub(crate) fn getrange(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let first = integer(&args[2])?;
    let last = integer(&args[3])?;
    let bytes = cx.bytes(&args[1])?;
    Ok(bytes
        .slice(if last < first && first < 0 {
            0..0
        } else {
            clamped(first, last, bytes.len())
        })
        .into())
}

pub(crate) fn setrange(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let start = usize::try_from(integer(&args[2])?).or_else(|_| fail("offset is out of range"))?;
    if args[3].is_empty() {
        return strlen(cx, args);
    }
    let old = cx.string(&args[1])?;
    let end = start + args[3].len();
    let mut bytes = padded(cx, old.as_ref(), end)?;
    bytes[start..end].copy_from_slice(&args[3]);
    let length = bytes.len();
    update(cx, &args[1], old, bytes).map(|()| length.into())
}

pub(super) fn checked_sum(number: i64, delta: i64) -> Result<i64> {
    number
        .checked_add(delta)
        .ok_or_else(|| Error::new("increment or decrement would overflow"))
}

pub(crate) fn add(cx: &mut Context<'_, '_>, key: &[u8], delta: i64) -> Result<Reply> {
    let old = cx.string(key)?;
    let sum = checked_sum(
        old.as_ref().map_or(Ok(0), |old| integer(&old.value))?,
        delta,
    )?;
    update(cx, key, old, sum.to_string()).map(|()| sum.into())
}

pub(crate) fn incrby(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    add(cx, &args[1], integer(&args[2])?)
}

pub(crate) fn decrby(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    add(
        cx,
        &args[1],
        integer(&args[2])?
            .checked_neg()
            .ok_or_else(|| Error::new("decrement would overflow"))?,
    )
}

pub(crate) fn incrbyfloat(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let old = cx.string(&args[1])?;
    let text = old.as_ref().map_or(&b"0"[..], |old| &old.value);
    let sum = decimal_sum([(text, double(text)?), (&args[2], double(&args[2])?)])?;
    update(cx, &args[1], old, sum.clone()).map(|()| sum.into())
}
