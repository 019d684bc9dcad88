//! XGROUP.

use bytes::Bytes;

use super::{CONSUMERS, GROUPS, Group, OWN_PENDING, PENDING, Stream, id, key};
use crate::arguments::{Words, integer, is, shown};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result};

pub(super) fn wrong_options(arguments: &[Bytes]) -> Error {
    let command = shown(&arguments[0]).to_uppercase();
    let subcommand = shown(&arguments[1]);
    Error::new(format!(
        "unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP."
    ))
}

fn open(context: &Context<'_, '_>, arguments: &[Bytes], may_create: bool) -> Result<Stream> {
    let stream = Stream::open(context, &arguments[2])?;
    let problem = "The XGROUP subcommand requires the key to exist. Note that for CREATE you may \
                   want to use the MKSTREAM option to create an empty stream automatically.";
    ensure(may_create || stream.exists(), problem).map(|()| stream)
}

pub(super) fn with_group(
    context: &Context<'_, '_>,
    arguments: &[Bytes],
    stream: Stream,
) -> Result<Stream> {
    let missing = || {
        format!(
            "NOGROUP No such consumer group '{}' for key name '{}'",
            shown(&arguments[3]),
            shown(&arguments[2])
        )
    };
    stream
        .group(context, &arguments[3])?
        .map(|_| stream)
        .ok_or_else(|| Error::Reply(missing().into()))
}

/// Returns ENTRIESREAD and MKSTREAM.
fn options(arguments: &[Bytes]) -> Result<(Option<i64>, bool)> {
    let mut words = Words(&arguments[5..]);
    let mut read = -1;
    let mut may_create = false;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "mkstream" if is(&arguments[1], "create") => may_create = true,
            "entriesread" if !words.is_empty() => read = integer(words.value()?)?,
            _ => return Err(wrong_options(arguments)),
        }
        ensure(read >= -1, "value for ENTRIESREAD must be positive or -1")?;
    }
    Ok(((read >= 0).then_some(read), may_create))
}

pub(crate) fn create(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let (entries_read, may_create) = options(arguments)?;
    let mut stream = open(context, arguments, may_create)?;
    let last_id = if arguments[4] == "$" {
        stream.last_id
    } else {
        id::parse(&arguments[4])?
    };
    if stream.group(context, &arguments[3])?.is_some() {
        return Err(Error::Reply(
            "BUSYGROUP Consumer Group name already exists".into(),
        ));
    }
    stream.put_head(context)?;
    stream.put_group(
        context,
        &arguments[3],
        Group {
            last_id,
            entries_read,
        },
    )?;
    stream.save(context, Reply::OK)
}

pub(crate) fn set_id(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let (entries_read, _) = options(arguments)?;
    let mut stream = with_group(context, arguments, open(context, arguments, false)?)?;
    let last_id = match &arguments[4][..] {
        b"$" => stream.last_id,
        edge @ (b"-" | b"+") => id::bound(edge, false)?,
        word => id::parse(word)?,
    };
    stream.put_group(
        context,
        &arguments[3],
        Group {
            last_id,
            entries_read,
        },
    )?;
    stream.save(context, Reply::OK)
}

pub(crate) fn destroy(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut stream = open(context, arguments, false)?;
    for region in [CONSUMERS, PENDING, OWN_PENDING] {
        stream
            .tree
            .remove_ranks(context, stream.region(context, region, &[&arguments[3]])?)?;
    }
    let existed = stream
        .tree
        .remove(context, &key(GROUPS, &[], &arguments[3]))?
        .is_some();
    stream.save(context, existed)
}

pub(crate) fn create_consumer(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut stream = with_group(context, arguments, open(context, arguments, false)?)?;
    let is_new = stream.note_consumer(context, &arguments[3], &arguments[4], u64::MAX)?;
    stream.save(context, is_new)
}

pub(crate) fn delete_consumer(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut stream = with_group(context, arguments, open(context, arguments, false)?)?;
    let pending = stream.ids(
        context,
        stream.region(context, OWN_PENDING, &[&arguments[3], &arguments[4]])?,
    )?;
    pending
        .iter()
        .try_for_each(|id| stream.acknowledge(context, &arguments[3], *id).map(drop))?;
    stream
        .tree
        .remove(context, &key(CONSUMERS, &[&arguments[3]], &arguments[4]))?;
    stream.save(context, pending.len())
}
