//! XREAD and XREADGROUP, which read from several streams and may wait for entries.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::id::Id;
use super::layout::{Group, PendingEntry, Region};
use super::{Stream, entry_reply, no_such_key_or_group};
use crate::arguments::{Words, integer, integer_or, is, or_unlimited};
use crate::context::ELEMENT_WORK;
use crate::error::ensure;
use crate::ranks::End;
use crate::{Context, Error, Reply, Result, fail, request};

/// A read that finds nothing notes its consumer only this often. Each write wakes the blocked
/// readers, who would otherwise write again.
const SEEN_PRECISION_MS: u64 = 5000;
/// A read without COUNT returns up to this many times the size of an ordinary reply.
const UNCOUNTED_REPLY_FACTOR: usize = 4;

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]` and
/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key
/// [key ...] id [id ...]`
pub(crate) fn xread(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let XRead {
        mut options,
        keys,
        ids,
    } = XRead::parse(arguments)?;
    options.bytes_target = reply_bytes_target(context, options.count) / keys.len();

    // All keys and ids are checked first, so that a bad one changes nothing.
    let mut selections = Vec::new();
    for (key, id) in keys.iter().zip(ids) {
        let selection = match options.reader {
            None => Selection::for_xread(context, key, id)?,
            Some(reader) => Selection::for_xreadgroup(context, key, id, reader)?,
        };
        selections.push(selection);
    }

    let mut found = Vec::new();
    for (key, &selection) in keys.iter().zip(&selections) {
        if let Some(entries) = read_stream(context, key, selection, &options)? {
            found.push([key.into(), Reply::Array(entries)]);
        }
    }
    if !found.is_empty() {
        return Ok(streams_reply(context, found));
    }

    if let Some(timeout_ms) = options.timeout_ms {
        context.block(keys, ValueType::Stream, timeout_ms);
        let wait = context.wait.get_or_insert_default();
        wait.command = command_to_repeat(arguments, &selections);
        for (key, &selection) in keys.iter().zip(&selections) {
            note_position(context, key, selection)?;
        }
    }
    Ok(Reply::NullArray)
}

/// Returns the size at which a read takes no further entry. A reader goes on from the last id that
/// it has got, so fewer entries do no harm, whereas a refusal would leave it behind for ever.
fn reply_bytes_target(context: &Context<'_, '_>, count: u64) -> usize {
    let reply_bytes = context.transaction().limits().call_reply_bytes;
    if count == ReadOptions::DEFAULT.count {
        reply_bytes * UNCOUNTED_REPLY_FACTOR
    } else {
        reply_bytes / 2
    }
}

/// Notes which of a stream's entries a blocked client waits for.
fn note_position(
    context: &mut Context<'_, '_>,
    key: &[u8],
    selection: Selection<'_>,
) -> Result<()> {
    let mut group_name = None;
    let after = match selection {
        Selection::Entries { after } | Selection::History { after, .. } => after,
        Selection::Undelivered { reader } => {
            group_name = Some(reader.group);
            let stream = Stream::open(context, key)?;
            reader.find_group(context, &stream, key)?.last_delivered_id
        }
    };

    if let Some(tracker) = &mut context.tracker {
        tracker.note_position(after, group_name);
    }
    Ok(())
}

/// Returns the keys with their entries: as a map in RESP3, and as an array of pairs in RESP2.
fn streams_reply(context: &Context<'_, '_>, keys_and_entries: Vec<[Reply; 2]>) -> Reply {
    if context.resp3 {
        Reply::Map(keys_and_entries.into_flattened())
    } else {
        Reply::array(keys_and_entries.into_iter().map(Reply::array))
    }
}

/// Returns what a blocked client sends once it is woken. That has an id in place of each `$`, which
/// would by then skip the very entries that the client has waited for.
fn command_to_repeat(arguments: &[Bytes], selections: &[Selection<'_>]) -> Bytes {
    let before_ids = &arguments[..arguments.len() - selections.len()];

    let mut words = Vec::with_capacity(arguments.len());
    words.extend_from_slice(before_ids);
    for selection in selections {
        words.push(selection.id_argument());
    }
    request::to_bytes(&words)
}

/// The arguments of XREAD or XREADGROUP.
struct XRead<'a> {
    options: ReadOptions<'a>,
    keys: &'a [Bytes],
    /// One for each key, not yet parsed.
    ids: &'a [Bytes],
}

