//! Entries that a group has delivered, and that nobody has acknowledged.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::id::{self, Id};
use super::{Delivery, Group, OWN_PENDING, PENDING, Stream, entry_reply};
use crate::arguments::{Words, integer, integer_between, integer_or, lower, shown};
use crate::error::ensure;
use crate::ranks::{self, End};
use crate::{Context, Error, Reply, Result, fail};

/// XAUTOCLAIM looks at this many entries for each one that it may claim, as in Redis.
const ATTEMPTS_PER_CLAIM: u64 = 10;

fn idle_ms(context: &Context<'_, '_>, delivery: &Delivery) -> i64 {
    context.now_ms().saturating_sub(delivery.at_ms) as i64
}

pub(crate) fn xack(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut stream = Stream::open(context, &arguments[1])?;
    let ids = id::parse_all(if stream.group(context, &arguments[2])?.is_some() {
        &arguments[3..]
    } else {
        &[]
    })?;
    let count = ids
        .into_iter()
        .map(|id| {
            stream
                .acknowledge(context, &arguments[2], id)
                .map(u64::from)
        })
        .sum::<Result<u64>>()?;
    stream.save(context, count)
}

fn summary(context: &Context<'_, '_>, stream: &Stream, group: &[u8]) -> Result<Reply> {
    let all = stream.region(context, PENDING, &[group])?;
    let mut consumers = Vec::new();
    for (name, _) in stream.consumers(context, group)? {
        let count = stream
            .region(context, OWN_PENDING, &[group, &name])?
            .count();
        consumers.extend((count > 0).then(|| Reply::pair(name, count.to_string())));
    }
    let edge = |end| {
        stream
            .ids(context, ranks::take(all.clone(), 1, end))
            .map(|mut ids| ids.pop().map(id::text).into())
    };
    let consumers = if all.is_empty() {
        Reply::NullArray
    } else {
        Reply::Array(consumers)
    };
    Ok(Reply::Array(vec![
        (all.end - all.start).into(),
        edge(End::Front)?,
        edge(End::Back)?,
        consumers,
    ]))
}

