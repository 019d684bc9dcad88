//! Hashes: [`Members`] that are called fields, and have values.
//!
//! The commands that sets and sorted sets share with them are in [`members`](super::members).

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::{Member, Members};
use crate::arguments::{double, double_or, integer, integer_or, pairs};
use crate::error::ensure;
use crate::large::Shape;
use crate::number::{Decimal, checked_sum, decimal_sum};
use crate::{Context, Reply, Result};

/// Opens a key. If it is missing, the hash is empty.
fn open(context: &Context<'_, '_>, key: &[u8]) -> Result<Members> {
    Members::open(context, key, ValueType::Hash)
}

/// Returns the value of one field.
fn read_field(context: &Context<'_, '_>, key: &[u8], field: &[u8]) -> Result<Option<Bytes>> {
    let hash = open(context, key)?;
    hash.get(context, field)
}

/// `HGET key field`
pub(crate) fn hget(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let value = read_field(context, &arguments[1], &arguments[2])?;
    Ok(value.into())
}

/// `HSTRLEN key field`
pub(crate) fn hstrlen(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let value = read_field(context, &arguments[1], &arguments[2])?;
    let length = value.map_or(0, |value| value.len());
    Ok(length.into())
}

/// `HMGET key field [field ...]`
pub(crate) fn hmget(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let hash = open(context, &arguments[1])?;
    hash.reply_for_each(context, &arguments[2..], Reply::from)
}

/// `HGETALL key`
pub(crate) fn hgetall(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let hash = open(context, &arguments[1])?;
    if hash.is_streamed(context) {
        let shape = Shape::Map(|element| {
            let field = Member::decode(element);
            [field.name.into(), field.value.into()]
        });
        return Ok(hash.stream(context, shape));
    }

    let fields = hash.all(context)?;

    let mut replies = Vec::with_capacity(2 * fields.len());
    for field in fields {
        replies.push(field.name.into());
        replies.push(field.value.into());
    }
    Ok(Reply::Map(replies))
}

/// `HKEYS key`
pub(crate) fn hkeys(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let hash = open(context, &arguments[1])?;
    if hash.is_streamed(context) {
        let shape = Shape::Array(|element| Member::decode(element).name.into());
        return Ok(hash.stream(context, shape));
    }

    let fields = hash.all(context)?;
    Ok(Reply::array(fields.into_iter().map(|field| field.name)))
}

/// `HVALS key`
pub(crate) fn hvals(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let hash = open(context, &arguments[1])?;
    if hash.is_streamed(context) {
        let shape = Shape::Array(|element| Member::decode(element).value.into());
        return Ok(hash.stream(context, shape));
    }

    let fields = hash.all(context)?;
    Ok(Reply::array(fields.into_iter().map(|field| field.value)))
}

/// `HSET key field value [field value ...]`
pub(crate) fn hset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let entries = pairs(arguments, 2)?;
    let mut hash = open(context, &arguments[1])?;

    let mut added_count: u64 = 0;
    for [field, value] in entries {
        let old_value = hash.put(context, field, value)?;
        added_count += u64::from(old_value.is_none());
    }

    hash.save(context)?;
    Ok(added_count.into())
}

/// `HMSET key field value [field value ...]`
pub(crate) fn hmset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    hset(context, arguments)?;
    Ok(Reply::OK)
}

/// `HSETNX key field value`
pub(crate) fn hsetnx(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let exists = read_field(context, &arguments[1], &arguments[2])?.is_some();
    if exists {
        return Ok(false.into());
    }
    hset(context, arguments)
}

/// `HINCRBY key field increment`
pub(crate) fn hincrby(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let field = &arguments[2];
    let delta = integer(&arguments[3])?;
    let mut hash = open(context, &arguments[1])?;

    let number = match hash.get(context, field)? {
        Some(text) => integer_or(&text, "hash value is not an integer")?,
        None => 0,
    };
    let sum = checked_sum(number, delta)?;

    hash.put(context, field, sum.to_string().as_bytes())?;
    hash.save(context)?;
    Ok(sum.into())
}

/// `HINCRBYFLOAT key field increment`
pub(crate) fn hincrbyfloat(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let field = &arguments[2];
    let delta = Decimal {
        text: &arguments[3],
        value: double(&arguments[3])?,
    };
    ensure(delta.value.is_finite(), "value is NaN or Infinity")?;
    let mut hash = open(context, &arguments[1])?;

    let old_value = hash.get(context, field)?;
    let old_text = old_value.as_deref().unwrap_or(b"0");
    let number = Decimal {
        text: old_text,
        value: double_or(old_text, "hash value is not a float")?,
    };
    let sum = decimal_sum(number, delta)?;

    hash.put(context, field, sum.as_bytes())?;
    hash.save(context)?;
    Ok(sum.into())
}
