//! Adds, lists and removes a stream's entries.

use bytes::Bytes;

use super::id::{self, Id};
use super::{ENTRIES, Stream, key};
use crate::arguments::{Words, integer, integer_at_least, or_unlimited};
use crate::error::ensure;
use crate::ranks::{self, End};
use crate::request;
use crate::{Context, Error, Reply, Result};

/// With `~`, entries are trimmed in blocks of this many, as in Redis. By default, one command trims
/// this many blocks at most.
const BLOCK: u64 = 100;

/// The options of XADD and XTRIM.
#[derive(Default)]
struct Trim {
    length_max: Option<u64>,
    id_min: Option<Id>,
    is_approximate: bool,
    limit: Option<u64>,
    must_exist: bool,
}

impl Trim {
    /// Reads up to the first word that is no option.
    fn parse(words: &mut Words<'_>, is_add: bool) -> Result<Trim> {
        let mut trim = Trim::default();
        loop {
            let has_value = words.remaining().len() > 1;
            if let Some(strategy) = ["maxlen", "minid"]
                .into_iter()
                .find(|name| has_value && words.accept(name))
            {
                ensure(
                    !trim.is_wanted(),
                    "syntax error, MAXLEN and MINID options at the same time are not compatible",
                )?;
                trim.is_approximate =
                    words.remaining().len() > 1 && !words.accept("=") && words.accept("~");
                match (strategy, words.value()?) {
                    ("minid", word) => trim.id_min = Some(id::parse(word)?),
                    (_, word) => {
                        trim.length_max = Some(integer(word).and(integer_at_least(
                            word,
                            0,
                            "The MAXLEN argument must be >= 0.",
                        ))? as u64)
                    }
                }
            } else if has_value && words.accept("limit") {
                let word = words.value()?;
                trim.limit = Some(or_unlimited(integer(word).and(integer_at_least(
                    word,
                    0,
                    "The LIMIT argument must be >= 0.",
                ))?));
            } else if is_add && words.accept("nomkstream") {
                trim.must_exist = true;
            } else {
                return Ok(trim);
            }
        }
    }

    fn is_wanted(&self) -> bool {
        self.length_max.is_some() || self.id_min.is_some()
    }

    fn check(&self, is_add: bool) -> Result<()> {
        let is_unlimited = self.limit.is_none_or(|limit| limit == u64::MAX);
        ensure(
            self.is_wanted() || is_unlimited,
            "syntax error, LIMIT cannot be used without specifying a trimming strategy",
        )?;
        ensure(
            self.is_wanted() || is_add,
            "syntax error, XTRIM must be called with a trimming strategy",
        )?;
        ensure(
            self.is_approximate || self.limit.is_none(),
            "syntax error, LIMIT cannot be used without the special ~ option",
        )
    }

    /// Returns how many entries it has removed.
    fn apply(&self, context: &mut Context<'_, '_>, stream: &mut Stream) -> Result<u64> {
        let mut count = match self.id_min {
            Some(id) => stream.span(context, ENTRIES, &[], id, id)?.start,
            None => stream
                .length
                .saturating_sub(self.length_max.unwrap_or(u64::MAX)),
        };
        if self.is_approximate {
            count = count.min(self.limit.unwrap_or(BLOCK * BLOCK));
            count -= if count == stream.length {
                0
            } else {
                count % BLOCK
            };
        }
        stream.tree.remove_ranks(context, 0..count).map(|()| count)
    }
}

