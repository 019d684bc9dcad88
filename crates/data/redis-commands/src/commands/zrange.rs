//! Ranges of sorted sets. Every range is first converted to ranks.

use std::ops::Range;

use bytes::Bytes;

use super::members::{EncodedScore, ScoredMember, SortedSet, encode_score};
use super::zset;
use crate::arguments::{Limit, Words, double_or, integer};
use crate::error::ensure;
use crate::ranks::{self, End};
use crate::{Context, Error, Reply, Result, fail};

/// What the bounds of a range are.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum By {
    Rank,
    Score,
    Member,
}

/// Returns the lowest encoded score that lies in a range, or beyond it.
fn score_bound(text: &[u8], is_upper: bool) -> Result<EncodedScore> {
    let (number, is_open) = text
        .strip_prefix(b"(")
        .map_or((text, false), |number| (number, true));
    let score = if number.is_empty() {
        0.0
    } else {
        double_or(number, "min or max is not a float")?
    };
    Ok((u64::from_be_bytes(encode_score(score)) + u64::from(is_open != is_upper)).to_be_bytes())
}

/// The same for a member; `None` if there is none that high.
fn member_bound(text: &[u8], is_upper: bool) -> Result<Option<Vec<u8>>> {
    match (text, is_upper) {
        (b"-", _) => Ok(Some(Vec::new())),
        (b"+", _) => Ok(None),
        ([b'[', member @ ..], false) | ([b'(', member @ ..], true) => Ok(Some(member.to_vec())),
        ([b'[' | b'(', member @ ..], _) => Ok(Some([member, &[0]].concat())),
        _ => fail("min or max not valid string range item"),
    }
}

fn open(
    context: &Context<'_, '_>,
    key: &[u8],
    by: By,
    min: &[u8],
    max: &[u8],
) -> Result<(SortedSet, Range<u64>)> {
    let open = || SortedSet::open(context, key);
    let (found, zset) = match by {
        By::Rank => {
            let first = integer(min)?;
            let last = integer(max)?;
            let zset = open()?;
            (ranks::from_indexes(first, last, zset.len()), zset)
        }
        By::Score => {
            let start = score_bound(min, false)?;
            let end = score_bound(max, true)?;
            let zset = open()?;
            (
                zset.count_below(context, start)?..zset.count_below(context, end)?,
                zset,
            )
        }
        By::Member => {
            let start = member_bound(min, false)?;
            let end = member_bound(max, true)?;
            let zset = open()?;
            (
                rank_of_name(context, &zset, start)?..rank_of_name(context, &zset, end)?,
                zset,
            )
        }
    };
    Ok((zset, found.start..found.end.max(found.start)))
}

/// Redis defines this only if all scores are equal. A binary search also serves those whose scores
/// rise with the names.
fn rank_of_name(context: &Context<'_, '_>, zset: &SortedSet, name: Option<Vec<u8>>) -> Result<u64> {
    let (Some(name), mut low, mut high) = (name, 0, zset.len()) else {
        return Ok(zset.len());
    };
    while low < high {
        let middle = u64::midpoint(low, high);
        (low, high) = if zset.range(context, middle..middle + 1, End::Front)?[0].name < name {
            (middle + 1, high)
        } else {
            (low, middle)
        };
    }
    Ok(low)
}

/// Runs ZRANGE or one of its older forms, whose names say what its options would. Also returns
/// whether scores are wanted.
fn query(
    context: &Context<'_, '_>,
    arguments: &[Bytes],
    form: Option<(By, End)>,
    is_stored: bool,
) -> Result<(Vec<ScoredMember>, bool)> {
    let (mut by, mut from) = form.unzip();
    let mut words = Words(&arguments[4..]);
    let mut with_scores = false;
    let mut limit = Limit::NONE;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "withscores" if !is_stored => with_scores = true,
            "limit" => limit = words.limit()?,
            "rev" if from.is_none() => from = Some(End::Back),
            "byscore" if by.is_none() => by = Some(By::Score),
            "bylex" if by.is_none() => by = Some(By::Member),
            _ => return Err(Error::SYNTAX),
        }
    }
    let by = by.unwrap_or(By::Rank);
    let from = from.unwrap_or(End::Front);
    let backwards = from == End::Back;
    ensure(
        limit.count == -1 || by != By::Rank,
        "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
    )?;
    ensure(
        !with_scores || by != By::Member,
        "syntax error, WITHSCORES not supported in combination with BYLEX",
    )?;
    let (min, max) = if backwards && by != By::Rank {
        (&arguments[3], &arguments[2])
    } else {
        (&arguments[2], &arguments[3])
    };
    let (zset, found) = open(context, &arguments[1], by, min, max)?;
    let found = match by {
        By::Rank if backwards => zset.len() - found.end..zset.len() - found.start,
        By::Rank => found,
        // Negative numbers become huge ones: such an offset skips everything, and such a count is
        // no limit.
        _ => ranks::take(
            ranks::take(
                found.clone(),
                (found.end - found.start).saturating_sub(limit.offset as u64),
                from.opposite(),
            ),
            limit.count as u64,
            from,
        ),
    };
    Ok((zset.range(context, found, from)?, with_scores))
}

pub(crate) fn zrange(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    reply(context, arguments, None)
}

/// The older forms of ZRANGE.
pub(crate) fn range(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    by: By,
    from: End,
) -> Result<Reply> {
    reply(context, arguments, Some((by, from)))
}

fn reply(context: &Context<'_, '_>, arguments: &[Bytes], form: Option<(By, End)>) -> Result<Reply> {
    query(context, arguments, form, false)
        .map(|(found, with_scores)| zset::reply(context, found, with_scores))
}

pub(crate) fn store(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let (found, _) = query(context, &arguments[1..], None, true)?;
    SortedSet::store(context, &arguments[1], &found)?;
    Ok(found.len().into())
}

pub(crate) fn count(context: &mut Context<'_, '_>, arguments: &[Bytes], by: By) -> Result<Reply> {
    open(context, &arguments[1], by, &arguments[2], &arguments[3])
        .map(|(_, found)| (found.end - found.start).into())
}

pub(crate) fn remove(context: &mut Context<'_, '_>, arguments: &[Bytes], by: By) -> Result<Reply> {
    let (mut zset, found) = open(context, &arguments[1], by, &arguments[2], &arguments[3])?;
    zset.remove_range(context, found.clone())?;
    zset.save(context)?;
    Ok((found.end - found.start).into())
}
