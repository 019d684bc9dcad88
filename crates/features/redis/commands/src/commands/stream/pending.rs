//! Acknowledges, lists and claims pending entries: those that a group has delivered, and that
//! nobody has acknowledged yet.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::id::Id;
use super::layout::{Group, PendingEntry, Region};
use super::{Stream, entry_reply, no_such_key_or_group};
use crate::arguments::{Words, integer, integer_or, lower, parse_integer, shown};
use crate::ranks::{self, End};
use crate::tree::Element;
use crate::{Context, Error, Reply, Result, fail};

/// XAUTOCLAIM looks at this many entries for each one that it may claim, as in Redis.
const ATTEMPTS_PER_CLAIM: u64 = 10;
/// XAUTOCLAIM's count without the option COUNT.
const AUTOCLAIM_COUNT_DEFAULT: u64 = 100;
const AUTOCLAIM_COUNT_MAX: i64 = i64::MAX / 16;

/// Returns a stream's group, and fails if there is none.
fn find_group(
    context: &Context<'_, '_>,
    stream: &Stream,
    key: &[u8],
    name: &[u8],
) -> Result<Group> {
    let group = stream.group(context, name)?;
    group.ok_or_else(|| no_such_key_or_group(key, name, ""))
}

/// `XACK key group id [id ...]`
pub(crate) fn xack(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let group = &arguments[2];
    let mut stream = Stream::open(context, &arguments[1])?;
    if stream.group(context, group)?.is_none() {
        return Ok(Reply::Integer(0));
    }

    // All ids are parsed first, so that a bad one changes nothing.
    let ids = Id::parse_all(&arguments[3..])?;

    let mut acknowledged_count: u64 = 0;
    for id in ids {
        let was_pending = stream.remove_pending(context, group, id)?;
        acknowledged_count += u64::from(was_pending);
    }

    stream.save(context)?;
    Ok(acknowledged_count.into())
}

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`
pub(crate) fn xpending(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let group = &arguments[2];
    let filter = PendingFilter::parse(&arguments[3..])?;

    let stream = Stream::open(context, key)?;
    find_group(context, &stream, key, group)?;

    match filter {
        None => summarize_pending(context, &stream, group),
        Some(filter) => list_pending(context, &stream, group, &filter),
    }
}

/// Which pending entries XPENDING lists.
struct PendingFilter<'a> {
    idle_min_ms: i64,
    first: Id,
    last: Id,
    count: usize,
    /// `None` for all of the group's consumers.
    consumer: Option<&'a Bytes>,
}

impl<'a> PendingFilter<'a> {
    /// Reads what follows the group. Returns `None` if nothing does.
    fn parse(options: &'a [Bytes]) -> Result<Option<PendingFilter<'a>>> {
        if options.is_empty() {
            return Ok(None);
        }
        // The range takes three words. IDLE may add two, and the consumer one.
        if !(3..=6).contains(&options.len()) {
            return Err(Error::SYNTAX);
        }

        let mut words = Words(options);
        let mut idle_min_ms = 0;
        if words.accept("idle") {
            idle_min_ms = integer(words.value()?)?;
        }

        // A malformed count is reported before malformed ids.
        let start = words.value()?;
        let end = words.value()?;
        let count = integer(words.value()?)?.max(0) as usize;
        Ok(Some(PendingFilter {
            idle_min_ms,
            first: Id::parse_start(start)?,
            last: Id::parse_end(end)?,
            count,
            consumer: words.remaining().first(),
        }))
    }
}

/// Returns the number of a group's pending entries, their lowest and highest id, and the number for
/// each consumer that has any.
fn summarize_pending(context: &Context<'_, '_>, stream: &Stream, group: &[u8]) -> Result<Reply> {
    let ranks = stream.ranks(context, Region::pending(group))?;
    let total_count = ranks.end - ranks.start;

    let mut consumers = Vec::new();
    for consumer in stream.consumers(context, group)? {
        let count = stream.count(context, Region::pending_of(group, &consumer.name))?;
        if count > 0 {
            consumers.push(Reply::pair(consumer.name, count.to_string()));
        }
    }
    let consumers = if total_count == 0 {
        Reply::NullArray
    } else {
        Reply::Array(consumers)
    };

    let lowest_id = stream.id_at_end(context, ranks.clone(), End::Front)?;
    let highest_id = stream.id_at_end(context, ranks, End::Back)?;
    Ok(Reply::Array(vec![
        total_count.into(),
        lowest_id.map(Id::text).into(),
        highest_id.map(Id::text).into(),
        consumers,
    ]))
}

/// Returns the id, consumer, idle time and delivery count of the pending entries that pass a
/// filter.
fn list_pending(
    context: &Context<'_, '_>,
    stream: &Stream,
    group: &[u8],
    filter: &PendingFilter<'_>,
) -> Result<Reply> {
    let region = match filter.consumer {
        Some(consumer) => Region::pending_of(group, consumer),
        None => Region::pending(group),
    };
    let ranks = stream.ranks_between(context, region, filter.first, filter.last)?;
    let now_ms = context.request_time_ms();

    // The ranks cannot be cut to the count in advance, since IDLE may skip any number of them.
    let mut found = Vec::new();
    let mut visitor = |element: Element| {
        let id = Id::of_key(&element.key);
        if let Some(pending) = stream.pending_entry(context, group, id)?
            && found.len() < filter.count
            && pending.idle_ms(now_ms) >= filter.idle_min_ms
        {
            let idle_ms = pending.idle_ms(now_ms);
            found.push(Reply::Array(vec![
                id.text().into(),
                pending.consumer.into(),
                idle_ms.into(),
                pending.delivery_count.into(),
            ]));
        }

        if found.len() < filter.count {
            Ok(ControlFlow::Continue(()))
        } else {
            Ok(ControlFlow::Break(()))
        }
    };
    stream
        .tree
        .visit(context, ranks, End::Front, &mut visitor)?;

    Ok(Reply::Array(found))
}

/// What XCLAIM and XAUTOCLAIM have in common: who takes entries over, and how.
struct Claim<'a> {
    group: &'a Bytes,
    consumer: &'a Bytes,
    /// An entry that was delivered more recently stays with its consumer.
    idle_min_ms: i64,
    /// The time of delivery that a claimed entry gets.
    delivered_at_ms: u64,
    /// The delivery count that a claimed entry gets. `None` continues its own.
    delivery_count: Option<u64>,
    /// JUSTID: the reply has no fields, and the claim does not count as a delivery.
    is_id_only: bool,
}

impl<'a> Claim<'a> {
    /// Returns the claim of either command, before its options.
    fn new(arguments: &'a [Bytes], idle_min_ms: i64, now_ms: u64) -> Claim<'a> {
        Claim {
            group: &arguments[2],
            consumer: &arguments[3],
            idle_min_ms,
            delivered_at_ms: now_ms,
            delivery_count: None,
            is_id_only: false,
        }
    }

    fn may_take(&self, pending: &PendingEntry, now_ms: u64) -> bool {
        pending.idle_ms(now_ms) >= self.idle_min_ms
    }

    /// Gives an entry to the consumer, and returns its part of the reply. `old_delivery_count` is
    /// how often it was delivered before.
    fn take(
        &self,
        context: &mut Context<'_, '_>,
        stream: &mut Stream,
        id: Id,
        fields: &Bytes,
        old_delivery_count: u64,
    ) -> Result<Reply> {
        let continued_count = old_delivery_count + u64::from(!self.is_id_only);
        let pending = PendingEntry {
            id,
            delivered_at_ms: self.delivered_at_ms,
            delivery_count: self.delivery_count.unwrap_or(continued_count),
            consumer: self.consumer.clone(),
        };
        stream.touch_consumer(context, self.group, self.consumer)?;
        stream.put_pending(context, self.group, &pending)?;

        if self.is_id_only {
            Ok(id.text().into())
        } else {
            Ok(entry_reply(id, Some(fields)))
        }
    }
}

/// `XCLAIM key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-ms]
/// [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID last-id]`
pub(crate) fn xclaim(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let now_ms = context.request_time_ms();

    // A missing group is reported before malformed arguments.
    let mut stream = Stream::open(context, key)?;
    let mut group = find_group(context, &stream, key, &arguments[2])?;
    let command = XClaim::parse(arguments, now_ms)?;
    let claim = &command.claim;

    if command.last_id > group.last_delivered_id {
        group.last_delivered_id = command.last_id;
        stream.put_group(context, claim.group, group)?;
    }

    let mut claimed = Vec::new();
    for id in command.ids {
        let Some(fields) = stream.fields(context, id)? else {
            // The entry is gone, so nobody can process it any more.
            stream.remove_pending(context, claim.group, id)?;
            continue;
        };

        let old_delivery_count = match stream.pending_entry(context, claim.group, id)? {
            Some(pending) if claim.may_take(&pending, now_ms) => pending.delivery_count,
            // FORCE treats an entry that is not pending as if it had been delivered once.
            None if command.is_forced => 1,
            _ => continue,
        };
        let reply = claim.take(context, &mut stream, id, &fields, old_delivery_count)?;
        claimed.push(reply);
    }

    stream.save(context)?;
    Ok(Reply::Array(claimed))
}