pub(crate) fn xadd(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut words = Words(&arguments[2..]);
    let trim = Trim::parse(&mut words, true)?;
    // The new id is the lowest free one between these two.
    let (least, most) = match words.value().map_or(&b"*"[..], |word| word) {
        b"*" => (id::new(context.now_ms(), 0), Id::MAX),
        [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => (id::parse(ms)?, id::bound(ms, true)?),
        word => id::parse(word).map(|id| (id, id))?,
    };
    trim.check(true)?;
    if words.is_empty() || !words.remaining().len().is_multiple_of(2) {
        return Err(Error::arity("xadd"));
    }
    ensure(
        most > 0,
        "The ID specified in XADD must be greater than 0-0",
    )?;
    let mut stream = Stream::open(context, &arguments[1])?;
    if trim.must_exist && !stream.exists() {
        return Ok(Reply::Null);
    }
    ensure(
        stream.last_id < Id::MAX,
        "The stream has exhausted the last possible ID, unable to add more items",
    )?;
    let id = least.max(stream.last_id + 1);
    ensure(
        id <= most,
        "The ID specified in XADD is equal or smaller than the target stream top item",
    )?;
    let fields = request::to_bytes(words.remaining());
    context.check_size("entry", fields.len())?;
    stream
        .tree
        .put(context, &key(ENTRIES, &[], &id.to_be_bytes()), &fields)?;
    stream.last_id = id;
    stream.length += 1;
    stream.entries_added = stream.entries_added.saturating_add(1);
    stream.put_head(context)?;
    trim.apply(context, &mut stream)?;
    stream.save(context, id::text(id))
}

pub(crate) fn xtrim(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut words = Words(&arguments[2..]);
    let trim = Trim::parse(&mut words, false)?;
    words.expect_end().and(trim.check(false))?;
    let mut stream = Stream::open(context, &arguments[1])?;
    let removed = trim.apply(context, &mut stream)?;
    stream.save(context, removed)
}

pub(crate) fn xlen(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(Stream::open(context, &arguments[1])?.length.into())
}

pub(crate) fn xrange(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    from: End,
) -> Result<Reply> {
    let (first, last) = if from == End::Back {
        (&arguments[3], &arguments[2])
    } else {
        (&arguments[2], &arguments[3])
    };
    let first = id::bound(first, false)?;
    let last = id::bound(last, true)?;
    let mut words = Words(&arguments[4..]);
    let mut count = u64::MAX;
    while words.accept("count") {
        count = integer(words.value()?)?.max(0) as u64;
    }
    words.expect_end()?;
    let stream = Stream::open(context, &arguments[1])?;
    if count == 0 && stream.exists() {
        return Ok(Reply::NullArray);
    }
    stream
        .entries(
            context,
            ranks::take(
                stream.span(context, ENTRIES, &[], first, last)?,
                count,
                from,
            ),
            from,
        )
        .map(Reply::Array)
}

pub(crate) fn xdel(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut stream = Stream::open(context, &arguments[1])?;
    let mut removed = 0u64;
    for id in id::parse_all(if stream.exists() {
        &arguments[2..]
    } else {
        &[]
    })? {
        if stream
            .tree
            .remove(context, &key(ENTRIES, &[], &id.to_be_bytes()))?
            .is_some()
        {
            stream.max_deleted_id = stream.max_deleted_id.max(id);
            removed += 1;
        }
    }
    if removed > 0 {
        stream.put_head(context)?;
    }
    stream.save(context, removed)
}

pub(crate) fn xsetid(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let last_id = id::parse(&arguments[2])?;
    let mut words = Words(&arguments[3..]);
    let mut added = None;
    let mut deleted = 0;
    while let Some(keyword) = words.keyword() {
        match (&*keyword, words.value()?) {
            ("entriesadded", word) => {
                added = Some(integer(word).and(integer_at_least(
                    word,
                    0,
                    "entries_added must be positive",
                ))?)
            }
            ("maxdeletedid", word) => deleted = id::parse(word)?,
            _ => return Err(Error::SYNTAX),
        }
        ensure(
            deleted <= last_id,
            "The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
        )?;
    }
    let mut stream = Stream::open(context, &arguments[1])?;
    ensure(stream.exists(), "no such key")?;
    ensure(
        stream.edge_id(context, End::Back)? <= last_id,
        "The ID specified in XSETID is smaller than the target stream top item",
    )?;
    stream.last_id = last_id;
    stream.entries_added = added.unwrap_or(stream.entries_added);
    ensure(
        stream.length as i64 <= stream.entries_added,
        "The entries_added specified in XSETID is smaller than the target stream length",
    )?;
    stream.max_deleted_id = if deleted > 0 {
        deleted
    } else {
        stream.max_deleted_id
    };
    stream.put_head(context)?;
    stream.save(context, Reply::OK)
}
