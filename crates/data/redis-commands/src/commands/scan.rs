//! Commands that walk through keys or members. Outside transactions and scripts, a connection's own
//! node runs KEYS, DBSIZE and the flushes, page by page.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::tables::database_keys::past;
use cirrus_limiter::Tenant;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::ValueType;

use super::members::{self, Member, Members};
use crate::arguments::{Words, flush_mode, integer, is, shown};
use crate::context::{KEY_WORK, reading_work};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result, names, pattern};

/// One step looks at no more keys or members, whatever COUNT says, and returns about this many
/// bytes at most.
const COUNT_MAX: usize = 10_000;
const STEP_BYTES: usize = 256 << 10;
/// As in Redis, a collection of few and short elements comes in one step.
const WHOLE_MAX: u64 = 128;
const WHOLE_ELEMENT_BYTES_MAX: usize = 64;
/// RANDOMKEY chooses among this many keys after a random byte.
const SAMPLED_KEYS: usize = 200;

/// The arguments of SCAN and its relatives.
pub struct ScanOptions<'a> {
    /// 0 at the beginning.
    pub cursor: u64,
    /// See [`pattern`].
    pub pattern: &'a [u8],
    /// How many keys or members to look at.
    pub count: usize,
    value_type: Option<&'a Bytes>,
}

