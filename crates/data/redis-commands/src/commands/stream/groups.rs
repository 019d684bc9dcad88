//! XGROUP.

use bytes::Bytes;

use super::{CONSUMERS, GROUPS, Group, OWN_PENDING, PENDING, Stream, id, key};
use crate::arguments::{Words, integer, is, shown};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result};

pub(super) fn wrong_options(args: &[Bytes]) -> Error {
    let command = shown(&args[0]).to_uppercase();
    let subcommand = shown(&args[1]);
    Error::new(format!(
        "unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP."
    ))
}

fn open(cx: &Context<'_, '_>, args: &[Bytes], may_create: bool) -> Result<Stream> {
    let stream = Stream::open(cx, &args[2])?;
    let problem = "The XGROUP subcommand requires the key to exist. Note that for CREATE you may \
                   want to use the MKSTREAM option to create an empty stream automatically.";
    ensure(may_create || stream.exists(), problem).map(|()| stream)
}

pub(super) fn with_group(cx: &Context<'_, '_>, args: &[Bytes], stream: Stream) -> Result<Stream> {
    let missing = || {
        format!(
            "NOGROUP No such consumer group '{}' for key name '{}'",
            shown(&args[3]),
            shown(&args[2])
        )
    };
    stream
        .group(cx, &args[3])?
        .map(|_| stream)
        .ok_or_else(|| Error::Reply(missing().into()))
}

/// Returns ENTRIESREAD and MKSTREAM.
fn options(args: &[Bytes]) -> Result<(Option<i64>, bool)> {
    let mut words = Words(&args[5..]);
    let mut read = -1;
    let mut may_create = false;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "mkstream" if is(&args[1], "create") => may_create = true,
            "entriesread" if !words.0.is_empty() => read = integer(words.value()?)?,
            _ => return Err(wrong_options(args)),
        }
        ensure(read >= -1, "value for ENTRIESREAD must be positive or -1")?;
    }
    Ok(((read >= 0).then_some(read), may_create))
}

pub(crate) fn create(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let (entries_read, may_create) = options(args)?;
    let mut stream = open(cx, args, may_create)?;
    let last_id = if args[4] == "$" {
        stream.last_id
    } else {
        id::parse(&args[4])?
    };
    if stream.group(cx, &args[3])?.is_some() {
        return Err(Error::Reply(
            "BUSYGROUP Consumer Group name already exists".into(),
        ));
    }
    stream.put_head(cx)?;
    stream.put_group(
        cx,
        &args[3],
        Group {
            last_id,
            entries_read,
        },
    )?;
    stream.save(cx, Reply::OK)
}

pub(crate) fn set_id(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let (entries_read, _) = options(args)?;
    let mut stream = with_group(cx, args, open(cx, args, false)?)?;
    let last_id = match &args[4][..] {
        b"$" => stream.last_id,
        edge @ (b"-" | b"+") => id::bound(edge, false)?,
        word => id::parse(word)?,
    };
    stream.put_group(
        cx,
        &args[3],
        Group {
            last_id,
            entries_read,
        },
    )?;
    stream.save(cx, Reply::OK)
}

pub(crate) fn destroy(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let mut stream = open(cx, args, false)?;
    for region in [CONSUMERS, PENDING, OWN_PENDING] {
        stream
            .tree
            .remove_ranks(cx, stream.region(cx, region, &[&args[3]])?)?;
    }
    let existed = stream
        .tree
        .remove(cx, &key(GROUPS, &[], &args[3]))?
        .is_some();
    stream.save(cx, existed)
}

pub(crate) fn create_consumer(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let mut stream = with_group(cx, args, open(cx, args, false)?)?;
    let is_new = stream.note_consumer(cx, &args[3], &args[4], u64::MAX)?;
    stream.save(cx, is_new)
}

pub(crate) fn delete_consumer(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let mut stream = with_group(cx, args, open(cx, args, false)?)?;
    let pending = stream.ids(cx, stream.region(cx, OWN_PENDING, &[&args[3], &args[4]])?)?;
    pending
        .iter()
        .try_for_each(|id| stream.acknowledge(cx, &args[3], *id).map(drop))?;
    stream
        .tree
        .remove(cx, &key(CONSUMERS, &[&args[3]], &args[4]))?;
    stream.save(cx, pending.len())
}
