//! Entries that a group has delivered, and that nobody has acknowledged.

use bytes::Bytes;

use super::id::{self, Id};
use super::{Delivery, Group, OWN_PENDING, PENDING, Stream, entry_reply};
use crate::arguments::{Words, at_least, integer, lower, shown, take, within};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result, fail};

/// XAUTOCLAIM looks at this many entries for each one that it may claim, as in Redis.
const ATTEMPTS_PER_CLAIM: u64 = 10;

fn idle_ms(cx: &Context<'_, '_>, delivery: &Delivery) -> i64 {
    cx.tx.now_ms().saturating_sub(delivery.at_ms) as i64
}

pub(crate) fn xack(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let mut stream = Stream::open(cx, &args[1])?;
    let ids = id::parse_all(if stream.group(cx, &args[2])?.is_some() {
        &args[3..]
    } else {
        &[]
    })?;
    let count = ids
        .into_iter()
        .map(|id| stream.acknowledge(cx, &args[2], id).map(u64::from))
        .sum::<Result<u64>>()?;
    stream.save(cx, count)
}

fn summary(cx: &Context<'_, '_>, stream: &Stream, group: &[u8]) -> Result<Reply> {
    let all = stream.region(cx, PENDING, &[group])?;
    let mut consumers = Vec::new();
    for (name, _) in stream.consumers(cx, group)? {
        let count = stream.region(cx, OWN_PENDING, &[group, &name])?.count();
        consumers.extend((count > 0).then(|| Reply::pair(name, count.to_string())));
    }
    let edge = |at_back| {
        stream
            .ids(cx, take(all.clone(), 1, at_back))
            .map(|mut ids| ids.pop().map(id::text).into())
    };
    let consumers = if all.is_empty() {
        Reply::NullArray
    } else {
        Reply::Array(consumers)
    };
    Ok(Reply::Array(vec![
        (all.end - all.start).into(),
        edge(false)?,
        edge(true)?,
        consumers,
    ]))
}

pub(crate) fn xpending(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let group = &args[2];
    let mut words = Words(&args[3..]);
    if args.len() == 3 {
        return summary(cx, &Stream::with_group(cx, &args[1], group, "")?.0, group);
    }
    ensure((6..=9).contains(&args.len()), "syntax error")?;
    let idle_min_ms = if words.skip("idle") {
        integer(words.value()?)?
    } else {
        0
    };
    let range = words.values(3)?;
    let count = integer(&range[2])?.max(0) as usize;
    let first = id::bound(&range[0], false)?;
    let last = id::bound(&range[1], true)?;
    let (stream, _) = Stream::with_group(cx, &args[1], group, "")?;
    let mut found = Vec::new();
    let span = match words.0.first() {
        Some(consumer) => stream.span(cx, OWN_PENDING, &[group, consumer], first, last)?,
        None => stream.span(cx, PENDING, &[group], first, last)?,
    };
    stream.tree.visit(cx, span, false, &mut |key, _| {
        if let Some(one) = stream
            .delivery(cx, group, id::of_key(&key))?
            .filter(|one| count > 0 && idle_ms(cx, one) >= idle_min_ms)
        {
            found.push(Reply::Array(vec![
                id::text(one.id).into(),
                (&one.consumer).into(),
                idle_ms(cx, &one).into(),
                one.count.into(),
            ]));
        }
        Ok(found.len() < count)
    })?;
    Ok(Reply::Array(found))
}

/// Stores a delivery to the consumer that a claim names, and returns its part of the reply. Without
/// fields, that is only the id.
fn claim(
    cx: &mut Context<'_, '_>,
    stream: &mut Stream,
    args: &[Bytes],
    delivery: Delivery,
    fields: Option<Bytes>,
) -> Result<Reply> {
    stream.note_consumer(cx, &args[2], &args[3], 0)?;
    stream.put_delivery(
        cx,
        &args[2],
        &Delivery {
            consumer: args[3].clone(),
            ..delivery
        },
    )?;
    Ok(if fields.is_some() {
        entry_reply(delivery.id, fields)
    } else {
        id::text(delivery.id).into()
    })
}

