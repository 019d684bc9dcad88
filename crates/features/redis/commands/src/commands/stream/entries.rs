//! Adds, lists and removes a stream's entries.

use bytes::Bytes;

use super::id::Id;
use super::layout::Region;
use super::trim::Trim;
use super::{Stream, decode_entry, non_negative_integer};
use crate::arguments::{Words, integer};
use crate::error::ensure;
use crate::large::{Shape, stream_range};
use crate::ranks::{self, End};
use crate::{Context, Error, Reply, Result, fail, request};

/// `XADD key [NOMKSTREAM] [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] <* | id> field value
/// [field value ...]`
pub(crate) fn xadd(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let command = XAdd::parse(arguments, context.request_time_ms())?;
    let mut stream = Stream::open(context, &arguments[1])?;
    if command.must_exist && !stream.exists() {
        return Ok(Reply::Null);
    }

    let id = command.allowed_ids.first_after(stream.head.last_id)?;
    let fields = request::to_bytes(command.fields_and_values);
    context.check_size("entry", fields.len())?;

    stream.append(context, id, &fields)?;
    command.trim.apply(context, &mut stream)?;

    stream.save(context)?;
    Ok(id.text().into())
}

/// What follows the key in XADD.
struct XAdd<'a> {
    must_exist: bool,
    trim: Trim,
    allowed_ids: AllowedIds,
    fields_and_values: &'a [Bytes],
}

