//! Commands that walk through keys or members. Outside transactions and scripts, a connection's own
//! node runs KEYS and the flushes, page by page, and takes DBSIZE from the leader's count.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::Value;
use cirrus_kv::tables::database_keys::past;
use cirrus_limiter::Tenant;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::ValueType;
use rand::RngExt as _;

use super::members::{Member, Members, value_reply};
use crate::arguments::{Words, flush_mode, integer, is, shown};
use crate::context::{KEY_WORK, reading_work};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result, fail, names, pattern};

/// The pattern that matches everything.
const ANY: &[u8] = b"*";

/// One step looks at this many keys or members, unless COUNT says otherwise.
const COUNT_DEFAULT: usize = 10;
/// One step looks at no more keys or members, whatever COUNT says.
const COUNT_MAX: usize = 10_000;
/// One step returns about this many bytes at most.
const STEP_BYTES_MAX: usize = 256 << 10;

/// As in Redis, a collection of few and short elements comes in one step.
const SMALL_COLLECTION_MEMBERS_MAX: u64 = 128;
const SMALL_COLLECTION_ELEMENT_BYTES_MAX: usize = 64;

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
    type_name: Option<&'a Bytes>,
}

impl<'a> ScanOptions<'a> {
    /// What applies at the beginning of a scan without options.
    const DEFAULT: Self = ScanOptions {
        cursor: 0,
        pattern: ANY,
        count: COUNT_DEFAULT,
        type_name: None,
    };

    /// Reads a cursor and the options after it. Only a scan of keys has the option TYPE.
    ///
    /// # Errors
    /// Those of Redis.
    pub fn parse(words: &'a [Bytes], is_for_keys: bool) -> Result<Self> {
        let mut options = ScanOptions {
            cursor: parse_cursor(&words[0])?,
            ..ScanOptions::DEFAULT
        };

        let mut words = Words(&words[1..]);
        while let Some(keyword) = words.keyword() {
            let value = words.value()?;
            match keyword.as_str() {
                "match" => options.pattern = value,
                "count" => options.count = parse_count(value)?,
                "type" if is_for_keys => options.type_name = Some(value),
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }

    /// Whether keys of this type are wanted.
    pub fn wants(&self, value_type: ValueType) -> bool {
        self.type_name
            .is_none_or(|wanted| is(wanted, value_type.name()))
    }
}

/// Reads a cursor. An empty one is 0, and a negative one wraps around.
fn parse_cursor(word: &[u8]) -> Result<u64> {
    let text = shown(word);
    if text.is_empty() {
        return Ok(0);
    }
    if let Ok(cursor) = text.parse::<u64>() {
        return Ok(cursor);
    }
    if let Ok(negative) = text.parse::<i64>() {
        return Ok(negative.cast_unsigned());
    }
    fail("invalid cursor")
}

fn parse_count(word: &[u8]) -> Result<usize> {
    let count = integer(word)?;
    if count <= 0 {
        return Err(Error::SYNTAX);
    }
    Ok(COUNT_MAX.min(count as usize))
}

/// Matches a pattern within the limits on work and time.
fn matches(context: &Context<'_, '_>, pattern: &[u8], text: &[u8]) -> Result<bool> {
    context.spend_time(2 * pattern::cost(pattern, text))?;
    pattern::try_matches(pattern, text, |steps| context.check_time(steps))
}

/// One step of a walk through the stored keys, in their order.
struct KeyScan<'a> {
    /// What all stored keys that it looks at begin with.
    prefix: &'a [u8],
    /// The stored key at which it begins.
    start: &'a [u8],
    options: &'a ScanOptions<'a>,
    /// It ends after about this many bytes, even if it has not reached the options' count.
    bytes_max: usize,
}

/// What a [`KeyScan`] has found.
#[derive(Default)]
struct KeyPage {
    /// The keys that are wanted, without the database's prefix.
    keys: Vec<Bytes>,
    /// Where the next step begins; `None` after the last one.
    next_stored_key: Option<Bytes>,
}

impl KeyScan<'_> {
    fn run(&self, context: &Context<'_, '_>) -> Result<KeyPage> {
        let has_hash_tag = routing_key(self.prefix) != self.prefix;
        ensure(
            has_hash_tag,
            "in this context, the pattern must begin with a hash tag, as in {ada}*",
        )?;
        let end = past(self.prefix);
        context.scope.check_scan(self.prefix, Some(&end))?;

        let mut page = KeyPage::default();
        let mut seen_count = 0;
        let mut seen_bytes = 0;
        let mut outcome = Ok(());
        let mut visit = |stored_key: &[u8], value: Option<Value>| {
            if seen_count >= self.options.count || seen_bytes >= self.bytes_max {
                page.next_stored_key = Some(Bytes::copy_from_slice(stored_key));
                return ControlFlow::Break(());
            }

            // A key that has expired, or that another shard now owns, has no value. Only its bytes
            // count, which lets a step end within a long run of such keys.
            seen_count += usize::from(value.is_some());
            seen_bytes += stored_key.len() + counted_bytes(value.as_ref());

            match self.select(context, stored_key, value.as_ref()) {
                Ok(Some(key)) => page.keys.push(Bytes::copy_from_slice(key)),
                Ok(None) => {}
                Err(error) => {
                    outcome = Err(error);
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        };
        context
            .transaction
            .scan(self.start, Some(&end), &mut visit)?;

        outcome?;
        Ok(page)
    }

    /// Counts the work of looking at a stored key. If it is wanted, returns it without the
    /// database's prefix.
    fn select<'k>(
        &self,
        context: &Context<'_, '_>,
        stored_key: &'k [u8],
        value: Option<&Value>,
    ) -> Result<Option<&'k [u8]>> {
        let key = &stored_key[context.prefix.len()..];
        context.spend(2 * KEY_WORK + key.len() + 4 * counted_bytes(value))?;

        let is_wanted = matches(context, self.options.pattern, key)?
            && value.is_some_and(|value| self.options.wants(value.value_type()))
            && context.scope.shows(stored_key);
        Ok(is_wanted.then_some(key))
    }
}

