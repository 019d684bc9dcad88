//! Hashes.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::Members;

use crate::arguments::{double, double_or, integer, integer_or, pairs};
use crate::error::ensure;
use crate::number::{Decimal, checked_sum, decimal_sum};
use crate::{Context, Reply, Result};

fn open(context: &Context<'_, '_>, arguments: &[Bytes]) -> Result<Members> {
    Members::open(context, &arguments[1], ValueType::Hash)
}

pub(crate) fn hget(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(open(context, arguments)?
        .get(context, &arguments[2])?
        .into())
}

pub(crate) fn hstrlen(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(open(context, arguments)?
        .get(context, &arguments[2])?
        .map_or(0, |value| value.len())
        .into())
}

pub(crate) fn hmget(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    open(context, arguments)?.reply_for_each(context, &arguments[2..], Reply::from)
}

pub(crate) fn hgetall(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(Reply::Map(
        open(context, arguments)?
            .all(context)?
            .into_iter()
            .flat_map(|field| [field.name.into(), field.value.into()])
            .collect(),
    ))
}

pub(crate) fn hkeys(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(Reply::array(
        open(context, arguments)?
            .all(context)?
            .into_iter()
            .map(|field| field.name),
    ))
}

pub(crate) fn hvals(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(Reply::array(
        open(context, arguments)?
            .all(context)?
            .into_iter()
            .map(|field| field.value),
    ))
}

pub(crate) fn hset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let pairs = pairs(arguments, 2)?;
    let mut hash = open(context, arguments)?;
    let added = pairs
        .iter()
        .map(|[field, value]| Ok(u64::from(hash.put(context, field, value)?.is_none())))
        .sum::<Result<u64>>()?;
    hash.save(context)?;
    Ok(added.into())
}

pub(crate) fn hmset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    hset(context, arguments).map(|_| Reply::OK)
}

pub(crate) fn hsetnx(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    if hget(context, arguments)? == Reply::Null {
        hset(context, arguments)
    } else {
        Ok(false.into())
    }
}

pub(crate) fn hincrby(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let delta = integer(&arguments[3])?;
    let mut hash = open(context, arguments)?;
    let old = hash.get(context, &arguments[2])?.map_or(Ok(0), |old| {
        integer_or(&old, "hash value is not an integer")
    })?;
    let sum = checked_sum(old, delta)?;
    hash.put(context, &arguments[2], sum.to_string().as_bytes())?;
    hash.save(context)?;
    Ok(sum.into())
}

pub(crate) fn hincrbyfloat(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let delta = double(&arguments[3])?;
    ensure(delta.is_finite(), "value is NaN or Infinity")?;
    let mut hash = open(context, arguments)?;
    let old = hash.get(context, &arguments[2])?.unwrap_or("0".into());
    let number = Decimal {
        text: &old,
        value: double_or(&old, "hash value is not a float")?,
    };
    let delta = Decimal {
        text: &arguments[3],
        value: delta,
    };
    let sum = decimal_sum(number, delta)?;
    hash.put(context, &arguments[2], sum.as_bytes())?;
    hash.save(context)?;
    Ok(sum.into())
}