impl<'a> XAdd<'a> {
    fn parse(arguments: &'a [Bytes], now_ms: u64) -> Result<XAdd<'a>> {
        let mut words = Words(&arguments[2..]);
        let mut must_exist = false;
        let mut trim = Trim::default();
        loop {
            if words.accept("nomkstream") {
                must_exist = true;
            } else if !trim.accept_option(&mut words)? {
                break;
            }
        }

        // If the id is missing, so are the fields. That is reported after conflicting options.
        let allowed_ids = match words.value() {
            Ok(word) => AllowedIds::parse(word, now_ms)?,
            Err(_) => AllowedIds::from_time(now_ms),
        };
        trim.check_for_xadd()?;

        let fields_and_values = words.remaining();
        if fields_and_values.is_empty() || !fields_and_values.len().is_multiple_of(2) {
            return Err(Error::arity("xadd"));
        }
        ensure(
            allowed_ids.highest > Id::ZERO,
            "The ID specified in XADD must be greater than 0-0",
        )?;

        Ok(XAdd {
            must_exist,
            trim,
            allowed_ids,
            fields_and_values,
        })
    }
}

/// The ids that XADD may give to its entry. Both bounds are inclusive.
struct AllowedIds {
    lowest: Id,
    highest: Id,
}

impl AllowedIds {
    /// Reads `*`, `ms-*` or one id.
    fn parse(word: &[u8], now_ms: u64) -> Result<AllowedIds> {
        match word {
            b"*" => Ok(AllowedIds::from_time(now_ms)),
            [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => {
                let lowest = Id::parse(ms)?;
                let highest = Id::new(lowest.ms(), u64::MAX);
                Ok(AllowedIds { lowest, highest })
            }
            _ => {
                let id = Id::parse(word)?;
                Ok(AllowedIds {
                    lowest: id,
                    highest: id,
                })
            }
        }
    }

    /// Allows later times too, since the stream's last id may lie in the future.
    fn from_time(now_ms: u64) -> AllowedIds {
        AllowedIds {
            lowest: Id::new(now_ms, 0),
            highest: Id::MAX,
        }
    }

    /// Returns the lowest one that is above a stream's last id.
    fn first_after(&self, last_id: Id) -> Result<Id> {
        let Some(first_free_id) = last_id.successor() else {
            return fail("The stream has exhausted the last possible ID, unable to add more items");
        };

        let id = self.lowest.max(first_free_id);
        ensure(
            id <= self.highest,
            "The ID specified in XADD is equal or smaller than the target stream top item",
        )?;
        Ok(id)
    }
}

/// `XTRIM key <MAXLEN | MINID> [= | ~] threshold [LIMIT count]`
pub(crate) fn xtrim(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut words = Words(&arguments[2..]);
    let mut trim = Trim::default();
    while !words.is_empty() {
        if !trim.accept_option(&mut words)? {
            return Err(Error::SYNTAX);
        }
    }
    trim.check_for_xtrim()?;

    let mut stream = Stream::open(context, &arguments[1])?;
    let removed_count = trim.apply(context, &mut stream)?;

    stream.save(context)?;
    Ok(removed_count.into())
}

/// `XLEN key`
pub(crate) fn xlen(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let stream = Stream::open(context, &arguments[1])?;
    Ok(stream.length.into())
}

/// `XRANGE key start end [COUNT count]` and `XREVRANGE key end start [COUNT count]`
pub(crate) fn xrange(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    from: End,
) -> Result<Reply> {
    let XRange { first, last, count } = XRange::parse(arguments, from)?;
    let stream = Stream::open(context, &arguments[1])?;

    // A count of 0 gets a null, but a missing key gets an empty array whatever the count.
    if count == 0 && stream.exists() {
        return Ok(Reply::NullArray);
    }

    let in_range = stream.ranks_between(context, Region::ENTRIES, first, last)?;
    let ranks = ranks::take(in_range, count, from);
    if stream.tree.is_streamed(context, &ranks) {
        let shape = Shape::Array(decode_entry);
        return Ok(stream_range(context, stream.tree, ranks, from, shape));
    }

    let entries = stream.entry_replies(context, ranks, from, usize::MAX)?;
    Ok(Reply::Array(entries))
}

/// What follows the key in XRANGE and XREVRANGE.
struct XRange {
    first: Id,
    last: Id,
    count: u64,
}

impl XRange {
    fn parse(arguments: &[Bytes], from: End) -> Result<XRange> {
        let (start, end) = match from {
            End::Front => (&arguments[2], &arguments[3]),
            End::Back => (&arguments[3], &arguments[2]),
        };
        let first = Id::parse_start(start)?;
        let last = Id::parse_end(end)?;

        let mut words = Words(&arguments[4..]);
        let mut count = u64::MAX;
        while words.accept("count") {
            count = integer(words.value()?)?.max(0) as u64;
        }
        words.expect_end()?;

        Ok(XRange { first, last, count })
    }
}

/// `XDEL key id [id ...]`
pub(crate) fn xdel(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut stream = Stream::open(context, &arguments[1])?;
    if !stream.exists() {
        return Ok(Reply::Integer(0));
    }

    // All ids are parsed first, so that a bad one changes nothing.
    let ids = Id::parse_all(&arguments[2..])?;

    let mut removed_count: u64 = 0;
    for id in ids {
        let existed = stream.delete(context, id)?;
        removed_count += u64::from(existed);
    }
    if removed_count > 0 {
        stream.put_head(context)?;
    }

    stream.save(context)?;
    Ok(removed_count.into())
}

/// `XSETID key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]`
pub(crate) fn xsetid(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let command = XSetId::parse(arguments)?;
    let mut stream = Stream::open_existing(context, &arguments[1], "no such key")?;

    let newest_id = stream.edge_id(context, End::Back)?;
    ensure(
        newest_id <= command.last_id,
        "The ID specified in XSETID is smaller than the target stream top item",
    )?;
    let entries_added = command.entries_added.unwrap_or(stream.head.entries_added);
    ensure(
        stream.length as i64 <= entries_added,
        "The entries_added specified in XSETID is smaller than the target stream length",
    )?;

    stream.head.last_id = command.last_id;
    stream.head.entries_added = entries_added;
    if command.max_deleted_id != Id::ZERO {
        stream.head.max_deleted_id = command.max_deleted_id;
    }
    stream.put_head(context)?;

    stream.save(context)?;
    Ok(Reply::OK)
}

/// What follows the key in XSETID.
struct XSetId {
    last_id: Id,
    entries_added: Option<i64>,
    /// 0-0 leaves the stream's as it is.
    max_deleted_id: Id,
}

impl XSetId {
    fn parse(arguments: &[Bytes]) -> Result<XSetId> {
        let mut command = XSetId {
            last_id: Id::parse(&arguments[2])?,
            entries_added: None,
            max_deleted_id: Id::ZERO,
        };

        let mut words = Words(&arguments[3..]);
        while let Some(keyword) = words.keyword() {
            let value = words.value()?;
            match keyword.as_str() {
                "entriesadded" => {
                    let count = non_negative_integer(value, "entries_added must be positive")?;
                    command.entries_added = Some(count);
                }
                "maxdeletedid" => {
                    command.max_deleted_id = Id::parse(value)?;
                    ensure(
                        command.max_deleted_id <= command.last_id,
                        "The ID specified in XSETID is smaller than the provided \
                         max_deleted_entry_id",
                    )?;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(command)
    }
}
