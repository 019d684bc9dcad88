//! Unions, intersections and differences of sets and sorted sets.
//!
//! Both types share one implementation, in which a set's members have the score 1.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::{Member, Members, ScoredMember, decode_score};
use super::set;
use super::zset::{self, Listing, Output};
use crate::arguments::{
    Words, double_or, integer, integer_at_least, lower, one_of, or_unlimited, parse_integer,
};
use crate::{Context, Error, Reply, Result, fail};

/// Which members of the sources are in the result.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Operator {
    /// Those that any of them has.
    Union,
    /// Those that all of them have.
    Intersection,
    /// Those that only the first one has.
    Difference,
}

/// `SUNION`, `SINTER` and `SDIFF`, each with `key [key ...]`
pub(crate) fn sets(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    let members = combine_sets(context, &arguments[1..], operator)?;
    Ok(set::reply(members.into_iter().map(|member| member.name)))
}

/// `SUNIONSTORE`, `SINTERSTORE` and `SDIFFSTORE`, each with `destination key [key ...]`
pub(crate) fn store_sets(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    let members = combine_sets(context, &arguments[2..], operator)?;

    let names = members.iter().map(|member| &member.name);
    Members::store_set(context, &arguments[1], names)?;
    Ok(members.len().into())
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`
pub(crate) fn sintercard(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let key_count = integer_at_least(&arguments[1], 1, "numkeys should be greater than 0")?;
    let mut words = Words(&arguments[2..]);
    let Ok(keys) = words.values(key_count as usize) else {
        return fail("Number of keys can't be greater than number of args");
    };
    let limit = parse_cardinality_limit(words)?;

    let sources = open_sets(context, keys)?;
    let members = combine(context, sources, Operator::Intersection, Aggregate::Sum)?;
    Ok(members.len().min(limit).into())
}

/// - `ZUNION` and `ZINTER`, each with
///   `numkeys key [key ...] [WEIGHTS weight ...] [AGGREGATE <SUM | MIN | MAX>] [WITHSCORES]`
/// - `ZDIFF numkeys key [key ...] [WITHSCORES]`
pub(crate) fn sorted(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    let mut words = Words(&arguments[1..]);
    let sources = open_counted_sources(context, &arguments[0], &mut words)?;
    let query = Query::parse(sources, words, operator, Output::Reply)?;

    let listing = query.listing;
    let members = query.run(context)?;
    Ok(zset::reply(context, members, listing))
}

/// - `ZUNIONSTORE` and `ZINTERSTORE`, each with
///   `destination numkeys key [key ...] [WEIGHTS weight ...] [AGGREGATE <SUM | MIN | MAX>]`
/// - `ZDIFFSTORE destination numkeys key [key ...]`
pub(crate) fn store_sorted(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    let mut words = Words(&arguments[2..]);
    let sources = open_counted_sources(context, &arguments[0], &mut words)?;
    let query = Query::parse(sources, words, operator, Output::Store)?;

    let members = query.run(context)?;
    Members::store_sorted_set(context, &arguments[1], &members)?;
    Ok(members.len().into())
}

/// `ZINTERCARD numkeys key [key ...] [LIMIT limit]`
pub(crate) fn zintercard(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    // Unlike in SINTERCARD, a key of the wrong type is reported before a malformed limit.
    let mut words = Words(&arguments[1..]);
    let sources = open_counted_sources(context, &arguments[0], &mut words)?;
    let limit = parse_cardinality_limit(words)?;

    let members = combine(context, sources, Operator::Intersection, Aggregate::Sum)?;
    Ok(members.len().min(limit).into())
}

/// Reads the options of SINTERCARD or ZINTERCARD, and returns the highest count to report.
fn parse_cardinality_limit(mut words: Words<'_>) -> Result<usize> {
    let mut limit = 0;
    while words.accept("limit") {
        limit = integer_at_least(words.value()?, 0, "LIMIT can't be negative")?;
    }
    words.expect_end()?;
    Ok(or_unlimited(limit) as usize)
}

/// An open set or sorted set to combine with others.
struct Source {
    members: Members,
    /// The factor for its scores.
    weight: f64,
}

impl Source {
    fn unweighted(members: Members) -> Source {
        Source {
            members,
            weight: 1.0,
        }
    }

    fn weighted_score(&self, member: &Member) -> f64 {
        normalize(decode_score(&member.value) * self.weight)
    }
}

fn open_sets(context: &Context<'_, '_>, keys: &[Bytes]) -> Result<Vec<Source>> {
    let mut sources = Vec::new();
    for key in keys {
        let members = Members::open(context, key, ValueType::Set)?;
        sources.push(Source::unweighted(members));
    }
    Ok(sources)
}

/// Reads `numkeys key [key ...]`, and opens the keys, which may hold sorted sets or sets.
fn open_counted_sources(
    context: &Context<'_, '_>,
    command_name: &[u8],
    words: &mut Words<'_>,
) -> Result<Vec<Source>> {
    let key_count = integer(words.value()?)?;
    if key_count <= 0 {
        return fail(format!(
            "at least 1 input key is needed for '{}' command",
            lower(command_name)
        ));
    }

    let mut sources = Vec::new();
    for key in words.values(key_count as usize)? {
        let members = match Members::open(context, key, ValueType::Zset) {
            Ok(members) => members,
            // Of Redis's errors, opening a key can only give WRONGTYPE.
            Err(Error::Reply(_)) => Members::open(context, key, ValueType::Set)?,
            Err(failure) => return Err(failure),
        };
        sources.push(Source::unweighted(members));
    }
    Ok(sources)
}

/// How the scores that a member has in several sources become one.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    const KEYWORDS: [(&str, Aggregate); 3] = [
        ("sum", Aggregate::Sum),
        ("min", Aggregate::Min),
        ("max", Aggregate::Max),
    ];

    fn apply(self, one: f64, other: f64) -> f64 {
        match self {
            Aggregate::Sum => normalize(one + other),
            Aggregate::Min => one.min(other),
            Aggregate::Max => one.max(other),
        }
    }
}

/// Turns NaN and -0 into 0. NaN comes from infinity times 0, or from the sum of both infinities.
fn normalize(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score + 0.0 }
}

/// A parsed ZUNION, ZINTER or ZDIFF, or a form of them that stores its result.
struct Query {
    sources: Vec<Source>,
    operator: Operator,
    aggregate: Aggregate,
    listing: Listing,
}

impl Query {
    /// Reads the options that follow the keys of the sources.
    fn parse(
        mut sources: Vec<Source>,
        mut words: Words<'_>,
        operator: Operator,
        output: Output,
    ) -> Result<Query> {
        let combines_scores = operator != Operator::Difference;

        let mut aggregate = Aggregate::Sum;
        let mut listing = Listing::Names;
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "withscores" if output == Output::Reply => listing = Listing::NamesAndScores,
                "weights" if combines_scores => {
                    let weights = words.values(sources.len())?;
                    for (source, weight) in sources.iter_mut().zip(weights) {
                        source.weight = double_or(weight, "weight value is not a float")?;
                    }
                }
                "aggregate" if combines_scores => {
                    aggregate = one_of(words.value()?, &Aggregate::KEYWORDS)?;
                }
                _ => return Err(Error::SYNTAX),
            }
        }

        Ok(Query {
            sources,
            operator,
            aggregate,
            listing,
        })
    }

    /// Returns the result, ordered by score and then by name.
    fn run(self, context: &Context<'_, '_>) -> Result<Vec<ScoredMember>> {
        let mut members = combine(context, self.sources, self.operator, self.aggregate)?;

        // The sort is stable, so members with equal scores stay in the order of their names.
        context.sort_by(&mut members, |one, other| one.score.total_cmp(&other.score))?;
        Ok(members)
    }
}

/// Combines sets. In the result, integers come last and in their own order, and any other names in
/// that of their bytes.
fn combine_sets(
    context: &Context<'_, '_>,
    keys: &[Bytes],
    operator: Operator,
) -> Result<Vec<ScoredMember>> {
    let sources = open_sets(context, keys)?;
    let mut members = combine(context, sources, operator, Aggregate::Sum)?;
    members.sort_by_cached_key(|member| parse_integer(&member.name));
    Ok(members)
}

/// Combines one or more sources. The result is ordered by name.
fn combine(
    context: &Context<'_, '_>,
    mut sources: Vec<Source>,
    operator: Operator,
    aggregate: Aggregate,
) -> Result<Vec<ScoredMember>> {
    // An intersection lists only its first source, so that should be the smallest. The order also
    // matters to a union, since it decides how a sum of scores is rounded.
    if operator != Operator::Difference {
        sources.sort_by_key(|source| source.members.len());
    }

    let scores = match operator {
        Operator::Union => union(context, &sources, aggregate)?,
        Operator::Intersection => intersection(context, &sources[0], &sources[1..], aggregate)?,
        Operator::Difference => difference(context, &sources[0], &sources[1..])?,
    };

    let members = scores
        .into_iter()
        .map(|(name, score)| ScoredMember { name, score });
    Ok(members.collect())
}

type ScoresByName = BTreeMap<Bytes, f64>;

fn union(
    context: &Context<'_, '_>,
    sources: &[Source],
    aggregate: Aggregate,
) -> Result<ScoresByName> {
    let mut scores = ScoresByName::new();
    for source in sources {
        for member in source.members.all(context)? {
            context.check_time(member.name.len())?;

            let score = source.weighted_score(&member);
            scores
                .entry(member.name)
                .and_modify(|earlier| *earlier = aggregate.apply(*earlier, score))
                .or_insert(score);
        }
    }
    Ok(scores)
}

fn intersection(
    context: &Context<'_, '_>,
    first: &Source,
    others: &[Source],
    aggregate: Aggregate,
) -> Result<ScoresByName> {
    let mut scores = ScoresByName::new();
    'members: for member in first.members.all(context)? {
        context.check_time(member.name.len())?;

        let mut score = first.weighted_score(&member);
        for other in others {
            let Some(other_score) = other.members.score(context, &member.name)? else {
                continue 'members;
            };
            // Adding 0 turns -0 into 0.
            score = aggregate.apply(score, other_score * other.weight) + 0.0;
        }
        scores.insert(member.name, score);
    }
    Ok(scores)
}

fn difference(
    context: &Context<'_, '_>,
    first: &Source,
    others: &[Source],
) -> Result<ScoresByName> {
    let mut scores = ScoresByName::new();
    'members: for member in first.members.all(context)? {
        context.check_time(member.name.len())?;

        for other in others {
            if other.members.contains(context, &member.name)? {
                continue 'members;
            }
        }

        let score = first.weighted_score(&member);
        scores.insert(member.name, score);
    }
    Ok(scores)
}