pub(crate) fn xclaim(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let (mut stream, group) = Stream::with_group(cx, &args[1], &args[2], "")?;
    let now_ms = cx.tx.now_ms() as i64;
    let idle_min_ms = at_least(
        &args[4],
        i64::MIN,
        "Invalid min-idle-time argument for XCLAIM",
    )?;
    let ids = Vec::from_iter(args[5..].iter().map_while(|word| id::parse(word).ok()));
    let mut words = Words(&args[5 + ids.len()..]);
    let mut at_ms = now_ms;
    let mut count = -1;
    let mut last_id = 0;
    let mut forces = false;
    let mut with_fields = true;
    while let Ok(option) = words.value() {
        let number = |word: &[u8]| {
            at_least(
                word,
                i64::MIN,
                &format!(
                    "Invalid {} option argument for XCLAIM",
                    shown(option).to_uppercase()
                ),
            )
        };
        match (&*lower(option), words.0.is_empty()) {
            ("force", _) => forces = true,
            ("justid", _) => with_fields = false,
            ("idle", false) => at_ms = now_ms.saturating_sub(number(words.value()?)?),
            ("time", false) => at_ms = number(words.value()?)?,
            ("retrycount", false) => count = number(words.value()?)?,
            ("lastid", false) => last_id = id::parse(words.value()?)?,
            _ => return fail(format!("Unrecognized XCLAIM option '{}'", shown(option))),
        }
    }
    if last_id > group.last_id {
        stream.put_group(cx, &args[2], Group { last_id, ..group })?;
    }
    let at_ms = (at_ms as u64).min(now_ms as u64);
    let mut claimed = Vec::new();
    for id in ids {
        let Some(fields) = stream.fields(cx, id)? else {
            stream.acknowledge(cx, &args[2], id)?;
            continue;
        };
        let old = match stream.delivery(cx, &args[2], id)? {
            Some(old) if idle_ms(cx, &old) >= idle_min_ms => old,
            None if forces => Delivery {
                id,
                at_ms,
                count: 1,
                consumer: Bytes::new(),
            },
            _ => continue,
        };
        let count = count
            .try_into()
            .unwrap_or(old.count + u64::from(with_fields));
        claimed.push(claim(
            cx,
            &mut stream,
            args,
            Delivery {
                at_ms,
                count,
                ..old
            },
            with_fields.then_some(fields),
        )?);
    }
    stream.save(cx, Reply::Array(claimed))
}

pub(crate) fn xautoclaim(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let idle_min_ms = at_least(
        &args[4],
        i64::MIN,
        "Invalid min-idle-time argument for XAUTOCLAIM",
    )?;
    let first = id::bound(&args[5], false)?;
    let mut words = Words(&args[6..]);
    let mut count = 100;
    let mut with_fields = true;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "count" => {
                count = within(words.value()?, 1, i64::MAX / 16)
                    .or_else(|_| fail("COUNT must be > 0"))? as u64
            }
            "justid" => with_fields = false,
            _ => return Err(Error::SYNTAX),
        }
    }
    let (mut stream, _) = Stream::with_group(cx, &args[1], &args[2], "")?;
    let attempts = count * ATTEMPTS_PER_CLAIM;
    let span = take(
        stream.span(cx, PENDING, &[&args[2]], first, Id::MAX)?,
        attempts + 1,
        false,
    );
    let mut next = 0;
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    for (old, attempt) in stream.deliveries(cx, &args[2], span)?.into_iter().zip(0..) {
        if attempt == attempts || (claimed.len() + deleted.len()) as u64 == count {
            next = old.id;
            break;
        }
        match stream.fields(cx, old.id)? {
            None => deleted.push(
                stream
                    .acknowledge(cx, &args[2], old.id)
                    .map(|_| id::text(old.id))?,
            ),
            Some(fields) if idle_ms(cx, &old) >= idle_min_ms => {
                let new = Delivery {
                    at_ms: cx.tx.now_ms(),
                    count: old.count + u64::from(with_fields),
                    ..old
                };
                claimed.push(claim(
                    cx,
                    &mut stream,
                    args,
                    new,
                    with_fields.then_some(fields),
                )?);
            }
            Some(_) => {}
        }
    }
    stream.save(
        cx,
        Reply::Array(vec![
            id::text(next).into(),
            Reply::Array(claimed),
            Reply::array(deleted),
        ]),
    )
}
