//! Ranges of sorted sets. Every range is first converted to ranks.
//!
//! After `ZADD key 1 a 2 b 2 c 3 d`:
//!
//! | `ZRANGE key ...` | ranks | reply |
//! | --- | --- | --- |
//! | `1 -2` | 1..3 | b c |
//! | `0 0 REV` | 3..4 | d |
//! | `(1 3 BYSCORE` | 1..4 | b c d |
//! | `3 (1 BYSCORE REV LIMIT 1 1` | 1..4, limited to 2..3 | c |

use std::ops::Range;

use bytes::Bytes;

use super::members::{EncodedScore, Members, ScoredMember, encode_score};
use super::zset::{self, Listing, Output};
use crate::arguments::{Limit, Words, double_or, integer};
use crate::error::ensure;
use crate::large::Shape;
use crate::ranks::{self, End};
use crate::{Context, Error, Reply, Result, fail};

/// What the bounds of a range are.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum By {
    Rank,
    Score,
    Member,
}

/// `ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`
pub(crate) fn zrange(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let query = Query::parse(&arguments[1..], Options::NONE, Output::Reply)?;
    query.reply(context)
}

/// The older forms of ZRANGE, whose names say what its options would:
/// - `ZREVRANGE key start stop [WITHSCORES]`
/// - `ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]`
/// - `ZREVRANGEBYSCORE key max min [WITHSCORES] [LIMIT offset count]`
/// - `ZRANGEBYLEX key min max [LIMIT offset count]`
/// - `ZREVRANGEBYLEX key max min [LIMIT offset count]`
pub(crate) fn range(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    by: By,
    from: End,
) -> Result<Reply> {
    let implied_options = Options {
        by: Some(by),
        from: Some(from),
        ..Options::NONE
    };
    let query = Query::parse(&arguments[1..], implied_options, Output::Reply)?;

    query.reply(context)
}

/// `ZRANGESTORE destination source start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]`
pub(crate) fn store(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let query = Query::parse(&arguments[2..], Options::NONE, Output::Store)?;
    let set = zset::open(context, query.key)?;
    let ranks = query.select(context, &set)?;
    let members = set.range(context, ranks, query.from)?;

    Members::store_sorted_set(context, &arguments[1], &members)?;
    Ok(members.len().into())
}

/// `ZCOUNT` and `ZLEXCOUNT`, each with `key min max`
pub(crate) fn count(context: &mut Context<'_, '_>, arguments: &[Bytes], by: By) -> Result<Reply> {
    let bounds = Bounds::parse(by, &arguments[2], &arguments[3])?;
    let set = zset::open(context, &arguments[1])?;

    let ranks = bounds.ranks(context, &set)?;
    Ok((ranks.end - ranks.start).into())
}

/// `ZREMRANGEBYRANK key start stop`, `ZREMRANGEBYSCORE key min max` and
/// `ZREMRANGEBYLEX key min max`
pub(crate) fn remove(context: &mut Context<'_, '_>, arguments: &[Bytes], by: By) -> Result<Reply> {
    let bounds = Bounds::parse(by, &arguments[2], &arguments[3])?;
    let mut set = zset::open(context, &arguments[1])?;

    let ranks = bounds.ranks(context, &set)?;
    let removed_count = ranks.end - ranks.start;
    set.remove_range(context, ranks)?;

    set.save(context)?;
    Ok(removed_count.into())
}

/// The options of ZRANGE.
struct Options {
    /// `None` until the command's name or an option decides it, which may happen only once.
    by: Option<By>,
    /// The same for the direction.
    from: Option<End>,
    limit: Limit,
    listing: Listing,
}

impl Options {
    const NONE: Options = Options {
        by: None,
        from: None,
        limit: Limit::NONE,
        listing: Listing::Names,
    };

    /// The options in the words join those that the command's name implies.
    fn parse(mut words: Words<'_>, implied: Options, output: Output) -> Result<Options> {
        let mut options = implied;
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "withscores" if output == Output::Reply => {
                    options.listing = Listing::NamesAndScores;
                }
                "limit" => options.limit = words.limit()?,
                "rev" if options.from.is_none() => options.from = Some(End::Back),
                "byscore" if options.by.is_none() => options.by = Some(By::Score),
                "bylex" if options.by.is_none() => options.by = Some(By::Member),
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }
}

/// A parsed ZRANGE, in any of its forms.
struct Query<'a> {
    key: &'a [u8],
    bounds: Bounds,
    /// The end of the range with which the result begins.
    from: End,
    limit: Limit,
    listing: Listing,
}