impl<'a> XRead<'a> {
    fn parse(arguments: &'a [Bytes]) -> Result<XRead<'a>> {
        let is_xreadgroup = is(&arguments[0], "xreadgroup");
        let mut words = Words(&arguments[1..]);

        let mut options = ReadOptions::DEFAULT;
        loop {
            let keyword = words.keyword().ok_or(Error::SYNTAX)?;
            match keyword.as_str() {
                "count" => options.count = or_unlimited(integer(words.value()?)?.max(0)),
                "block" => options.timeout_ms = Some(parse_timeout_ms(words.value()?)?),
                "group" => options.reader = Some(Reader::parse(&mut words)?),
                "noack" => options.needs_acknowledgement = false,
                "streams" if !words.is_empty() => break,
                _ => return Err(Error::SYNTAX),
            }

            if !is_xreadgroup && matches!(keyword.as_str(), "group" | "noack") {
                let option = keyword.to_uppercase();
                return fail(format!(
                    "The {option} option is only supported by XREADGROUP. You called XREAD instead."
                ));
            }
        }

        let keys_and_ids = words.remaining();
        ensure(
            keys_and_ids.len().is_multiple_of(2),
            "Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.",
        )?;
        if is_xreadgroup && options.reader.is_none() {
            return fail("Missing GROUP option for XREADGROUP");
        }

        let (keys, ids) = keys_and_ids.split_at(keys_and_ids.len() / 2);
        Ok(XRead { options, keys, ids })
    }
}

fn parse_timeout_ms(word: &[u8]) -> Result<u64> {
    let timeout_ms = integer_or(word, "timeout is not an integer or out of range")?;
    ensure(timeout_ms >= 0, "timeout is negative")?;
    Ok(timeout_ms as u64)
}

/// What comes before STREAMS.
struct ReadOptions<'a> {
    /// The most entries from each stream.
    count: u64,
    /// Once a stream's entries have this size, no further one is added.
    bytes_target: usize,
    /// `None` if the command does not block.
    timeout_ms: Option<u64>,
    /// `None` in XREAD.
    reader: Option<Reader<'a>>,
    needs_acknowledgement: bool,
}

impl ReadOptions<'_> {
    const DEFAULT: Self = ReadOptions {
        count: u64::MAX,
        bytes_target: usize::MAX,
        timeout_ms: None,
        reader: None,
        needs_acknowledgement: true,
    };
}

/// The names that follow GROUP.
#[derive(Clone, Copy)]
struct Reader<'a> {
    group: &'a Bytes,
    consumer: &'a Bytes,
}

impl<'a> Reader<'a> {
    fn parse(words: &mut Words<'a>) -> Result<Reader<'a>> {
        let group = words.value()?;
        let consumer = words.value()?;
        Ok(Reader { group, consumer })
    }

    /// Returns the reader's group in a stream, and fails if there is none.
    fn find_group(self, context: &Context<'_, '_>, stream: &Stream, key: &[u8]) -> Result<Group> {
        let group = stream.group(context, self.group)?;
        let suffix = " in XREADGROUP with GROUP option";
        group.ok_or_else(|| no_such_key_or_group(key, self.group, suffix))
    }
}

/// What to read from one stream.
#[derive(Clone, Copy)]
enum Selection<'a> {
    /// XREAD: the entries after an id.
    Entries { after: Id },
    /// XREADGROUP with an id: the consumer's own pending entries after it.
    History { reader: Reader<'a>, after: Id },
    /// XREADGROUP with `>`: the entries that the group has not delivered yet.
    Undelivered { reader: Reader<'a> },
}

impl<'a> Selection<'a> {
    /// Checks one of XREAD's keys, and then reads its id.
    fn for_xread(context: &Context<'_, '_>, key: &[u8], id: &[u8]) -> Result<Selection<'a>> {
        let stream = Stream::open(context, key)?;

        let after = match id {
            b"$" => stream.head.last_id,
            b">" => {
                return fail(
                    "The > ID can be specified only when calling XREADGROUP using the GROUP \
                     <group> <consumer> option.",
                );
            }
            _ => Id::parse(id)?,
        };
        Ok(Selection::Entries { after })
    }

    /// Checks one of XREADGROUP's keys and its group, and then reads its id.
    fn for_xreadgroup(
        context: &Context<'_, '_>,
        key: &[u8],
        id: &[u8],
        reader: Reader<'a>,
    ) -> Result<Selection<'a>> {
        let stream = Stream::open(context, key)?;
        reader.find_group(context, &stream, key)?;

        match id {
            b">" => Ok(Selection::Undelivered { reader }),
            b"$" => fail(
                "The $ ID is meaningless in the context of XREADGROUP: you want to read the \
                 history of this consumer by specifying a proper ID, or use the > ID to get new \
                 messages. The $ ID would just return an empty result set.",
            ),
            _ => {
                let after = Id::parse(id)?;
                Ok(Selection::History { reader, after })
            }
        }
    }

