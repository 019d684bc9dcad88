//! XGROUP, which creates and removes groups and their consumers.

use bytes::Bytes;

use super::Stream;
use super::id::Id;
use super::layout::{ENTRIES_READ_UNKNOWN, Group};
use crate::arguments::{Words, integer, is, shown};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result};

const MISSING_KEY: &str = "The XGROUP subcommand requires the key to exist. Note that for CREATE \
                           you may want to use the MKSTREAM option to create an empty stream \
                           automatically.";

/// `XGROUP CREATE key group <id | $> [MKSTREAM] [ENTRIESREAD entries-read]`
pub(crate) fn create(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[2];
    let group_name = &arguments[3];
    let options = GroupOptions::parse(arguments)?;

    let mut stream = Stream::open(context, key)?;
    ensure(options.may_create_stream || stream.exists(), MISSING_KEY)?;

    let last_delivered_id = match &arguments[4][..] {
        b"$" => stream.head.last_id,
        word => Id::parse(word)?,
    };
    if stream.group(context, group_name)?.is_some() {
        let text = "BUSYGROUP Consumer Group name already exists";
        return Err(Error::Reply(text.into()));
    }

    // With MKSTREAM, there may be no head yet.
    stream.put_head(context)?;
    let group = Group {
        last_delivered_id,
        entries_read: options.entries_read,
    };
    stream.put_group(context, group_name, group)?;

    stream.save(context)?;
    Ok(Reply::OK)
}

/// `XGROUP SETID key group <id | $> [ENTRIESREAD entries-read]`
pub(crate) fn set_id(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let group_name = &arguments[3];
    let options = GroupOptions::parse(arguments)?;
    let mut stream = open_with_group(context, arguments, MISSING_KEY)?;

    let last_delivered_id = match &arguments[4][..] {
        b"$" => stream.head.last_id,
        b"-" => Id::ZERO,
        b"+" => Id::MAX,
        word => Id::parse(word)?,
    };
    let group = Group {
        last_delivered_id,
        entries_read: options.entries_read,
    };
    stream.put_group(context, group_name, group)?;

    stream.save(context)?;
    Ok(Reply::OK)
}

/// What follows the id in XGROUP CREATE and XGROUP SETID.
#[derive(Default)]
struct GroupOptions {
    may_create_stream: bool,
    entries_read: Option<i64>,
}

impl GroupOptions {
    fn parse(arguments: &[Bytes]) -> Result<GroupOptions> {
        let subcommand = &arguments[1];
        let mut words = Words(&arguments[5..]);

        let mut options = GroupOptions::default();
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "mkstream" if is(subcommand, "create") => options.may_create_stream = true,
                "entriesread" if !words.is_empty() => {
                    options.entries_read = parse_entries_read(words.value()?)?;
                }
                _ => return Err(wrong_options(arguments)),
            }
        }
        Ok(options)
    }
}

fn parse_entries_read(word: &[u8]) -> Result<Option<i64>> {
    let count = integer(word)?;
    if count == ENTRIES_READ_UNKNOWN {
        return Ok(None);
    }
    ensure(count >= 0, "value for ENTRIESREAD must be positive or -1")?;
    Ok(Some(count))
}

/// `XGROUP DESTROY key group`
pub(crate) fn destroy(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut stream = Stream::open_existing(context, &arguments[2], MISSING_KEY)?;
    let existed = stream.remove_group(context, &arguments[3])?;

    stream.save(context)?;
    Ok(existed.into())
}

/// `XGROUP CREATECONSUMER key group consumer`
pub(crate) fn create_consumer(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let group = &arguments[3];
    let consumer = &arguments[4];
    let mut stream = open_with_group(context, arguments, MISSING_KEY)?;
    let is_new = stream.add_consumer(context, group, consumer)?;

    stream.save(context)?;
    Ok(is_new.into())
}

/// `XGROUP DELCONSUMER key group consumer`
pub(crate) fn delete_consumer(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let group = &arguments[3];
    let consumer = &arguments[4];
    let mut stream = open_with_group(context, arguments, MISSING_KEY)?;
    let pending_count = stream.remove_consumer(context, group, consumer)?;

    stream.save(context)?;
    Ok(pending_count.into())
}

/// Opens the key of an XGROUP or XINFO whose next argument is a group. Both must exist.
/// `missing_key` is the message if the key does not.
pub(super) fn open_with_group(
    context: &Context<'_, '_>,
    arguments: &[Bytes],
    missing_key: &str,
) -> Result<Stream> {
    let key = &arguments[2];
    let group = &arguments[3];
    let stream = Stream::open_existing(context, key, missing_key)?;
    if stream.group(context, group)?.is_some() {
        return Ok(stream);
    }

    let key = shown(key);
    let group = shown(group);
    let text = format!("NOGROUP No such consumer group '{group}' for key name '{key}'");
    Err(Error::Reply(text.into()))
}

/// Returns the error of XGROUP and XINFO for options that do not fit the subcommand.
pub(super) fn wrong_options(arguments: &[Bytes]) -> Error {
    let command = shown(&arguments[0]).to_uppercase();
    let subcommand = shown(&arguments[1]);
    Error::new(format!(
        "unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP."
    ))
}