/// Returns how many bytes a value counts as in a scan, which reads it but does not return it.
fn counted_bytes(value: Option<&Value>) -> usize {
    value.map_or(0, |value| reading_work(value) / 16)
}

/// Looks at up to `count` keys, and returns those that match. It begins at the pattern's literal
/// prefix followed by `start_suffix`.
fn matching_keys(
    context: &Context<'_, '_>,
    pattern: &[u8],
    start_suffix: &[u8],
    count: usize,
) -> Result<Vec<Bytes>> {
    let prefix = context.stored_key(pattern::literal_prefix(pattern));
    let start = names::stored(&prefix, start_suffix);
    let options = ScanOptions {
        pattern,
        count,
        ..ScanOptions::DEFAULT
    };

    let scan = KeyScan {
        prefix: &prefix,
        start: &start,
        options: &options,
        bytes_max: usize::MAX,
    };
    Ok(scan.run(context)?.keys)
}

fn all_matching_keys(context: &Context<'_, '_>, pattern: &[u8]) -> Result<Vec<Bytes>> {
    matching_keys(context, pattern, b"", usize::MAX)
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub(crate) fn scan(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let options = ScanOptions::parse(&arguments[1..], true)?;
    let Some(cursors) = &context.cursors else {
        return fail("SCAN is not supported in a procedure; use kv.scan");
    };

    // A scan whose cursor is forgotten begins again.
    let prefix = context.stored_key(pattern::literal_prefix(options.pattern));
    let start = match cursors.get(options.cursor, &prefix) {
        Some((next_stored_key, _slots)) => next_stored_key,
        None => prefix.clone(),
    };

    let scan = KeyScan {
        prefix: &prefix,
        start: &start,
        options: &options,
        bytes_max: STEP_BYTES_MAX,
    };
    let page = scan.run(context)?;

    let mut next_cursor = 0;
    if let Some(next_stored_key) = &page.next_stored_key
        && let Some(cursors) = &mut context.cursors
    {
        let tenant = Tenant::of_user(routing_key(next_stored_key));
        let now_ms = context.transaction.now_ms();
        next_cursor = cursors.add(tenant, next_stored_key, Vec::new(), now_ms);
    }
    Ok(step_reply(next_cursor, page.keys))
}

fn step_reply(next_cursor: u64, words: Vec<Bytes>) -> Reply {
    Reply::pair(next_cursor.to_string(), Reply::array(words))
}

/// `KEYS pattern`
pub(crate) fn keys(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let keys = all_matching_keys(context, &arguments[1])?;
    Ok(Reply::array(keys))
}

/// `DBSIZE`
pub(crate) fn dbsize(context: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    let keys = all_matching_keys(context, ANY)?;
    Ok(keys.len().into())
}

/// `RANDOMKEY`
pub(crate) fn randomkey(context: &mut Context<'_, '_>, _: &[Bytes]) -> Result<Reply> {
    let mut generator = context.next_generator();
    let first_byte: u8 = generator.random();
    let mut sample = matching_keys(context, ANY, &[first_byte], SAMPLED_KEYS)?;

    // Few keys may follow that byte, or none, so the sample is filled up from the beginning.
    let missing_count = SAMPLED_KEYS - sample.len();
    sample.extend(matching_keys(context, ANY, b"", missing_count)?);

    // The range must not be empty, even if the database is.
    let index = generator.random_range(0..sample.len().max(1));
    Ok(sample.get(index).into())
}

/// `FLUSHDB [ASYNC | SYNC]`
pub(crate) fn flushdb(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    flush_mode(&arguments[1..])?;
    delete_all_keys(context)?;
    Ok(Reply::OK)
}

/// `FLUSHALL [ASYNC | SYNC]`
pub(crate) fn flushall(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    flush_mode(&arguments[1..])?;
    delete_all_keys(context)?;

    // One user's Redis has no other databases.
    if names::database_of(&context.prefix).is_none() {
        return Ok(Reply::OK);
    }

    let selected_prefix = context.prefix.clone();
    for index in 0..names::DATABASES {
        context.prefix = names::database_prefix(index);
        delete_all_keys(context)?;
    }
    context.prefix = selected_prefix;
    Ok(Reply::OK)
}

/// Empties the selected database.
fn delete_all_keys(context: &mut Context<'_, '_>) -> Result<()> {
    for key in &all_matching_keys(context, ANY)? {
        context.write_stored(context.stored_key(key), None)?;
    }
    Ok(())
}

/// `HSCAN`, `SSCAN` and `ZSCAN`, each with `key cursor [MATCH pattern] [COUNT count]`
///
/// The cursor is the next member's checksum, so it needs no state.
pub(crate) fn members(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    // A bad cursor is reported before a wrong type, but bad options only if the key exists.
    let cursor = parse_cursor(&arguments[2])?;
    let members = Members::open(context, &arguments[1], value_type)?;
    let options = if members.is_empty() {
        ScanOptions::DEFAULT
    } else {
        ScanOptions::parse(&arguments[2..], false)?
    };

    let count = if is_small_collection(context, &members)? {
        COUNT_MAX
    } else {
        options.count
    };
    let first_checksum = u32::try_from(cursor).unwrap_or(u32::MAX);
    let step = members.scan(context, first_checksum, count, STEP_BYTES_MAX)?;

    let mut words = Vec::new();
    for member in step.members {
        if !matches(context, options.pattern, &member.name)? {
            continue;
        }
        words.push(member.name);

        // A set's members have no values.
        if let Some(value) = value_reply(value_type, member.value).word() {
            words.push(value);
        }
    }
    Ok(step_reply(step.next_cursor.into(), words))
}

/// Whether a collection comes in one step, whatever COUNT says.
fn is_small_collection(context: &Context<'_, '_>, members: &Members) -> Result<bool> {
    if members.len() > SMALL_COLLECTION_MEMBERS_MAX {
        return Ok(false);
    }

    let step = members.scan(context, 0, COUNT_MAX, STEP_BYTES_MAX)?;
    Ok(step.members.iter().all(is_short))
}

fn is_short(member: &Member) -> bool {
    member.name.len().max(member.value.len()) <= SMALL_COLLECTION_ELEMENT_BYTES_MAX
}