impl<'a> ScanOptions<'a> {
    /// Reads a cursor and the options after it.
    ///
    /// # Errors
    /// Those of Redis.
    pub fn parse(words: &'a [Bytes], is_for_keys: bool) -> Result<Self> {
        let text = shown(&words[0]);
        let cursor = text
            .parse()
            .or(text.parse().map(i64::cast_unsigned))
            .ok()
            .or(text.is_empty().then_some(0));
        let cursor = cursor.ok_or_else(|| Error::new("invalid cursor"))?;
        let mut options = ScanOptions {
            cursor,
            pattern: b"*",
            count: 10,
            value_type: None,
        };
        let mut words = Words(&words[1..]);
        while let Some(keyword) = words.keyword() {
            match (&*keyword, words.value()?) {
                ("match", pattern) => options.pattern = pattern,
                ("count", count) if integer(count)? > 0 => {
                    options.count = COUNT_MAX.min(integer(count)? as usize)
                }
                ("type", name) if is_for_keys => options.value_type = Some(name),
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }

    /// Whether keys of this type are wanted.
    pub fn wants(&self, value_type: ValueType) -> bool {
        self.value_type
            .is_none_or(|wanted| is(wanted, value_type.name()))
    }
}

fn matches(context: &Context<'_, '_>, pattern: &[u8], text: &[u8]) -> Result<bool> {
    context.spend(2 * pattern::cost(pattern, text))?;
    pattern::try_matches(pattern, text, |steps| context.check_time(steps))
}

/// Looks at stored keys with a prefix, from `start` on, until `is_enough` holds for their number
/// and bytes. Returns those that are wanted, without the database's prefix, and the stored key at
/// which to go on.
fn walk(
    context: &Context<'_, '_>,
    (prefix, start): (&[u8], &[u8]),
    options: &ScanOptions<'_>,
    is_enough: &dyn Fn(usize, usize) -> bool,
) -> Result<(Vec<Bytes>, Option<Bytes>)> {
    ensure(
        cirrus_proto::routing::routing_key(prefix) != prefix,
        "here, only keys that begin with one hash tag can be listed",
    )?;
    let end = past(prefix);
    let mut found = Vec::new();
    let mut next = None;
    let mut seen = 0;
    let mut bytes = 0;
    let mut outcome = Ok(false);
    context.scope.check_scan(prefix, Some(&end))?;
    context
        .transaction
        .scan(start, Some(&end), &mut |stored_key, value| {
            if is_enough(seen, bytes) {
                next = Some(Bytes::copy_from_slice(stored_key));
                return ControlFlow::Break(());
            }
            let key = &stored_key[context.prefix.len()..];
            let size = value.as_ref().map_or(0, |value| reading_work(value) / 16);
            seen += usize::from(value.is_some());
            bytes += stored_key.len() + size;
            outcome = context
                .spend(2 * KEY_WORK + key.len() + 4 * size)
                .and_then(|()| matches(context, options.pattern, key));
            if matches!(outcome, Ok(true))
                && value.is_some_and(|value| options.wants(value.value_type()))
                && context.scope.shows(stored_key)
            {
                found.push(Bytes::copy_from_slice(key));
            }
            if outcome.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
    outcome.map(|_| (found, next))
}

fn matching(
    context: &Context<'_, '_>,
    pattern: &[u8],
    from: &[u8],
    count: usize,
) -> Result<Vec<Bytes>> {
    let prefix = context.stored_key(pattern::literal_prefix(pattern));
    let options = ScanOptions {
        cursor: 0,
        pattern,
        count,
        value_type: None,
    };
    Ok(walk(
        context,
        (&prefix, &names::stored(&prefix, from)),
        &options,
        &|seen, _| seen >= count,
    )?
    .0)
}

pub(crate) fn scan(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let options = ScanOptions::parse(&arguments[1..], true)?;
    let prefix = context.stored_key(pattern::literal_prefix(options.pattern));
    let cursors = context
        .cursors
        .as_ref()
        .ok_or_else(|| Error::new("a procedure has no cursors: use kv.scan"))?;
    let start = cursors
        .get(options.cursor, &prefix)
        .map_or(prefix.clone(), |(next, _)| next);
    let (found, next) = walk(context, (&prefix, &start), &options, &|seen, bytes| {
        seen >= options.count || bytes >= STEP_BYTES
    })?;
    let cursor = match (next, &mut context.cursors) {
        (Some(next), Some(cursors)) => cursors.add(
            Tenant::of_user(routing_key(&next)),
            &next,
            Vec::new(),
            context.transaction.now_ms(),
        ),
        _ => 0,
    };
    Ok(Reply::pair(cursor.to_string(), Reply::array(found)))
}

pub(crate) fn keys(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    matching(context, &arguments[1], b"", usize::MAX).map(Reply::array)
}

pub(crate) fn dbsize(context: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    Ok(matching(context, b"*", b"", usize::MAX)?.len().into())
}

pub(crate) fn randomkey(context: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    let mut keys = matching(context, b"*", &[rand::random()], SAMPLED_KEYS)?;
    keys.append(&mut matching(
        context,
        b"*",
        b"",
        SAMPLED_KEYS - keys.len(),
    )?);
    Ok(keys.get(rand::random_range(0..keys.len().max(1))).into())
}

pub(crate) fn flushdb(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    flush_mode(&arguments[1..])?;
    matching(context, b"*", b"", usize::MAX)?
        .iter()
        .try_for_each(|key| context.write_stored(context.stored_key(key), None))
        .map(|()| Reply::OK)
}

pub(crate) fn flushall(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let own = context.prefix.clone();
    let reply = flushdb(context, arguments)?;
    for index in (0..names::DATABASES).filter(|_| names::database_of(&own).is_some()) {
        context.prefix = names::database_prefix(index);
        flushdb(context, arguments)?;
    }
    context.prefix = own;
    Ok(reply)
}

/// HSCAN, SSCAN and ZSCAN. The cursor is the next member's checksum, so it needs no state.
pub(crate) fn members(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    ScanOptions::parse(&arguments[2..3], false)?;
    let collection = Members::open(context, &arguments[1], value_type)?;
    let options = ScanOptions::parse(
        &arguments[2..if collection.is_empty() {
            3
        } else {
            arguments.len()
        }],
        false,
    )?;
    let is_short =
        |member: &Member| member.name.len().max(member.value.len()) <= WHOLE_ELEMENT_BYTES_MAX;
    let count = if collection.len() <= WHOLE_MAX
        && collection
            .scan(context, 0, COUNT_MAX, STEP_BYTES)?
            .members
            .iter()
            .all(is_short)
    {
        COUNT_MAX
    } else {
        options.count
    };
    let step = collection.scan(
        context,
        options.cursor.try_into().unwrap_or(u32::MAX),
        count,
        STEP_BYTES,
    )?;
    let mut words = Vec::new();
    for Member { name, value } in step.members {
        if matches(context, options.pattern, &name)? {
            words.push(name);
            words.extend(members::value_reply(value_type, value).word());
        }
    }
    Ok(Reply::pair(
        step.next_cursor.to_string(),
        Reply::array(words),
    ))
}
