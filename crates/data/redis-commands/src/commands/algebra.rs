//! Unions, intersections and differences of sets and sorted sets.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::{Member, Members, ScoredMember, SortedSet, decode_score};
use super::{set, zset};
use crate::arguments::{
    Words, double_or, integer, integer_at_least, lower, or_unlimited, parse_integer,
};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result, fail};

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Operator {
    Union,
    Intersection,
    Difference,
}

/// Each comes with its weight.
type Sources = Vec<(Members, f64)>;
type Aggregate = fn(f64, f64) -> f64;

fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score + 0.0 }
}

fn sum(one: f64, other: f64) -> f64 {
    or_zero(one + other)
}

fn combine(
    context: &Context<'_, '_>,
    mut sources: Sources,
    operator: Operator,
    aggregate: Aggregate,
) -> Result<Vec<ScoredMember>> {
    if operator != Operator::Difference {
        sources.sort_by_key(|(source, _)| source.len());
    }
    let (listed, searched) = sources.split_at(if operator == Operator::Union {
        sources.len()
    } else {
        1
    });
    let mut found = BTreeMap::new();
    for (source, weight) in listed {
        'members: for Member { name, value } in source.all(context)? {
            context.check_time(name.len())?;
            let mut score = or_zero(decode_score(&value) * weight);
            for (other, weight) in searched {
                match (other.score(context, &name)?, operator) {
                    (Some(more), Operator::Intersection) => {
                        score = aggregate(score, more * weight) + 0.0
                    }
                    (None, Operator::Difference) => {}
                    _ => continue 'members,
                }
            }
            found
                .entry(name)
                .and_modify(|earlier| *earlier = aggregate(*earlier, score))
                .or_insert(score);
        }
    }
    Ok(found
        .into_iter()
        .map(|(name, score)| ScoredMember { name, score })
        .collect())
}

fn open_sets(context: &Context<'_, '_>, keys: &[Bytes]) -> Result<Sources> {
    keys.iter()
        .map(|key| Ok((Members::open(context, key, ValueType::Set)?, 1.0)))
        .collect()
}

fn combine_sets(
    context: &Context<'_, '_>,
    keys: &[Bytes],
    operator: Operator,
) -> Result<Vec<ScoredMember>> {
    let mut found = combine(context, open_sets(context, keys)?, operator, sum)?;
    found.sort_by_cached_key(|member| parse_integer(&member.name));
    Ok(found)
}

pub(crate) fn sets(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    let found = combine_sets(context, &arguments[1..], operator)?;
    Ok(set::reply(found.into_iter().map(|member| member.name)))
}

pub(crate) fn store_sets(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    let found = combine_sets(context, &arguments[2..], operator)?;
    Members::store_set(
        context,
        &arguments[1],
        found.iter().map(|member| &member.name),
    )?;
    Ok(found.len().into())
}

fn limit(mut words: Words<'_>) -> Result<usize> {
    let mut limit = 0;
    while words.accept("limit") {
        limit = integer_at_least(words.value()?, 0, "LIMIT can't be negative")?;
    }
    words.expect_end().map(|()| or_unlimited(limit) as usize)
}

pub(crate) fn sintercard(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let count = integer_at_least(&arguments[1], 1, "numkeys should be greater than 0")?;
    let mut words = Words(&arguments[2..]);
    let keys = words
        .values(count as usize)
        .or_else(|_| fail("Number of keys can't be greater than number of args"))?;
    Ok(limit(words)?
        .min(
            combine(
                context,
                open_sets(context, keys)?,
                Operator::Intersection,
                sum,
            )?
            .len(),
        )
        .into())
}

/// Opens sorted sets or sets, whose number is the argument at an index. Also returns the options
/// after them.
fn open_sorted<'a>(
    context: &Context<'_, '_>,
    arguments: &'a [Bytes],
    at: usize,
) -> Result<(Sources, Words<'a>)> {
    let count = integer(&arguments[at])?;
    let mut words = Words(&arguments[at + 1..]);
    ensure(
        count > 0,
        &format!(
            "at least 1 input key is needed for '{}' command",
            lower(&arguments[0])
        ),
    )?;
    let open = |key: &Bytes| match Members::open(context, key, ValueType::Zset) {
        Err(Error::Reply(_)) => Members::open(context, key, ValueType::Set),
        opened => opened,
    };
    Ok((
        words
            .values(count as usize)?
            .iter()
            .map(|key| Ok((open(key)?, 1.0)))
            .collect::<Result<_>>()?,
        words,
    ))
}

pub(crate) fn zintercard(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let (sources, words) = open_sorted(context, arguments, 1)?;
    Ok(limit(words)?
        .min(combine(context, sources, Operator::Intersection, sum)?.len())
        .into())
}

fn query(
    context: &Context<'_, '_>,
    arguments: &[Bytes],
    operator: Operator,
    is_stored: bool,
) -> Result<(Vec<ScoredMember>, bool)> {
    let (mut sources, mut words) = open_sorted(context, arguments, 1 + usize::from(is_stored))?;
    let mut aggregate = sum as Aggregate;
    let mut with_scores = false;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "withscores" if !is_stored => with_scores = true,
            "weights" if operator != Operator::Difference => {
                for (text, (_, weight)) in words.values(sources.len())?.iter().zip(&mut sources) {
                    *weight = double_or(text, "weight value is not a float")?;
                }
            }
            "aggregate" if operator != Operator::Difference => match words.keyword().as_deref() {
                Some("sum") => aggregate = sum,
                Some("min") => aggregate = f64::min,
                Some("max") => aggregate = f64::max,
                _ => return Err(Error::SYNTAX),
            },
            _ => return Err(Error::SYNTAX),
        }
    }
    let mut found = combine(context, sources, operator, aggregate)?;
    context.sort_by(&mut found, |one, other| one.score.total_cmp(&other.score))?;
    Ok((found, with_scores))
}

pub(crate) fn sorted(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    query(context, arguments, operator, false)
        .map(|(found, with_scores)| zset::reply(context, found, with_scores))
}

pub(crate) fn store_sorted(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    let (found, _) = query(context, arguments, operator, true)?;
    SortedSet::store(context, &arguments[1], &found)?;
    Ok(found.len().into())
}
