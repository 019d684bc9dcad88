//! Ranges of sorted sets. Every range is first converted to ranks.

use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::{Members, encode_score};
use super::zset;
use crate::arguments::{Words, double_or, integer, ranks, take};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result, fail};

/// What the bounds of a range are.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum By {
    Rank,
    Score,
    Member,
}

/// Returns the lowest encoded score that lies in a range, or beyond it.
fn score_bound(text: &[u8], is_upper: bool) -> Result<[u8; 8]> {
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
    cx: &Context<'_, '_>,
    key: &[u8],
    by: By,
    min: &[u8],
    max: &[u8],
) -> Result<(Members, Range<u64>)> {
    let open = || Members::open(cx, key, ValueType::Zset);
    let (found, zset) = match by {
        By::Rank => {
            let first = integer(min)?;
            let last = integer(max)?;
            let zset = open()?;
            (ranks(first, last, zset.len()), zset)
        }
        By::Score => {
            let start = score_bound(min, false)?;
            let end = score_bound(max, true)?;
            let zset = open()?;
            (zset.rank(cx, &start, b"")?..zset.rank(cx, &end, b"")?, zset)
        }
        By::Member => {
            let start = member_bound(min, false)?;
            let end = member_bound(max, true)?;
            let zset = open()?;
            (
                rank_of_name(cx, &zset, start)?..rank_of_name(cx, &zset, end)?,
                zset,
            )
        }
    };
    Ok((zset, found.start..found.end.max(found.start)))
}

/// Redis defines this only if all scores are equal. A binary search also serves those whose scores
/// rise with the names.
fn rank_of_name(cx: &Context<'_, '_>, zset: &Members, name: Option<Vec<u8>>) -> Result<u64> {
    let (Some(name), mut low, mut high) = (name, 0, zset.len()) else {
        return Ok(zset.len());
    };
    while low < high {
        let middle = u64::midpoint(low, high);
        (low, high) = if zset.ranked(cx, middle..middle + 1, false)?[0].0 < name {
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
    cx: &Context<'_, '_>,
    args: &[Bytes],
    form: Option<(By, bool)>,
    is_stored: bool,
) -> Result<(Vec<(Bytes, f64)>, bool)> {
    let (mut by, mut backwards) = form.unzip();
    let mut words = Words(&args[4..]);
    let mut with_scores = false;
    let mut offset = 0;
    let mut count = -1;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "withscores" if !is_stored => with_scores = true,
            "limit" => (offset, count) = words.limit()?,
            "rev" if backwards.is_none() => backwards = Some(true),
            "byscore" if by.is_none() => by = Some(By::Score),
            "bylex" if by.is_none() => by = Some(By::Member),
            _ => return Err(Error::SYNTAX),
        }
    }
    let by = by.unwrap_or(By::Rank);
    let backwards = backwards == Some(true);
    ensure(
        count == -1 || by != By::Rank,
        "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
    )?;
    ensure(
        !with_scores || by != By::Member,
        "syntax error, WITHSCORES not supported in combination with BYLEX",
    )?;
    let (min, max) = if backwards && by != By::Rank {
        (&args[3], &args[2])
    } else {
        (&args[2], &args[3])
    };
    let (zset, found) = open(cx, &args[1], by, min, max)?;
    let found = match by {
        By::Rank if backwards => zset.len() - found.end..zset.len() - found.start,
        By::Rank => found,
        // Negative numbers become huge ones: such an offset skips everything, and such a count is
        // no limit.
        _ => take(
            take(
                found.clone(),
                (found.end - found.start).saturating_sub(offset as u64),
                !backwards,
            ),
            count as u64,
            backwards,
        ),
    };
    Ok((zset.ranked(cx, found, backwards)?, with_scores))
}

pub(crate) fn range(
    cx: &mut Context<'_, '_>,
    args: &[Bytes],
    form: Option<(By, bool)>,
) -> Result<Reply> {
    query(cx, args, form, false).map(|(found, with_scores)| zset::reply(cx, found, with_scores))
}

pub(crate) fn store(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Members::store(
        cx,
        &args[1],
        ValueType::Zset,
        &query(cx, &args[1..], None, true)?.0,
    )
}

pub(crate) fn count(cx: &mut Context<'_, '_>, args: &[Bytes], by: By) -> Result<Reply> {
    open(cx, &args[1], by, &args[2], &args[3]).map(|(_, found)| (found.end - found.start).into())
}

pub(crate) fn remove(cx: &mut Context<'_, '_>, args: &[Bytes], by: By) -> Result<Reply> {
    let (mut zset, found) = open(cx, &args[1], by, &args[2], &args[3])?;
    zset.remove_ranked(cx, found.clone())?;
    zset.save(cx, found.end - found.start)
}
