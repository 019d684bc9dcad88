//! XREAD and XREADGROUP.

use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::id::{self, Id};
use super::{Delivery, ENTRIES, OWN_PENDING, Stream, entry_reply};
use crate::arguments::{Words, integer, integer_or, is, lower, or_unlimited};
use crate::error::ensure;
use crate::ranks::{self, End};
use crate::request;
use crate::{Context, Error, Reply, Result, fail};

/// A read that finds nothing notes its consumer only this often. Each write wakes the blocked
/// readers, who would otherwise write again.
const SEEN_PRECISION_MS: u64 = 5000;
const MISSING_GROUP: &str = " in XREADGROUP with GROUP option";

struct Options<'a> {
    count: u64,
    timeout_ms: Option<u64>,
    /// The group and the consumer.
    reader: Option<&'a [Bytes]>,
    needs_acknowledgement: bool,
    keys_and_ids: &'a [Bytes],
}

fn parse(arguments: &[Bytes]) -> Result<Options<'_>> {
    let mut words = Words(&arguments[1..]);
    let has_group = is(&arguments[0], "xreadgroup");
    let mut options = Options {
        count: u64::MAX,
        timeout_ms: None,
        reader: None,
        needs_acknowledgement: true,
        keys_and_ids: &[],
    };
    while options.keys_and_ids.is_empty() {
        let keyword = lower(words.value()?);
        match &*keyword {
            "count" => options.count = or_unlimited(integer(words.value()?)?.max(0)),
            "block" => {
                let timeout =
                    integer_or(words.value()?, "timeout is not an integer or out of range")?;
                options.timeout_ms = Some(
                    timeout
                        .try_into()
                        .or_else(|_| fail("timeout is negative"))?,
                );
            }
            "group" => options.reader = Some(words.values(2)?),
            "noack" => options.needs_acknowledgement = false,
            "streams" => options.keys_and_ids = words.remaining(),
            _ => return Err(Error::SYNTAX),
        }
        if !has_group && matches!(&*keyword, "group" | "noack") {
            return fail(format!(
                "The {} option is only supported by XREADGROUP. You called XREAD instead.",
                keyword.to_uppercase()
            ));
        }
    }
    let is_balanced = options.keys_and_ids.len().is_multiple_of(2);
    ensure(
        is_balanced,
        "Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.",
    )?;
    ensure(
        has_group == options.reader.is_some(),
        "Missing GROUP option for XREADGROUP",
    )
    .map(|()| options)
}

/// Returns the id after which to read; `None` for a group's new entries.
fn start(
    context: &Context<'_, '_>,
    key: &[u8],
    word: &[u8],
    reader: Option<&[Bytes]>,
) -> Result<Option<Id>> {
    let stream = reader.map_or_else(
        || Stream::open(context, key),
        |reader| Ok(Stream::with_group(context, key, &reader[0], MISSING_GROUP)?.0),
    )?;
    match (word, reader) {
        (b"$", None) => Ok(Some(stream.last_id)),
        (b">", Some(_)) => Ok(None),
        (b"$", _) => fail(
            "The $ ID is meaningless in the context of XREADGROUP: you want to read the history \
             of this consumer by specifying a proper ID, or use the > ID to get new messages. The \
             $ ID would just return an empty result set.",
        ),
        (b">", _) => fail(
            "The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
             <consumer> option.",
        ),
        _ => id::parse(word).map(Some),
    }
}

/// Returns `None` if there is nothing new.
fn read(
    context: &mut Context<'_, '_>,
    key: &[u8],
    after: Option<Id>,
    options: &Options<'_>,
) -> Result<Option<Vec<Reply>>> {
    let following = |context: &Context<'_, '_>,
                     stream: &Stream,
                     region,
                     names: &[&[u8]],
                     id: Id|
     -> Result<Range<u64>> {
        id.checked_add(1).map_or(Ok(0..0), |first| {
            Ok(ranks::take(
                stream.span(context, region, names, first, Id::MAX)?,
                options.count,
                End::Front,
            ))
        })
    };
    let Some([name, consumer]) = options.reader else {
        let stream = Stream::open(context, key)?;
        let entries = stream.entries(
            context,
            following(context, &stream, ENTRIES, &[], after.unwrap_or(0))?,
            End::Front,
        )?;
        return Ok(Some(entries).filter(|entries| !entries.is_empty()));
    };
    let (mut stream, mut group) = Stream::with_group(context, key, name, MISSING_GROUP)?;
    let at_ms = context.now_ms();
    let mut entries = Vec::new();
    if let Some(after) = after {
        for delivery in stream.deliveries(
            context,
            name,
            following(context, &stream, OWN_PENDING, &[name, consumer], after)?,
        )? {
            let fields = stream.fields(context, delivery.id)?;
            entries.push(entry_reply(delivery.id, fields.clone()));
            fields.map_or(Ok(()), |_| {
                stream.put_delivery(
                    context,
                    name,
                    &Delivery {
                        at_ms,
                        count: delivery.count + 1,
                        ..delivery
                    },
                )
            })?;
        }
    } else if let Some(new) = Some(following(context, &stream, ENTRIES, &[], group.last_id)?)
        .filter(|new| !new.is_empty())
    {
        let first_id = stream.edge_id(context, End::Front)?;
        entries = stream.entries(context, new.clone(), End::Front)?;
        for id in stream.ids(context, new)? {
            group.entries_read = stream.entries_up_to(
                id,
                first_id,
                group.entries_read.map(|read| read.saturating_add(1)),
            );
            group.last_id = id;
            if options.needs_acknowledgement {
                stream.put_delivery(
                    context,
                    name,
                    &Delivery {
                        id,
                        at_ms,
                        count: 1,
                        consumer: consumer.clone(),
                    },
                )?;
            }
        }
        stream.put_group(context, name, group)?;
    }
    let is_served = after.is_some() || !entries.is_empty();
    if is_served || options.timeout_ms.is_some() {
        stream.note_consumer(
            context,
            name,
            consumer,
            if is_served { 0 } else { SEEN_PRECISION_MS },
        )?;
    }
    stream
        .tree
        .save(context)
        .map(|()| is_served.then_some(entries))
}

pub(crate) fn xread(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let options = parse(arguments)?;
    let (keys, words) = options
        .keys_and_ids
        .split_at(options.keys_and_ids.len() / 2);
    let starts = keys
        .iter()
        .zip(words)
        .map(|(key, word)| start(context, key, word, options.reader))
        .collect::<Result<Vec<_>>>()?;
    let mut found = Vec::new();
    for (key, after) in keys.iter().zip(&starts) {
        found.extend(
            read(context, key, *after, &options)?
                .map(|entries| [key.into(), Reply::Array(entries)]),
        );
    }
    if !found.is_empty() {
        return Ok(if context.resp3 {
            Reply::Map(found.into_flattened())
        } else {
            Reply::array(found.into_iter().map(Reply::array))
        });
    }
    if let Some(timeout_ms) = options.timeout_ms {
        context.block(keys, ValueType::Stream, timeout_ms);
        let ids = starts
            .iter()
            .map(|after| after.map_or(">".into(), id::text));
        let command = Vec::from_iter(
            arguments[..arguments.len() - keys.len()]
                .iter()
                .cloned()
                .chain(ids),
        );
        context.wait.get_or_insert_default().command = request::to_bytes(&command);
    }
    Ok(Reply::NullArray)
}
