//! Lists: trees whose elements have no keys, and are found by rank. Rank 0 is the left end.
//!
//! The commands that only pop are in [`pop`](super::pop), since sorted sets share them.

use std::ops::{ControlFlow, Range};
use std::slice;

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use crate::arguments::{
    Words, integer, integer_at_least, integer_between, one_of, or_unlimited, timeout_ms,
};
use crate::error::ensure;
use crate::large::{Shape, stream_range};
use crate::ranks::{self, End};
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result};

/// The keywords for a list's ends.
pub(super) const ENDS: [(&str, End); 2] = [("left", End::Front), ("right", End::Back)];

/// Opens a key. If it is missing, the list is empty.
fn open(context: &Context<'_, '_>, key: &[u8]) -> Result<Tree> {
    Tree::open(context, key, ValueType::List)
}

/// Adds an element, so that it has this rank.
fn insert(context: &mut Context<'_, '_>, list: &mut Tree, rank: u64, element: &[u8]) -> Result<()> {
    context.check_size("element", element.len())?;
    list.insert(context, rank, element)
}

/// Returns the elements that have these ranks, beginning at one end.
fn values(
    context: &Context<'_, '_>,
    list: &Tree,
    ranks: Range<u64>,
    from: End,
) -> Result<Vec<Bytes>> {
    let elements = list.elements(context, ranks, from)?;
    Ok(elements.into_iter().map(|element| element.value).collect())
}

/// Returns all elements of a key's list, from the left.
pub(super) fn all_elements(context: &Context<'_, '_>, key: &[u8]) -> Result<Vec<Bytes>> {
    let list = open(context, key)?;
    values(context, &list, 0..u64::MAX, End::Front)
}

/// Takes up to `count` elements from one end, and saves the list.
pub(super) fn pop(
    context: &mut Context<'_, '_>,
    mut list: Tree,
    count: u64,
    end: End,
) -> Result<Vec<Bytes>> {
    let ranks = ranks::take(0..list.len(), count, end);
    let popped = values(context, &list, ranks.clone(), end)?;

    list.remove_ranks(context, ranks)?;
    list.save(context)?;
    Ok(popped)
}

/// Adds elements at one end, one after the other, and replies with the list's new length.
pub(super) fn push_all(
    context: &mut Context<'_, '_>,
    key: &[u8],
    elements: &[Bytes],
    end: End,
) -> Result<Reply> {
    let mut list = open(context, key)?;

    for element in elements {
        let rank = match end {
            End::Front => 0,
            End::Back => list.len(),
        };
        insert(context, &mut list, rank, element)?;
    }

    let length = list.len();
    list.save(context)?;
    Ok(length.into())
}

/// A search for the elements that equal a given one.
struct Search<'a> {
    element: &'a [u8],
    from: End,
    /// It ends after this many matches, which must not be 0.
    matches_max: u64,
    /// It ends after this many elements.
    comparisons_max: u64,
}