    /// Returns the argument that selects the same again.
    fn id_argument(self) -> Bytes {
        match self {
            Selection::Entries { after } | Selection::History { after, .. } => after.text(),
            Selection::Undelivered { .. } => Bytes::from_static(b">"),
        }
    }
}

/// Returns a stream's entries; `None` if the reply leaves the stream out.
fn read_stream(
    context: &mut Context<'_, '_>,
    key: &[u8],
    selection: Selection<'_>,
    options: &ReadOptions<'_>,
) -> Result<Option<Vec<Reply>>> {
    // The stream is opened anew, since a key may be named twice, and a group's read changes it.
    let mut stream = Stream::open(context, key)?;

    let entries = match selection {
        Selection::Entries { after } => {
            let ranks = stream.ranks_after(context, Region::ENTRIES, after, options.count)?;
            stream.entry_replies(context, ranks, End::Front, options.bytes_target)?
        }
        Selection::History { reader, after } => {
            reader.find_group(context, &stream, key)?;
            let entries = deliver_again(context, &mut stream, reader, after, options)?;
            stream.touch_consumer(context, reader.group, reader.consumer)?;
            entries
        }
        Selection::Undelivered { reader } => {
            let group = reader.find_group(context, &stream, key)?;
            let entries = deliver_new(context, &mut stream, reader, group, options)?;

            let Reader { group, consumer } = reader;
            if !entries.is_empty() {
                stream.touch_consumer(context, group, consumer)?;
            } else if options.timeout_ms.is_some() {
                stream.touch_consumer_coarsely(context, group, consumer, SEEN_PRECISION_MS)?;
            }
            entries
        }
    };
    stream.save(context)?;

    // A history is in the reply even if it is empty, so reading one never blocks.
    let is_history = matches!(selection, Selection::History { .. });
    if entries.is_empty() && !is_history {
        return Ok(None);
    }
    Ok(Some(entries))
}

/// Returns a consumer's pending entries after an id, and notes their new delivery.
fn deliver_again(
    context: &mut Context<'_, '_>,
    stream: &mut Stream,
    reader: Reader<'_>,
    after: Id,
    options: &ReadOptions<'_>,
) -> Result<Vec<Reply>> {
    let region = Region::pending_of(reader.group, reader.consumer);
    let count_max = options.bytes_target / ELEMENT_WORK + 1;
    let count = options.count.min(count_max as u64);
    let ranks = stream.ranks_after(context, region, after, count)?;

    let mut entries = Vec::new();
    let mut bytes = 0;
    for mut pending in stream.pending_entries(context, reader.group, ranks)? {
        let fields = stream.fields(context, pending.id)?;
        entries.push(entry_reply(pending.id, fields.as_ref()));

        // An entry that is gone is listed and stays pending, but does not count as delivered.
        if fields.is_some() {
            pending.delivered_at_ms = context.request_time_ms();
            pending.delivery_count += 1;
            stream.put_pending(context, reader.group, &pending)?;
        }

        bytes += ELEMENT_WORK + fields.map_or(0, |fields| fields.len());
        if bytes >= options.bytes_target {
            break;
        }
    }
    Ok(entries)
}

/// Returns entries that a group has not delivered yet, and advances the group past them.
fn deliver_new(
    context: &mut Context<'_, '_>,
    stream: &mut Stream,
    reader: Reader<'_>,
    mut group: Group,
    options: &ReadOptions<'_>,
) -> Result<Vec<Reply>> {
    let after = group.last_delivered_id;
    let ranks = stream.ranks_after(context, Region::ENTRIES, after, options.count)?;
    if ranks.is_empty() {
        return Ok(Vec::new());
    }

    if let Some(tracker) = &mut context.tracker {
        tracker.note_delivery(context.transaction, stream.tree.stored_key(), reader.group)?;
    }

    let first_id = stream.edge_id(context, End::Front)?;
    let entries = stream.entry_replies(context, ranks.clone(), End::Front, options.bytes_target)?;
    let delivered = ranks.start..ranks.start + entries.len() as u64;

    for id in stream.ids(context, delivered)? {
        let counted = group.entries_read.map(|count| count.saturating_add(1));
        group.entries_read = stream.entries_added_up_to(id, first_id, counted);
        group.last_delivered_id = id;

        if options.needs_acknowledgement {
            let pending = PendingEntry {
                id,
                delivered_at_ms: context.request_time_ms(),
                delivery_count: 1,
                consumer: reader.consumer.clone(),
            };
            stream.put_pending(context, reader.group, &pending)?;
        }
    }

    stream.put_group(context, reader.group, group)?;
    Ok(entries)
}