pub(crate) fn xpending(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let group = &arguments[2];
    let mut words = Words(&arguments[3..]);
    if arguments.len() == 3 {
        return summary(
            context,
            &Stream::with_group(context, &arguments[1], group, "")?.0,
            group,
        );
    }
    ensure((6..=9).contains(&arguments.len()), "syntax error")?;
    let idle_min_ms = if words.accept("idle") {
        integer(words.value()?)?
    } else {
        0
    };
    let range = words.values(3)?;
    let count = integer(&range[2])?.max(0) as usize;
    let first = id::bound(&range[0], false)?;
    let last = id::bound(&range[1], true)?;
    let (stream, _) = Stream::with_group(context, &arguments[1], group, "")?;
    let mut found = Vec::new();
    let span = match words.remaining().first() {
        Some(consumer) => stream.span(context, OWN_PENDING, &[group, consumer], first, last)?,
        None => stream.span(context, PENDING, &[group], first, last)?,
    };
    stream
        .tree
        .visit(context, span, End::Front, &mut |element| {
            if let Some(one) = stream
                .delivery(context, group, id::of_key(&element.key))?
                .filter(|one| count > 0 && idle_ms(context, one) >= idle_min_ms)
            {
                found.push(Reply::Array(vec![
                    id::text(one.id).into(),
                    (&one.consumer).into(),
                    idle_ms(context, &one).into(),
                    one.count.into(),
                ]));
            }
            Ok(if found.len() < count {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        })?;
    Ok(Reply::Array(found))
}

/// Stores a delivery to the consumer that a claim names, and returns its part of the reply. Without
/// fields, that is only the id.
fn claim(
    context: &mut Context<'_, '_>,
    stream: &mut Stream,
    arguments: &[Bytes],
    delivery: Delivery,
    fields: Option<Bytes>,
) -> Result<Reply> {
    stream.note_consumer(context, &arguments[2], &arguments[3], 0)?;
    stream.put_delivery(
        context,
        &arguments[2],
        &Delivery {
            consumer: arguments[3].clone(),
            ..delivery
        },
    )?;
    Ok(if fields.is_some() {
        entry_reply(delivery.id, fields)
    } else {
        id::text(delivery.id).into()
    })
}

pub(crate) fn xclaim(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let (mut stream, group) = Stream::with_group(context, &arguments[1], &arguments[2], "")?;
    let now_ms = context.now_ms() as i64;
    let idle_min_ms = integer_or(&arguments[4], "Invalid min-idle-time argument for XCLAIM")?;
    let ids = Vec::from_iter(arguments[5..].iter().map_while(|word| id::parse(word).ok()));
    let mut words = Words(&arguments[5 + ids.len()..]);
    let mut at_ms = now_ms;
    let mut count = -1;
    let mut last_id = 0;
    let mut forces = false;
    let mut with_fields = true;
    while let Ok(option) = words.value() {
        let number = |word: &[u8]| {
            integer_or(
                word,
                &format!(
                    "Invalid {} option argument for XCLAIM",
                    shown(option).to_uppercase()
                ),
            )
        };
        match (&*lower(option), words.is_empty()) {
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
        stream.put_group(context, &arguments[2], Group { last_id, ..group })?;
    }
    let at_ms = (at_ms as u64).min(now_ms as u64);
    let mut claimed = Vec::new();
    for id in ids {
        let Some(fields) = stream.fields(context, id)? else {
            stream.acknowledge(context, &arguments[2], id)?;
            continue;
        };
        let old = match stream.delivery(context, &arguments[2], id)? {
            Some(old) if idle_ms(context, &old) >= idle_min_ms => old,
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
            context,
            &mut stream,
            arguments,
            Delivery {
                at_ms,
                count,
                ..old
            },
            with_fields.then_some(fields),
        )?);
    }
    stream.save(context, Reply::Array(claimed))
}

pub(crate) fn xautoclaim(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let idle_min_ms = integer_or(
        &arguments[4],
        "Invalid min-idle-time argument for XAUTOCLAIM",
    )?;
    let first = id::bound(&arguments[5], false)?;
    let mut words = Words(&arguments[6..]);
    let mut count = 100;
    let mut with_fields = true;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "count" => {
                count = integer_between(words.value()?, 1, i64::MAX / 16)
                    .or_else(|_| fail("COUNT must be > 0"))? as u64
            }
            "justid" => with_fields = false,
            _ => return Err(Error::SYNTAX),
        }
    }
    let (mut stream, _) = Stream::with_group(context, &arguments[1], &arguments[2], "")?;
    let attempts = count * ATTEMPTS_PER_CLAIM;
    let span = ranks::take(
        stream.span(context, PENDING, &[&arguments[2]], first, Id::MAX)?,
        attempts + 1,
        End::Front,
    );
    let mut next = 0;
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    for (old, attempt) in stream
        .deliveries(context, &arguments[2], span)?
        .into_iter()
        .zip(0..)
    {
        if attempt == attempts || (claimed.len() + deleted.len()) as u64 == count {
            next = old.id;
            break;
        }
        match stream.fields(context, old.id)? {
            None => deleted.push(
                stream
                    .acknowledge(context, &arguments[2], old.id)
                    .map(|_| id::text(old.id))?,
            ),
            Some(fields) if idle_ms(context, &old) >= idle_min_ms => {
                let new = Delivery {
                    at_ms: context.now_ms(),
                    count: old.count + u64::from(with_fields),
                    ..old
                };
                claimed.push(claim(
                    context,
                    &mut stream,
                    arguments,
                    new,
                    with_fields.then_some(fields),
                )?);
            }
            Some(_) => {}
        }
    }
    stream.save(
        context,
        Reply::Array(vec![
            id::text(next).into(),
            Reply::Array(claimed),
            Reply::array(deleted),
        ]),
    )
}
