//! XINFO.

use bytes::Bytes;

use super::groups::{with_group, wrong_options};
use super::{CONSUMERS, GROUPS, Group, OWN_PENDING, PENDING, Stream, id};
use crate::arguments::{integer, is, or_unlimited};
use crate::error::ensure;
use crate::ranks::{self, End};
use crate::tree::Element;
use crate::{Context, Reply, Result};

type Fields = Vec<(&'static str, Reply)>;

fn open(context: &Context<'_, '_>, arguments: &[Bytes]) -> Result<Stream> {
    let stream = Stream::open(context, &arguments[2])?;
    ensure(stream.exists(), "no such key").map(|()| stream)
}

/// Describes each group. `describe` gets its name, and the fields about its progress.
fn each_group(
    context: &Context<'_, '_>,
    stream: &Stream,
    describe: &dyn Fn(&Bytes, Fields) -> Result<[Fields; 2]>,
) -> Result<Reply> {
    let first_id = stream.edge_id(context, End::Front)?;
    let mut groups = Vec::new();
    for Element { key, value } in
        stream
            .tree
            .elements(context, stream.region(context, GROUPS, &[])?, End::Front)?
    {
        let name = key.slice(1..);
        let Group {
            last_id,
            entries_read,
        } = Group::decode(value);
        let lag = stream
            .entries_up_to(last_id, first_id, entries_read)
            .map(|read| stream.entries_added - read);
        let progress = vec![
            ("last-delivered-id", id::text(last_id).into()),
            ("entries-read", entries_read.into()),
            ("lag", lag.into()),
        ];
        let [first, second] = describe(&name, progress)?;
        groups.push(Reply::record(
            [vec![("name", name.into())], first, second].concat(),
        ));
    }
    Ok(Reply::Array(groups))
}

pub(crate) fn groups(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let stream = open(context, arguments)?;
    each_group(context, &stream, &|name, progress| {
        let count = |region| {
            stream
                .region(context, region, &[name])
                .map(|all| all.count().into())
        };
        Ok([
            vec![
                ("consumers", count(CONSUMERS)?),
                ("pending", count(PENDING)?),
            ],
            progress,
        ])
    })
}

pub(crate) fn consumers(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let stream = with_group(context, arguments, open(context, arguments)?)?;
    let describe = |(name, seen_ms): (Bytes, u64)| {
        let pending = stream
            .region(context, OWN_PENDING, &[&arguments[3], &name])?
            .count();
        let idle_ms = context.now_ms().saturating_sub(seen_ms);
        Ok(Reply::record(vec![
            ("name", name.into()),
            ("pending", pending.into()),
            ("idle", idle_ms.into()),
        ]))
    };
    stream
        .consumers(context, &arguments[3])?
        .into_iter()
        .map(describe)
        .collect::<Result<_>>()
        .map(Reply::Array)
}

/// Lists up to `count` pending entries of a group, and of each of its consumers.
fn group_in_full(
    context: &Context<'_, '_>,
    stream: &Stream,
    group: &[u8],
    count: u64,
) -> Result<Fields> {
    let pending = |region, names: &[&[u8]]| -> Result<Fields> {
        let all = stream.region(context, region, names)?;
        let listed = stream
            .deliveries(context, group, ranks::take(all.clone(), count, End::Front))?
            .into_iter()
            .map(|one| {
                let named = [id::text(one.id)]
                    .into_iter()
                    .chain((region == PENDING).then_some(one.consumer));
                Reply::array(
                    named
                        .map(Reply::from)
                        .chain([one.at_ms.into(), one.count.into()]),
                )
            });
        Ok(vec![
            ("pel-count", all.count().into()),
            ("pending", Reply::array(listed)),
        ])
    };
    let mut consumers = Vec::new();
    for (name, seen_ms) in stream.consumers(context, group)? {
        let own = pending(OWN_PENDING, &[group, &name])?;
        consumers.push(Reply::record(
            [
                vec![("name", name.into()), ("seen-time", seen_ms.into())],
                own,
            ]
            .concat(),
        ));
    }
    Ok([
        pending(PENDING, &[group])?,
        vec![("consumers", Reply::Array(consumers))],
    ]
    .concat())
}

pub(crate) fn stream(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let stream = open(context, arguments)?;
    let full_count = match &arguments[3..] {
        [] => None,
        [full] if is(full, "full") => Some(10),
        [full, option, count] if is(full, "full") && is(option, "count") => {
            Some(integer(count).map(|count| if count < 0 { 10 } else { or_unlimited(count) })?)
        }
        _ => return Err(wrong_options(arguments)),
    };
    let mut fields = vec![
        ("length", stream.length.into()),
        // There is no radix tree, but clients expect these fields.
        ("radix-tree-keys", Reply::Integer(0)),
        ("radix-tree-nodes", Reply::Integer(0)),
        ("last-generated-id", id::text(stream.last_id).into()),
        (
            "max-deleted-entry-id",
            id::text(stream.max_deleted_id).into(),
        ),
        ("entries-added", stream.entries_added.into()),
        (
            "recorded-first-entry-id",
            id::text(stream.edge_id(context, End::Front)?).into(),
        ),
    ];
    let entries = |count, end| {
        stream.entries(
            context,
            ranks::take(0..stream.length, count, end),
            End::Front,
        )
    };
    match full_count {
        None => fields.extend([
            (
                "groups",
                stream.region(context, GROUPS, &[])?.count().into(),
            ),
            ("first-entry", entries(1, End::Front)?.pop().into()),
            ("last-entry", entries(1, End::Back)?.pop().into()),
        ]),
        Some(count) => fields.extend([
            ("entries", Reply::Array(entries(count, End::Front)?)),
            (
                "groups",
                each_group(context, &stream, &|name, progress| {
                    Ok([progress, group_in_full(context, &stream, name, count)?])
                })?,
            ),
        ]),
    }
    Ok(Reply::record(fields))
}
