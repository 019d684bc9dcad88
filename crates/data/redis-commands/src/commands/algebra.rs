//! Unions, intersections and differences of sets and sorted sets.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::list::or_unlimited;
use super::members::{Members, decode_score};
use super::{set, zset};
use crate::arguments::{Words, at_least, double_or, integer, lower, parse_integer};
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
    cx: &Context<'_, '_>,
    mut sources: Sources,
    operator: Operator,
    aggregate: Aggregate,
) -> Result<Vec<(Bytes, f64)>> {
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
        'members: for (member, score) in source.all(cx)? {
            cx.check_time(member.len())?;
            let mut score = or_zero(decode_score(&score) * weight);
            for (other, weight) in searched {
                match (other.score(cx, &member)?, operator) {
                    (Some(more), Operator::Intersection) => {
                        score = aggregate(score, more * weight) + 0.0
                    }
                    (None, Operator::Difference) => {}
                    _ => continue 'members,
                }
            }
            found
                .entry(member)
                .and_modify(|earlier| *earlier = aggregate(*earlier, score))
                .or_insert(score);
        }
    }
    Ok(found.into_iter().collect())
}

fn open_sets(cx: &Context<'_, '_>, keys: &[Bytes]) -> Result<Sources> {
    keys.iter()
        .map(|key| Ok((Members::open(cx, key, ValueType::Set)?, 1.0)))
        .collect()
}

pub(crate) fn sets(
    cx: &mut Context<'_, '_>,
    destination: Option<&Bytes>,
    keys: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    let mut found = combine(cx, open_sets(cx, keys)?, operator, sum)?;
    found.sort_by_cached_key(|(member, _)| parse_integer(member));
    match destination {
        Some(key) => Members::store(cx, key, ValueType::Set, &found),
        None => Ok(set::reply(found)),
    }
}

fn limit(mut words: Words<'_>) -> Result<usize> {
    let mut limit = 0;
    while words.skip("limit") {
        limit = at_least(words.value()?, 0, "LIMIT can't be negative")?;
    }
    words.end().map(|()| or_unlimited(limit) as usize)
}

pub(crate) fn sintercard(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let count = at_least(&args[1], 1, "numkeys should be greater than 0")?;
    let mut words = Words(&args[2..]);
    let keys = words
        .values(count as usize)
        .or_else(|_| fail("Number of keys can't be greater than number of args"))?;
    Ok(limit(words)?
        .min(combine(cx, open_sets(cx, keys)?, Operator::Intersection, sum)?.len())
        .into())
}

/// Opens sorted sets or sets, whose number is the argument at an index. Also returns the options
/// after them.
fn open_sorted<'a>(
    cx: &Context<'_, '_>,
    args: &'a [Bytes],
    at: usize,
) -> Result<(Sources, Words<'a>)> {
    let count = integer(&args[at])?;
    let mut words = Words(&args[at + 1..]);
    ensure(
        count > 0,
        &format!(
            "at least 1 input key is needed for '{}' command",
            lower(&args[0])
        ),
    )?;
    let open = |key: &Bytes| match Members::open(cx, key, ValueType::Zset) {
        Err(Error::Reply(_)) => Members::open(cx, key, ValueType::Set),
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

pub(crate) fn zintercard(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let (sources, words) = open_sorted(cx, args, 1)?;
    Ok(limit(words)?
        .min(combine(cx, sources, Operator::Intersection, sum)?.len())
        .into())
}

fn query(
    cx: &Context<'_, '_>,
    args: &[Bytes],
    operator: Operator,
    is_stored: bool,
) -> Result<(Vec<(Bytes, f64)>, bool)> {
    let (mut sources, mut words) = open_sorted(cx, args, 1 + usize::from(is_stored))?;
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
    let mut found = combine(cx, sources, operator, aggregate)?;
    cx.sort_by(&mut found, |one, other| one.1.total_cmp(&other.1))?;
    Ok((found, with_scores))
}

pub(crate) fn sorted(
    cx: &mut Context<'_, '_>,
    args: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    query(cx, args, operator, false).map(|(found, with_scores)| zset::reply(cx, found, with_scores))
}

pub(crate) fn store_sorted(
    cx: &mut Context<'_, '_>,
    args: &[Bytes],
    operator: Operator,
) -> Result<Reply> {
    Members::store(
        cx,
        &args[1],
        ValueType::Zset,
        &query(cx, args, operator, true)?.0,
    )
}
