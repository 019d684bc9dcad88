//! Sets: [`Members`] without values.
//!
//! The commands that hashes and sorted sets share with them are in [`members`](super::members), and
//! those that combine sets are in [`algebra`](super::algebra).

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::{Member, Members};
use crate::arguments::pop_count;
use crate::large::Shape;
use crate::{Context, Reply, Result};

/// Opens a key. If it is missing, the set is empty.
fn open(context: &Context<'_, '_>, key: &[u8]) -> Result<Members> {
    Members::open(context, key, ValueType::Set)
}

/// Returns the reply for a set with these members.
pub(super) fn reply(names: impl Iterator<Item = Bytes>) -> Reply {
    Reply::Set(names.map(Reply::from).collect())
}

/// `SADD key member [member ...]`
pub(crate) fn sadd(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut set = open(context, &arguments[1])?;

    let mut added_count: u64 = 0;
    for name in &arguments[2..] {
        let is_new = set.add(context, name)?;
        added_count += u64::from(is_new);
    }

    set.save(context)?;
    Ok(added_count.into())
}

/// `SMEMBERS key`
pub(crate) fn smembers(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let set = open(context, &arguments[1])?;
    if set.is_streamed(context) {
        let shape = Shape::Set(|element| Member::decode(element).name.into());
        return Ok(set.stream(context, shape));
    }

    let members = set.all(context)?;
    Ok(reply(members.into_iter().map(|member| member.name)))
}

/// `SMISMEMBER key member [member ...]`
pub(crate) fn smismember(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let set = open(context, &arguments[1])?;
    set.reply_for_each(context, &arguments[2..], |value| value.is_some().into())
}

/// `SMOVE source destination member`
pub(crate) fn smove(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let source_key = &arguments[1];
    let destination_key = &arguments[2];
    let name = &arguments[3];

    // If the source is missing, a destination of the wrong type is no error.
    let mut source = open(context, source_key)?;
    if source.is_empty() || source_key == destination_key {
        let is_member = source.contains(context, name)?;
        return Ok(is_member.into());
    }

    // The destination is opened before any change, since it may have the wrong type.
    let mut destination = open(context, destination_key)?;
    let was_member = source.remove(context, name)?;
    if was_member {
        destination.add(context, name)?;
    }

    source.save(context)?;
    destination.save(context)?;
    Ok(was_member.into())
}

/// `SPOP key [count]`
pub(crate) fn spop(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let count = pop_count(&arguments[2..])?;
    let mut set = open(context, &arguments[1])?;

    let mut chosen = set.sample(context, count.unwrap_or(1) as i64)?;
    set.remove_all(context, chosen.iter().map(|member| &member.name))?;
    set.save(context)?;

    // Without a count, the reply is one member and not a set.
    match count {
        Some(_) => Ok(reply(chosen.into_iter().map(|member| member.name))),
        None => Ok(chosen.pop().map(|member| member.name).into()),
    }
}