impl Search<'_> {
    /// Returns the ranks of the matches, in the order in which they were found.
    fn run(&self, context: &Context<'_, '_>, list: &Tree) -> Result<Vec<u64>> {
        debug_assert!(self.matches_max > 0, "a search must want a match");
        let ranks = ranks::take(0..list.len(), self.comparisons_max, self.from);

        let mut matches = Vec::new();
        let mut comparisons = 0;
        let work_before = context.work_spent();
        list.visit(context, ranks, self.from, &mut |candidate| {
            context.release_work(work_before + size_of_val(matches.as_slice()));
            comparisons += 1;
            if candidate.value == self.element {
                let rank = match self.from {
                    End::Front => comparisons - 1,
                    End::Back => list.len() - comparisons,
                };
                matches.push(rank);
            }

            if matches.len() as u64 >= self.matches_max {
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(matches)
    }
}

/// Returns the end from which LREM's count or LPOS's rank counts.
fn end_for_sign(number: i64) -> End {
    if number < 0 { End::Back } else { End::Front }
}

/// `LPUSH` and `RPUSH`, each with `key element [element ...]`
pub(crate) fn push(context: &mut Context<'_, '_>, arguments: &[Bytes], end: End) -> Result<Reply> {
    push_all(context, &arguments[1], &arguments[2..], end)
}

/// `LPUSHX` and `RPUSHX`, each with `key element [element ...]`
pub(crate) fn pushx(context: &mut Context<'_, '_>, arguments: &[Bytes], end: End) -> Result<Reply> {
    let is_missing = open(context, &arguments[1])?.is_empty();
    if is_missing {
        return Ok(Reply::Integer(0));
    }
    push(context, arguments, end)
}

/// `LLEN key`
pub(crate) fn llen(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let list = open(context, &arguments[1])?;
    Ok(list.len().into())
}

/// `LINDEX key index`
pub(crate) fn lindex(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    // For a missing key, even a malformed index is no error.
    let list = open(context, &arguments[1])?;
    if list.is_empty() {
        return Ok(Reply::Null);
    }

    let index = integer(&arguments[2])?;
    let ranks = ranks::from_indexes(index, index, list.len());
    let element = values(context, &list, ranks, End::Front)?.pop();
    Ok(element.into())
}

/// `LRANGE key start stop`
pub(crate) fn lrange(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let first = integer(&arguments[2])?;
    let last = integer(&arguments[3])?;
    let list = open(context, &arguments[1])?;

    let ranks = ranks::from_indexes(first, last, list.len());
    if list.is_streamed(context, &ranks) {
        let shape = Shape::Array(|element| element.value.into());
        return Ok(stream_range(context, list, ranks, End::Front, shape));
    }

    let elements = values(context, &list, ranks, End::Front)?;
    Ok(Reply::array(elements))
}

/// `LSET key index element`
pub(crate) fn lset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut list = open(context, &arguments[1])?;
    ensure(!list.is_empty(), "no such key")?;

    let index = integer(&arguments[2])?;
    let replaced = ranks::from_indexes(index, index, list.len());
    ensure(!replaced.is_empty(), "index out of range")?;

    // The new element goes after the old one, which so keeps its rank until it is removed.
    insert(context, &mut list, replaced.end, &arguments[3])?;
    list.remove_ranks(context, replaced)?;

    list.save(context)?;
    Ok(Reply::OK)
}

/// `LTRIM key start stop`
pub(crate) fn ltrim(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let first = integer(&arguments[2])?;
    let last = integer(&arguments[3])?;
    let mut list = open(context, &arguments[1])?;

    let remaining = ranks::from_indexes(first, last, list.len());
    if remaining.is_empty() {
        // A whole tree goes in constant time.
        list.remove_ranks(context, 0..list.len())?;
    } else {
        // The back comes first, since removing the front shifts all ranks.
        list.remove_ranks(context, remaining.end..list.len())?;
        list.remove_ranks(context, 0..remaining.start)?;
    }

    list.save(context)?;
    Ok(Reply::OK)
}

/// `LINSERT key <BEFORE | AFTER> pivot element`
pub(crate) fn linsert(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let offset_from_pivot = one_of(&arguments[2], &[("before", 0), ("after", 1)])?;
    let mut list = open(context, &arguments[1])?;
    if list.is_empty() {
        return Ok(Reply::Integer(0));
    }

    let search = Search {
        element: &arguments[3],
        from: End::Front,
        matches_max: 1,
        comparisons_max: u64::MAX,
    };
    let Some(pivot_rank) = search.run(context, &list)?.pop() else {
        return Ok(Reply::Integer(-1));
    };

    let rank = pivot_rank + offset_from_pivot;
    insert(context, &mut list, rank, &arguments[4])?;

    let length = list.len();
    list.save(context)?;
    Ok(length.into())
}

/// `LREM key count element`
pub(crate) fn lrem(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let count = integer(&arguments[2])?;
    let mut list = open(context, &arguments[1])?;

    let search = Search {
        element: &arguments[3],
        from: end_for_sign(count),
        matches_max: or_unlimited(count),
        comparisons_max: u64::MAX,
    };
    let mut matches = search.run(context, &list)?;

    // Neighbours go together. The highest ranks go first, so that the others do not shift.
    matches.sort_unstable();
    let runs = matches.chunk_by(|rank, next_rank| rank + 1 == *next_rank);
    for run in runs.rev() {
        let start = run[0];
        list.remove_ranks(context, start..start + run.len() as u64)?;
    }

    list.save(context)?;
    Ok(matches.len().into())
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`
pub(crate) fn lpos(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let options = LposOptions::parse(&arguments[3..])?;
    let list = open(context, &arguments[1])?;

    let skipped_count = options.first_match.unsigned_abs() - 1;
    let search = Search {
        element: &arguments[2],
        from: end_for_sign(options.first_match),
        matches_max: skipped_count.saturating_add(options.count.unwrap_or(1)),
        comparisons_max: options.comparisons_max,
    };
    let matches = search.run(context, &list)?;
    let mut ranks = matches.into_iter().skip(skipped_count as usize);

    // Without a count, the reply is one rank and not an array.
    match options.count {
        Some(_) => Ok(Reply::array(ranks)),
        None => Ok(ranks.next().into()),
    }
}

/// What follows the element in LPOS.
struct LposOptions {
    /// RANK: the first match to report, counted from 1, or from -1 at the back.
    first_match: i64,
    /// COUNT, which is never 0 here.
    count: Option<u64>,
    /// MAXLEN
    comparisons_max: u64,
}

impl LposOptions {
    fn parse(words: &[Bytes]) -> Result<LposOptions> {
        let mut options = LposOptions {
            first_match: 1,
            count: None,
            comparisons_max: u64::MAX,
        };

        let mut words = Words(words);
        while let Some(keyword) = words.keyword() {
            let number = words.value()?;
            match keyword.as_str() {
                "rank" => {
                    options.first_match = integer_between(number, -i64::MAX, i64::MAX)?;
                    ensure(
                        options.first_match != 0,
                        "RANK can't be zero: use 1 to start from the first match, 2 from the \
                         second ... or use negative to start from the end of the list",
                    )?;
                }
                "count" => {
                    let count = integer_at_least(number, 0, "COUNT can't be negative")?;
                    options.count = Some(or_unlimited(count));
                }
                "maxlen" => {
                    let length = integer_at_least(number, 0, "MAXLEN can't be negative")?;
                    options.comparisons_max = or_unlimited(length);
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }
}

/// `LMOVE source destination <LEFT | RIGHT> <LEFT | RIGHT>`, and `BLMOVE`, which adds `timeout`
pub(crate) fn lmove(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let command = Move {
        source: &arguments[1],
        destination: &arguments[2],
        from: one_of(&arguments[3], &ENDS)?,
        to: one_of(&arguments[4], &ENDS)?,
        timeout_ms: optional_timeout_ms(arguments.get(5))?,
    };
    command.run(context)
}

/// `RPOPLPUSH source destination` and `BRPOPLPUSH source destination timeout`
pub(crate) fn rpoplpush(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let command = Move {
        source: &arguments[1],
        destination: &arguments[2],
        from: End::Back,
        to: End::Front,
        timeout_ms: optional_timeout_ms(arguments.get(3))?,
    };
    command.run(context)
}

fn optional_timeout_ms(word: Option<&Bytes>) -> Result<Option<u64>> {
    match word {
        Some(word) => Ok(Some(timeout_ms(word)?)),
        None => Ok(None),
    }
}

/// A command that moves an element from one list to another, or to the same one.
struct Move<'a> {
    source: &'a Bytes,
    destination: &'a Bytes,
    from: End,
    to: End,
    /// `None` if the command does not block.
    timeout_ms: Option<u64>,
}

impl Move<'_> {
    fn run(&self, context: &mut Context<'_, '_>) -> Result<Reply> {
        let source = open(context, self.source)?;
        let ranks = ranks::take(0..source.len(), 1, self.from);
        let Some(element) = values(context, &source, ranks, End::Front)?.pop() else {
            if let Some(timeout_ms) = self.timeout_ms {
                context.block(slice::from_ref(self.source), ValueType::List, timeout_ms);
            }
            return Ok(Reply::Null);
        };

        // The push comes first, so that a list which is rotated never vanishes, and keeps its
        // expiry.
        let elements = slice::from_ref(&element);
        push_all(context, self.destination, elements, self.to)?;

        // The source is opened again, since the push may have changed it.
        let source = open(context, self.source)?;
        pop(context, source, 1, self.from)?;
        Ok(element.into())
    }
}
