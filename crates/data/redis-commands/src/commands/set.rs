//! Sets.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::Members;
use crate::arguments::pop_count;
use crate::error::ensure;
use crate::{Context, Reply, Result};

pub(super) fn reply<T>(members: Vec<(Bytes, T)>) -> Reply {
    Reply::Set(
        members
            .into_iter()
            .map(|(member, _)| member.into())
            .collect(),
    )
}

pub(crate) fn sadd(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let mut set = Members::open(cx, &args[1], ValueType::Set)?;
    let added = args[2..]
        .iter()
        .map(|member| Ok(u64::from(set.set(cx, member, b"")?.is_none())))
        .sum::<Result<u64>>()?;
    set.save(cx, added)
}

pub(crate) fn smembers(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Members::open(cx, &args[1], ValueType::Set)?
        .all(cx)
        .map(reply)
}

pub(crate) fn smismember(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Members::open(cx, &args[1], ValueType::Set)?
        .each(cx, &args[2..], |found| found.is_some().into())
}

pub(crate) fn smove(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let mut source = Members::open(cx, &args[1], ValueType::Set)?;
    if source.len() == 0 || args[1] == args[2] {
        return Ok(source.get(cx, &args[3])?.is_some().into());
    }
    let mut destination = Members::open(cx, &args[2], ValueType::Set)?;
    let has_moved = source.remove(cx, &args[3])?;
    if has_moved {
        destination.set(cx, &args[3], b"")?;
    }
    source.0.save(cx)?;
    destination.save(cx, has_moved)
}

pub(crate) fn spop(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    ensure(args.len() <= 3, "syntax error")?;
    let count = args.get(2).map(pop_count).transpose()?;
    let mut set = Members::open(cx, &args[1], ValueType::Set)?;
    let mut chosen = set.sample(cx, count.unwrap_or(1) as i64)?;
    chosen
        .iter()
        .try_for_each(|(member, _)| set.remove(cx, member).map(drop))?;
    set.save(
        cx,
        if count.is_some() {
            reply(chosen)
        } else {
            chosen.pop().map(|(member, _)| member).into()
        },
    )
}
