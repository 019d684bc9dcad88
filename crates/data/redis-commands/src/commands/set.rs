//! Sets.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::Members;
use crate::arguments::pop_count;
use crate::error::ensure;
use crate::{Context, Reply, Result};

pub(super) fn reply(names: impl Iterator<Item = Bytes>) -> Reply {
    Reply::Set(names.map(Reply::from).collect())
}

pub(crate) fn sadd(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut set = Members::open(context, &arguments[1], ValueType::Set)?;
    let added = arguments[2..]
        .iter()
        .map(|member| set.add(context, member).map(u64::from))
        .sum::<Result<u64>>()?;
    set.save(context)?;
    Ok(added.into())
}

pub(crate) fn smembers(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let members = Members::open(context, &arguments[1], ValueType::Set)?.all(context)?;
    Ok(reply(members.into_iter().map(|member| member.name)))
}

pub(crate) fn smismember(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Members::open(context, &arguments[1], ValueType::Set)?.reply_for_each(
        context,
        &arguments[2..],
        |found| found.is_some().into(),
    )
}

pub(crate) fn smove(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut source = Members::open(context, &arguments[1], ValueType::Set)?;
    if source.is_empty() || arguments[1] == arguments[2] {
        return Ok(source.contains(context, &arguments[3])?.into());
    }
    let mut destination = Members::open(context, &arguments[2], ValueType::Set)?;
    let has_moved = source.remove(context, &arguments[3])?;
    if has_moved {
        destination.add(context, &arguments[3])?;
    }
    source.save(context)?;
    destination.save(context)?;
    Ok(has_moved.into())
}

pub(crate) fn spop(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    ensure(arguments.len() <= 3, "syntax error")?;
    let count = arguments.get(2).map(pop_count).transpose()?;
    let mut set = Members::open(context, &arguments[1], ValueType::Set)?;
    let mut chosen = set.sample(context, count.unwrap_or(1) as i64)?;
    chosen
        .iter()
        .try_for_each(|member| set.remove(context, &member.name).map(drop))?;
    set.save(context)?;
    Ok(if count.is_some() {
        reply(chosen.into_iter().map(|member| member.name))
    } else {
        chosen.pop().map(|member| member.name).into()
    })
}
