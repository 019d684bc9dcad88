//! XINFO, which describes a stream, its groups or their consumers.

use bytes::Bytes;

use super::groups::{open_with_group, wrong_options};
use super::id::Id;
use super::layout::{Group, PendingEntry, Region};
use super::{NamedGroup, Stream};
use crate::arguments::{integer, is, or_unlimited};
use crate::ranks::{self, End};
use crate::{Context, Reply, Result};

/// Without COUNT, each list of entries in XINFO STREAM FULL has at most this many.
const FULL_COUNT_DEFAULT: u64 = 10;

/// A name with its value, for [`Reply::record`].
type Field = (&'static str, Reply);

/// `XINFO GROUPS key`
pub(crate) fn groups(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let stream = Stream::open_existing(context, &arguments[2], "no such key")?;
    let first_id = stream.edge_id(context, End::Front)?;

    let mut records = Vec::new();
    for NamedGroup { name, group } in stream.groups(context)? {
        let consumer_count = stream.count(context, Region::consumers(&name))?;
        let pending_count = stream.count(context, Region::pending(&name))?;

        let mut fields = vec![
            ("name", name.into()),
            ("consumers", consumer_count.into()),
            ("pending", pending_count.into()),
        ];
        fields.extend(progress_fields(&stream, group, first_id));
        records.push(Reply::record(fields));
    }
    Ok(Reply::Array(records))
}

/// Describes how far a group has read. `first_id` is that of the stream's oldest entry.
fn progress_fields(stream: &Stream, group: Group, first_id: Id) -> [Field; 3] {
    let passed = stream.entries_added_up_to(group.last_delivered_id, first_id, group.entries_read);
    let lag = passed.map(|passed| stream.head.entries_added - passed);
    [
        ("last-delivered-id", group.last_delivered_id.text().into()),
        ("entries-read", group.entries_read.into()),
        ("lag", lag.into()),
    ]
}

/// `XINFO CONSUMERS key group`
pub(crate) fn consumers(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let group = &arguments[3];
    let stream = open_with_group(context, arguments, "no such key")?;

    let mut records = Vec::new();
    for consumer in stream.consumers(context, group)? {
        let pending_count = stream.count(context, Region::pending_of(group, &consumer.name))?;
        let idle_ms = context
            .request_time_ms()
            .saturating_sub(consumer.seen_at_ms);
        records.push(Reply::record(vec![
            ("name", consumer.name.into()),
            ("pending", pending_count.into()),
            ("idle", idle_ms.into()),
        ]));
    }
    Ok(Reply::Array(records))
}

/// `XINFO STREAM key [FULL [COUNT count]]`
pub(crate) fn stream(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    // A missing key is reported before malformed options.
    let stream = Stream::open_existing(context, &arguments[2], "no such key")?;
    let detail = Detail::parse(arguments)?;

    let head = &stream.head;
    let first_id = stream.edge_id(context, End::Front)?;
    let mut fields = vec![
        ("length", stream.length.into()),
        // There is no radix tree, but clients expect these fields.
        ("radix-tree-keys", Reply::Integer(0)),
        ("radix-tree-nodes", Reply::Integer(0)),
        ("last-generated-id", head.last_id.text().into()),
        ("max-deleted-entry-id", head.max_deleted_id.text().into()),
        ("entries-added", head.entries_added.into()),
        ("recorded-first-entry-id", first_id.text().into()),
    ];

    match detail {
        Detail::Summary => fields.extend(summary_fields(context, &stream)?),
        Detail::Full { count } => fields.extend(full_fields(context, &stream, count)?),
    }
    Ok(Reply::record(fields))
}

/// How much XINFO STREAM tells.
enum Detail {
    Summary,
    /// Each list of entries, or of pending entries, has at most `count`.
    Full {
        count: u64,
    },
}

impl Detail {
    fn parse(arguments: &[Bytes]) -> Result<Detail> {
        let count = match &arguments[3..] {
            [] => return Ok(Detail::Summary),
            [full] if is(full, "full") => FULL_COUNT_DEFAULT,
            [full, option, count] if is(full, "full") && is(option, "count") => {
                match integer(count)? {
                    ..0 => FULL_COUNT_DEFAULT,
                    count => or_unlimited(count),
                }
            }
            _ => return Err(wrong_options(arguments)),
        };
        Ok(Detail::Full { count })
    }
}

/// Returns the fields with which XINFO STREAM ends without FULL.
fn summary_fields(context: &Context<'_, '_>, stream: &Stream) -> Result<[Field; 3]> {
    let group_count = stream.count(context, Region::GROUPS)?;
    let first_entry = edge_entry(context, stream, End::Front)?;
    let last_entry = edge_entry(context, stream, End::Back)?;
    Ok([
        ("groups", group_count.into()),
        ("first-entry", first_entry),
        ("last-entry", last_entry),
    ])
}

/// Returns the oldest or the newest entry; a null if there is none.
fn edge_entry(context: &Context<'_, '_>, stream: &Stream, end: End) -> Result<Reply> {
    let ranks = ranks::take(0..stream.length, 1, end);
    let mut entries = stream.entry_replies(context, ranks, End::Front, usize::MAX)?;
    Ok(entries.pop().into())
}

/// Returns the fields with which XINFO STREAM FULL ends.
fn full_fields(context: &Context<'_, '_>, stream: &Stream, count: u64) -> Result<[Field; 2]> {
    let oldest = ranks::take(0..stream.length, count, End::Front);
    let entries = stream.entry_replies(context, oldest, End::Front, usize::MAX)?;

    let first_id = stream.edge_id(context, End::Front)?;
    let mut groups = Vec::new();
    for NamedGroup { name, group } in stream.groups(context)? {
        let consumers = consumers_in_full(context, stream, &name, count)?;
        let pending = PendingList::read(context, stream, &name, Region::pending(&name), count)?;

        let mut fields = vec![("name", name.into())];
        fields.extend(progress_fields(stream, group, first_id));
        fields.extend(pending.into_fields(group_pending_reply));
        fields.push(("consumers", consumers));
        groups.push(Reply::record(fields));
    }

    Ok([
        ("entries", Reply::Array(entries)),
        ("groups", Reply::Array(groups)),
    ])
}

/// Describes a group's consumers, each with up to `count` of its pending entries.
fn consumers_in_full(
    context: &Context<'_, '_>,
    stream: &Stream,
    group: &[u8],
    count: u64,
) -> Result<Reply> {
    let mut records = Vec::new();
    for consumer in stream.consumers(context, group)? {
        let region = Region::pending_of(group, &consumer.name);
        let pending = PendingList::read(context, stream, group, region, count)?;

        let mut fields = vec![
            ("name", consumer.name.into()),
            ("seen-time", consumer.seen_at_ms.into()),
        ];
        fields.extend(pending.into_fields(consumer_pending_reply));
        records.push(Reply::record(fields));
    }
    Ok(Reply::Array(records))
}

/// The first pending entries of a group or a consumer.
struct PendingList {
    entries: Vec<PendingEntry>,
    /// It includes those that are not listed.
    total_count: u64,
}

impl PendingList {
    /// Reads up to `count` from one of a group's regions of pending entries.
    fn read(
        context: &Context<'_, '_>,
        stream: &Stream,
        group: &[u8],
        region: Region<'_>,
        count: u64,
    ) -> Result<PendingList> {
        let all = stream.ranks(context, region)?;
        let total_count = all.end - all.start;

        let listed = ranks::take(all, count, End::Front);
        Ok(PendingList {
            entries: stream.pending_entries(context, group, listed)?,
            total_count,
        })
    }

    fn into_fields(self, to_reply: fn(PendingEntry) -> Reply) -> [Field; 2] {
        let entries = Reply::array(self.entries.into_iter().map(to_reply));
        [("pel-count", self.total_count.into()), ("pending", entries)]
    }
}

/// Describes a pending entry in its group's list.
fn group_pending_reply(pending: PendingEntry) -> Reply {
    Reply::Array(vec![
        pending.id.text().into(),
        pending.consumer.into(),
        pending.delivered_at_ms.into(),
        pending.delivery_count.into(),
    ])
}

/// Describes a pending entry in its consumer's list.
fn consumer_pending_reply(pending: PendingEntry) -> Reply {
    Reply::Array(vec![
        pending.id.text().into(),
        pending.delivered_at_ms.into(),
        pending.delivery_count.into(),
    ])
}
