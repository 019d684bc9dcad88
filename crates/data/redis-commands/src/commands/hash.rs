//! Hashes.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::Members;
use super::string::{checked_sum, pairs};
use crate::arguments::{at_least, double, double_or, integer};
use crate::error::ensure;
use crate::number::decimal_sum;
use crate::{Context, Reply, Result};

fn open(cx: &Context<'_, '_>, args: &[Bytes]) -> Result<Members> {
    Members::open(cx, &args[1], ValueType::Hash)
}

pub(crate) fn hget(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(open(cx, args)?.get(cx, &args[2])?.into())
}

pub(crate) fn hstrlen(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(open(cx, args)?
        .get(cx, &args[2])?
        .map_or(0, |value| value.len())
        .into())
}

pub(crate) fn hmget(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    open(cx, args)?.each(cx, &args[2..], Reply::from)
}

pub(crate) fn hgetall(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(Reply::Map(
        open(cx, args)?
            .all(cx)?
            .into_iter()
            .flat_map(|(field, value)| [field.into(), value.into()])
            .collect(),
    ))
}

pub(crate) fn hkeys(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(Reply::array(
        open(cx, args)?.all(cx)?.into_iter().map(|(field, _)| field),
    ))
}

pub(crate) fn hvals(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(Reply::array(
        open(cx, args)?.all(cx)?.into_iter().map(|(_, value)| value),
    ))
}

pub(crate) fn hset(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let pairs = pairs(args, 2)?;
    let mut hash = open(cx, args)?;
    let added = pairs
        .iter()
        .map(|[field, value]| Ok(u64::from(hash.set(cx, field, value)?.is_none())))
        .sum::<Result<u64>>()?;
    hash.save(cx, added)
}

pub(crate) fn hmset(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    hset(cx, args).map(|_| Reply::OK)
}

pub(crate) fn hsetnx(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    if hget(cx, args)? == Reply::Null {
        hset(cx, args)
    } else {
        Ok(false.into())
    }
}

pub(crate) fn hincrby(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let delta = integer(&args[3])?;
    let mut hash = open(cx, args)?;
    let old = hash.get(cx, &args[2])?.map_or(Ok(0), |old| {
        at_least(&old, i64::MIN, "hash value is not an integer")
    })?;
    let sum = checked_sum(old, delta)?;
    hash.set(cx, &args[2], sum.to_string().as_bytes())?;
    hash.save(cx, sum)
}

pub(crate) fn hincrbyfloat(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let delta = double(&args[3])?;
    ensure(delta.is_finite(), "value is NaN or Infinity")?;
    let mut hash = open(cx, args)?;
    let old = hash.get(cx, &args[2])?.unwrap_or("0".into());
    let sum = decimal_sum([
        (&old, double_or(&old, "hash value is not a float")?),
        (&args[3], delta),
    ])?;
    hash.set(cx, &args[2], sum.as_bytes())?;
    hash.save(cx, sum)
}