impl<'a> Query<'a> {
    /// The words begin with the key and the two bounds.
    fn parse(words: &'a [Bytes], implied_options: Options, output: Output) -> Result<Query<'a>> {
        let options = Options::parse(Words(&words[3..]), implied_options, output)?;
        let by = options.by.unwrap_or(By::Rank);
        let from = options.from.unwrap_or(End::Front);

        ensure(
            by != By::Rank || options.limit.count == Limit::NONE.count,
            "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        )?;
        ensure(
            by != By::Member || options.listing == Listing::Names,
            "syntax error, WITHSCORES not supported in combination with BYLEX",
        )?;

        // A reversed range of scores or names has its upper bound first.
        let bounds = if from == End::Back && by != By::Rank {
            Bounds::parse(by, &words[2], &words[1])?
        } else {
            Bounds::parse(by, &words[1], &words[2])?
        };

        Ok(Query {
            key: &words[0],
            bounds,
            from,
            limit: options.limit,
            listing: options.listing,
        })
    }

    fn reply(&self, context: &mut Context<'_, '_>) -> Result<Reply> {
        let set = zset::open(context, self.key)?;
        let ranks = self.select(context, &set)?;
        if !set.is_range_streamed(context, &ranks) {
            let members = set.range(context, ranks, self.from)?;
            return Ok(zset::reply(context, members, self.listing));
        }

        let shape = match self.listing {
            Listing::Names => Shape::Array(|element| ScoredMember::decode(element).name.into()),
            Listing::NamesAndScores => Shape::Pairs(|element| {
                let member = ScoredMember::decode(element);
                [member.name.into(), member.score.into()]
            }),
        };
        Ok(set.stream_by_score(context, ranks, self.from, shape))
    }

    fn select(&self, context: &Context<'_, '_>, set: &Members) -> Result<Range<u64>> {
        let ranks = self.bounds.ranks(context, set)?;

        let selected = match self.bounds {
            Bounds::Indexes { .. } => match self.from {
                End::Front => ranks,
                // The indexes of a reversed range count from the highest score.
                End::Back => set.len() - ranks.end..set.len() - ranks.start,
            },
            Bounds::Scores { .. } | Bounds::Names { .. } => self.apply_limit(ranks),
        };
        Ok(selected)
    }

    fn apply_limit(&self, ranks: Range<u64>) -> Range<u64> {
        // Negative numbers become huge ones: such an offset skips everything, and such a count is
        // no limit.
        let offset = self.limit.offset as u64;
        let count = self.limit.count as u64;

        let remaining_count = (ranks.end - ranks.start).saturating_sub(offset);
        let after_offset = ranks::take(ranks, remaining_count, self.from.opposite());
        ranks::take(after_offset, count, self.from)
    }
}

/// The two bounds of a range.
enum Bounds {
    /// Both are inclusive, and count from the end if they are negative.
    Indexes { first: i64, last: i64 },
    /// The start is inclusive, and the end is exclusive.
    Scores {
        start: EncodedScore,
        end: EncodedScore,
    },
    /// The start is inclusive, and the end is exclusive.
    Names { start: NameBound, end: NameBound },
}

impl Bounds {
    fn parse(by: By, min: &[u8], max: &[u8]) -> Result<Bounds> {
        let bounds = match by {
            By::Rank => Bounds::Indexes {
                first: integer(min)?,
                last: integer(max)?,
            },
            By::Score => Bounds::Scores {
                start: parse_score_bound(min, End::Front)?,
                end: parse_score_bound(max, End::Back)?,
            },
            By::Member => Bounds::Names {
                start: NameBound::parse(min, End::Front)?,
                end: NameBound::parse(max, End::Back)?,
            },
        };
        Ok(bounds)
    }

    /// Returns the ranks of the members within the bounds. There are none if the lower bound is
    /// above the upper one.
    fn ranks(&self, context: &Context<'_, '_>, set: &Members) -> Result<Range<u64>> {
        let ranks = match self {
            Bounds::Indexes { first, last } => ranks::from_indexes(*first, *last, set.len()),
            Bounds::Scores { start, end } => {
                let start_rank = set.count_below(context, *start)?;
                let end_rank = set.count_below(context, *end)?;
                start_rank..end_rank
            }
            Bounds::Names { start, end } => {
                let start_rank = start.rank(context, set)?;
                let end_rank = end.rank(context, set)?;
                start_rank..end_rank
            }
        };
        Ok(ranks.start..ranks.end.max(ranks.start))
    }
}

/// Reads `score`, or `(score` for an exclusive bound. Returns the lowest encoded score that lies in
/// the range, for its front, or beyond the range, for its back.
fn parse_score_bound(text: &[u8], end: End) -> Result<EncodedScore> {
    let is_exclusive = text.starts_with(b"(");
    let digits = if is_exclusive { &text[1..] } else { text };
    let score = if digits.is_empty() {
        0.0
    } else {
        double_or(digits, "min or max is not a float")?
    };

    let encoded = encode_score(score);
    if !lies_after_value(end, is_exclusive) {
        return Ok(encoded);
    }

    // This cannot overflow: the encodings above that of infinity belong to NaNs.
    let successor = u64::from_be_bytes(encoded) + 1;
    Ok(successor.to_be_bytes())
}

/// Whether a bound lies just after the score or the name that it gives, and not just before it.
fn lies_after_value(end: End, is_exclusive: bool) -> bool {
    match end {
        End::Front => is_exclusive,
        End::Back => !is_exclusive,
    }
}

/// A place in the order of names.
enum NameBound {
    Before(Vec<u8>),
    AfterAll,
}

impl NameBound {
    /// Reads `-`, `+`, `[name`, or `(name` for an exclusive bound.
    fn parse(text: &[u8], end: End) -> Result<NameBound> {
        let is_exclusive = match text {
            b"-" => return Ok(NameBound::Before(Vec::new())),
            b"+" => return Ok(NameBound::AfterAll),
            [b'[', ..] => false,
            [b'(', ..] => true,
            _ => return fail("min or max not valid string range item"),
        };

        let name = &text[1..];
        if !lies_after_value(end, is_exclusive) {
            return Ok(NameBound::Before(name.to_vec()));
        }

        // Nothing sorts between a name and the same name with a zero at its end.
        let successor = [name, &[0]].concat();
        Ok(NameBound::Before(successor))
    }

    /// Returns how many members come before the bound.
    ///
    /// Redis defines this only if all scores are equal. A binary search also serves those whose
    /// scores rise with the names.
    fn rank(&self, context: &Context<'_, '_>, set: &Members) -> Result<u64> {
        let NameBound::Before(name) = self else {
            return Ok(set.len());
        };

        let mut low = 0;
        let mut high = set.len();
        while low < high {
            let middle = u64::midpoint(low, high);
            let members = set.range(context, middle..middle + 1, End::Front)?;
            if members[0].name < *name {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }
}