/// What follows the key in XCLAIM.
struct XClaim<'a> {
    claim: Claim<'a>,
    ids: Vec<Id>,
    is_forced: bool,
    /// The group advances to this id, unless it is already further.
    last_id: Id,
}

impl<'a> XClaim<'a> {
    fn parse(arguments: &'a [Bytes], now_ms: u64) -> Result<XClaim<'a>> {
        let idle_min_ms = integer_or(&arguments[4], "Invalid min-idle-time argument for XCLAIM")?;

        // The options begin with the first word that is no id.
        let rest = &arguments[5..];
        let ids: Vec<Id> = rest.iter().map_while(|word| Id::parse(word).ok()).collect();
        let mut words = Words(&rest[ids.len()..]);

        let mut command = XClaim {
            claim: Claim::new(arguments, idle_min_ms, now_ms),
            ids,
            is_forced: false,
            last_id: Id::ZERO,
        };
        while !words.is_empty() {
            command.parse_option(&mut words, now_ms)?;
        }
        Ok(command)
    }

    fn parse_option(&mut self, words: &mut Words<'_>, now_ms: u64) -> Result<()> {
        let option = words.value()?;
        let has_value = !words.is_empty();

        match lower(option).as_str() {
            "force" => self.is_forced = true,
            "justid" => self.claim.is_id_only = true,
            "idle" if has_value => {
                let idle_ms = option_integer(words.value()?, "IDLE")?;
                let time_ms = (now_ms as i64).saturating_sub(idle_ms);
                self.claim.delivered_at_ms = past_time_or_now(time_ms, now_ms);
            }
            "time" if has_value => {
                let time_ms = option_integer(words.value()?, "TIME")?;
                self.claim.delivered_at_ms = past_time_or_now(time_ms, now_ms);
            }
            "retrycount" if has_value => {
                // A negative count is like none.
                let count = option_integer(words.value()?, "RETRYCOUNT")?;
                self.claim.delivery_count = u64::try_from(count).ok();
            }
            "lastid" if has_value => self.last_id = Id::parse(words.value()?)?,
            _ => return fail(format!("Unrecognized XCLAIM option '{}'", shown(option))),
        }
        Ok(())
    }
}

/// Reads the value of one of XCLAIM's options.
fn option_integer(word: &[u8], option: &str) -> Result<i64> {
    parse_integer(word)
        .ok_or_else(|| Error::new(format!("Invalid {option} option argument for XCLAIM")))
}

/// Replaces a time that is negative, or in the future, by the present.
fn past_time_or_now(time_ms: i64, now_ms: u64) -> u64 {
    match u64::try_from(time_ms) {
        Ok(time_ms) => time_ms.min(now_ms),
        Err(_) => now_ms,
    }
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
pub(crate) fn xautoclaim(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key = &arguments[1];
    let now_ms = context.request_time_ms();
    let XAutoClaim {
        claim,
        first,
        count,
    } = XAutoClaim::parse(arguments, now_ms)?;

    let mut stream = Stream::open(context, key)?;
    find_group(context, &stream, key, claim.group)?;

    // One more entry is read than may be attempted, since its id is the next cursor.
    let attempts_max = count * ATTEMPTS_PER_CLAIM;
    let following = stream.ranks_between(context, Region::pending(claim.group), first, Id::MAX)?;
    let ranks = ranks::take(following, attempts_max + 1, End::Front);
    let candidates = stream.pending_entries(context, claim.group, ranks)?;

    let mut next_cursor = Id::ZERO;
    let mut claimed = Vec::new();
    let mut deleted_ids = Vec::new();
    for (attempts, pending) in candidates.into_iter().enumerate() {
        let id = pending.id;
        let reported_count = claimed.len() + deleted_ids.len();
        if attempts as u64 == attempts_max || reported_count as u64 == count {
            next_cursor = id;
            break;
        }

        let Some(fields) = stream.fields(context, id)? else {
            stream.remove_pending(context, claim.group, id)?;
            deleted_ids.push(id.text());
            continue;
        };
        if claim.may_take(&pending, now_ms) {
            let reply = claim.take(context, &mut stream, id, &fields, pending.delivery_count)?;
            claimed.push(reply);
        }
    }

    stream.save(context)?;
    Ok(Reply::Array(vec![
        next_cursor.text().into(),
        Reply::Array(claimed),
        Reply::array(deleted_ids),
    ]))
}

/// What follows the key in XAUTOCLAIM.
struct XAutoClaim<'a> {
    claim: Claim<'a>,
    first: Id,
    /// The most entries to report, whether as claimed or as deleted.
    count: u64,
}

impl<'a> XAutoClaim<'a> {
    fn parse(arguments: &'a [Bytes], now_ms: u64) -> Result<XAutoClaim<'a>> {
        let idle_min_ms = integer_or(
            &arguments[4],
            "Invalid min-idle-time argument for XAUTOCLAIM",
        )?;
        let mut command = XAutoClaim {
            claim: Claim::new(arguments, idle_min_ms, now_ms),
            first: Id::parse_start(&arguments[5])?,
            count: AUTOCLAIM_COUNT_DEFAULT,
        };

        let mut words = Words(&arguments[6..]);
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "count" => command.count = parse_autoclaim_count(words.value()?)?,
                "justid" => command.claim.is_id_only = true,
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(command)
    }
}

fn parse_autoclaim_count(word: &[u8]) -> Result<u64> {
    match parse_integer(word) {
        Some(count @ 1..=AUTOCLAIM_COUNT_MAX) => Ok(count as u64),
        _ => fail("COUNT must be > 0"),
    }
}
