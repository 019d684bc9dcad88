//! Single members of sorted sets.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::members::{Members, decode_score, encode_score};
use crate::arguments::{Words, double};
use crate::error::ensure;
use crate::{Context, Error, Reply, Result};

pub(super) fn reply(cx: &Context<'_, '_>, scored: Vec<(Bytes, f64)>, with_scores: bool) -> Reply {
    match with_scores {
        true => cx.pairs(
            scored
                .into_iter()
                .map(|(member, score)| [member.into(), score.into()])
                .collect(),
        ),
        false => Reply::array(scored.into_iter().map(|(member, _)| member)),
    }
}

pub(crate) fn zadd(cx: &mut Context<'_, '_>, args: &[Bytes], increments: bool) -> Result<Reply> {
    let mut words = Words(&args[2..]);
    let mut flags = [false, false, false, false, false, increments];
    while let Some(index) = ["nx", "xx", "gt", "lt", "ch", "incr"]
        .iter()
        .position(|flag| words.skip(flag))
    {
        flags[index] = true;
    }
    let [nx, xx, gt, lt, counts_changes, increments] = flags;
    let (pairs @ [_, ..], []) = words.0.as_chunks() else {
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
    let mut zset = Members::open(cx, &args[1], ValueType::Zset)?;
    let mut count = 0u64;
    let mut last = None;
    for ([_, member], mut score) in pairs.iter().zip(scores) {
        match if flags.contains(&true) {
            zset.score(cx, member)?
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
        count += u64::from(
            zset.set(cx, member, &encode_score(score))?
                .is_none_or(|old| counts_changes && decode_score(&old) != score),
        );
        last = Some(score);
    }
    zset.save(
        cx,
        if increments {
            Reply::from(last)
        } else {
            count.into()
        },
    )
}

pub(crate) fn zscore(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(Members::open(cx, &args[1], ValueType::Zset)?
        .score(cx, &args[2])?
        .into())
}

pub(crate) fn zmscore(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Members::open(cx, &args[1], ValueType::Zset)?.each(cx, &args[2..], |score| {
        score.as_deref().map(decode_score).into()
    })
}

/// WITHSCORE came with Redis 7.2.
pub(crate) fn rank(cx: &mut Context<'_, '_>, args: &[Bytes], from_back: bool) -> Result<Reply> {
    let mut words = Words(&args[3..]);
    let with_score = words.skip("withscore");
    words
        .end()
        .map_err(|_| Error::arity(&crate::arguments::lower(&args[0])))?;
    let zset = Members::open(cx, &args[1], ValueType::Zset)?;
    let Some(score) = zset.get(cx, &args[2])? else {
        return Ok(if with_score {
            Reply::NullArray
        } else {
            Reply::Null
        });
    };
    let rank = zset.rank(cx, &score, &args[2]).map(|rank| {
        if from_back {
            zset.len() - 1 - rank
        } else {
            rank
        }
    })?;
    Ok(if with_score {
        Reply::pair(rank, decode_score(&score))
    } else {
        rank.into()
    })
}
