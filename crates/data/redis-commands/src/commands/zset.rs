//! Single members of sorted sets.

use bytes::Bytes;

use super::members::{ScoredMember, SortedSet};
use crate::arguments::{Words, double};
use crate::error::ensure;
use crate::ranks::End;
use crate::{Context, Error, Reply, Result};

pub(super) fn reply(
    context: &Context<'_, '_>,
    scored: Vec<ScoredMember>,
    with_scores: bool,
) -> Reply {
    match with_scores {
        true => context.pairs_reply(
            scored
                .into_iter()
                .map(|member| [member.name.into(), member.score.into()])
                .collect(),
        ),
        false => Reply::array(scored.into_iter().map(|member| member.name)),
    }
}

pub(crate) fn zadd(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    add(context, arguments, false)
}

pub(crate) fn zincrby(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    add(context, arguments, true)
}

fn add(context: &mut Context<'_, '_>, arguments: &[Bytes], increments: bool) -> Result<Reply> {
    let mut words = Words(&arguments[2..]);
    let mut flags = [false, false, false, false, false, increments];
    while let Some(index) = ["nx", "xx", "gt", "lt", "ch", "incr"]
        .iter()
        .position(|flag| words.accept(flag))
    {
        flags[index] = true;
    }
    let [nx, xx, gt, lt, counts_changes, increments] = flags;
    let (pairs @ [_, ..], []) = words.remaining().as_chunks() else {
        return Err(Error::SYNTAX);
    };
    ensure(
        !(nx && xx),
        "XX and NX options at the same time are not compatible",
    )?;
    ensure(
        u8::from(nx) + u8::from(gt) + u8::from(lt) <= 1,
        "GT, LT, and/or NX options at the same time are not compatible",
    )?;
    ensure(
        !increments || pairs.len() == 1,
        "INCR option supports a single increment-element pair",
    )?;
    let scores = pairs
        .iter()
        .map(|[score, _]| double(score))
        .collect::<Result<Vec<_>>>()?;
    let mut zset = SortedSet::open(context, &arguments[1])?;
    let mut count = 0u64;
    let mut last = None;
    for ([_, member], mut score) in pairs.iter().zip(scores) {
        match if flags.contains(&true) {
            zset.score(context, member)?
        } else {
            None
        } {
            None if xx => continue,
            Some(_) if nx => continue,
            None => {}
            Some(old) => {
                score += if increments { old } else { 0.0 };
                ensure(!score.is_nan(), "resulting score is not a number (NaN)")?;
                if gt && score <= old || lt && score >= old {
                    continue;
                }
            }
        }
        let old = zset.insert(context, member, score)?;
        count += u64::from(old.is_none_or(|old| counts_changes && old != score));
        last = Some(score);
    }
    zset.save(context)?;
    Ok(if increments {
        Reply::from(last)
    } else {
        count.into()
    })
}

pub(crate) fn zscore(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(SortedSet::open(context, &arguments[1])?
        .score(context, &arguments[2])?
        .into())
}

pub(crate) fn zmscore(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    SortedSet::open(context, &arguments[1])?.reply_for_each(context, &arguments[2..], Reply::from)
}

/// WITHSCORE came with Redis 7.2.
pub(crate) fn rank(context: &mut Context<'_, '_>, arguments: &[Bytes], from: End) -> Result<Reply> {
    let mut words = Words(&arguments[3..]);
    let with_score = words.accept("withscore");
    words
        .expect_end()
        .map_err(|_| Error::arity(&crate::arguments::lower(&arguments[0])))?;
    let zset = SortedSet::open(context, &arguments[1])?;
    let Some(score) = zset.score(context, &arguments[2])? else {
        return Ok(if with_score {
            Reply::NullArray
        } else {
            Reply::Null
        });
    };
    let rank = zset.rank(context, score, &arguments[2]).map(|rank| {
        if from == End::Back {
            zset.len() - 1 - rank
        } else {
            rank
        }
    })?;
    Ok(if with_score {
        Reply::pair(rank, score)
    } else {
        rank.into()
    })
}
