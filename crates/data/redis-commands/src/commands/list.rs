//! Lists.

use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::string::check_size;
use super::{BACK, FRONT};
use crate::arguments::{Words, at_least, either, integer, ranks, take, timeout_ms, within};
use crate::error::ensure;
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result};

pub(super) const ENDS: [&str; 2] = ["left", "right"];

fn open(cx: &Context<'_, '_>, key: &[u8]) -> Result<Tree> {
    Tree::open(cx, key, ValueType::List)
}

fn insert(cx: &mut Context<'_, '_>, list: &mut Tree, rank: u64, element: &[u8]) -> Result<()> {
    check_size(cx, "element", element.len())?;
    list.insert(cx, rank, element)
}

pub(super) fn values(
    cx: &Context<'_, '_>,
    list: &Tree,
    ranks: Range<u64>,
    backwards: bool,
) -> Result<Vec<Bytes>> {
    Ok(list
        .elements(cx, ranks, backwards)?
        .into_iter()
        .map(|(_, value)| value)
        .collect())
}

pub(super) fn pop(
    cx: &mut Context<'_, '_>,
    mut list: Tree,
    count: u64,
    at_back: bool,
) -> Result<Vec<Bytes>> {
    let taken = take(0..list.len(), count, at_back);
    let popped = values(cx, &list, taken.clone(), at_back)?;
    list.remove_ranks(cx, taken)?;
    list.save(cx).map(|()| popped)
}

/// Returns the ranks of up to `count` elements that equal this one, among the first `looked_at`
/// from one end.
fn find(
    cx: &Context<'_, '_>,
    list: &Tree,
    element: &[u8],
    (count, looked_at): (u64, u64),
    from_back: bool,
) -> Result<Vec<u64>> {
    let mut found = Vec::new();
    let mut seen = 0;
    list.visit(
        cx,
        take(0..list.len(), looked_at, from_back),
        from_back,
        &mut |_, value| {
            seen += 1;
            found.extend((value == element).then(|| {
                if from_back {
                    list.len() - seen
                } else {
                    seen - 1
                }
            }));
            Ok((found.len() as u64) < count)
        },
    )?;
    Ok(found)
}

/// Redis writes "no limit" as 0.
pub(super) fn or_unlimited(limit: i64) -> u64 {
    if limit == 0 {
        u64::MAX
    } else {
        limit.unsigned_abs()
    }
}

pub(crate) fn push(
    cx: &mut Context<'_, '_>,
    key: &[u8],
    elements: &[Bytes],
    at_back: bool,
) -> Result<Reply> {
    let mut list = open(cx, key)?;
    for (element, length) in elements.iter().zip(list.len()..) {
        insert(cx, &mut list, if at_back { length } else { 0 }, element)?;
    }
    let length = list.len();
    list.save(cx).map(|()| length.into())
}

pub(crate) fn pushx(cx: &mut Context<'_, '_>, args: &[Bytes], at_back: bool) -> Result<Reply> {
    if open(cx, &args[1])?.is_empty() {
        Ok(Reply::Integer(0))
    } else {
        push(cx, &args[1], &args[2..], at_back)
    }
}

pub(crate) fn llen(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(open(cx, &args[1])?.len().into())
}

pub(crate) fn lindex(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let list = open(cx, &args[1])?;
    let index = if list.is_empty() {
        0
    } else {
        integer(&args[2])?
    };
    Ok(values(cx, &list, ranks(index, index, list.len()), FRONT)?
        .pop()
        .into())
}

pub(crate) fn lrange(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let first = integer(&args[2])?;
    let last = integer(&args[3])?;
    let list = open(cx, &args[1])?;
    values(cx, &list, ranks(first, last, list.len()), FRONT).map(Reply::array)
}

pub(crate) fn lset(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let mut list = open(cx, &args[1])?;
    ensure(!list.is_empty(), "no such key")?;
    let index = integer(&args[2])?;
    let old = ranks(index, index, list.len());
    ensure(!old.is_empty(), "index out of range")?;
    insert(cx, &mut list, old.end, &args[3])?;
    list.remove_ranks(cx, old)?;
    list.save(cx).map(|()| Reply::OK)
}

pub(crate) fn ltrim(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let first = integer(&args[2])?;
    let last = integer(&args[3])?;
    let mut list = open(cx, &args[1])?;
    let kept = Some(ranks(first, last, list.len()))
        .filter(|kept| !kept.is_empty())
        .unwrap_or(0..0);
    list.remove_ranks(cx, kept.end..list.len())?;
    list.remove_ranks(cx, 0..kept.start)?;
    list.save(cx).map(|()| Reply::OK)
}

pub(crate) fn linsert(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let is_after = either(&args[2], ["before", "after"])?;
    let mut list = open(cx, &args[1])?;
    let Some(pivot) = find(cx, &list, &args[3], (1, u64::MAX), FRONT)?.pop() else {
        return Ok(Reply::Integer(if list.is_empty() { 0 } else { -1 }));
    };
    insert(cx, &mut list, pivot + u64::from(is_after), &args[4])?;
    let length = list.len();
    list.save(cx).map(|()| length.into())
}

pub(crate) fn lrem(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let count = integer(&args[2])?;
    let mut list = open(cx, &args[1])?;
    let mut found = find(
        cx,
        &list,
        &args[3],
        (or_unlimited(count), u64::MAX),
        count < 0,
    )?;
    found.sort_unstable();
    for run in found.chunk_by(|one, next| one + 1 == *next).rev() {
        list.remove_ranks(cx, run[0]..run[0] + run.len() as u64)?;
    }
    list.save(cx).map(|()| found.len().into())
}

pub(crate) fn lpos(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let mut words = Words(&args[3..]);
    let mut rank = 1;
    let mut count = None;
    let mut looked_at = u64::MAX;
    while let Some(keyword) = words.keyword() {
        match (&*keyword, words.value()?) {
            ("rank", number) => rank = within(number, -i64::MAX, i64::MAX)?,
            ("count", number) => {
                count = Some(or_unlimited(at_least(
                    number,
                    0,
                    "COUNT can't be negative",
                )?))
            }
            ("maxlen", number) => {
                looked_at = or_unlimited(at_least(number, 0, "MAXLEN can't be negative")?)
            }
            _ => return Err(Error::SYNTAX),
        }
        ensure(
            rank != 0,
            "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or \
             use negative to start from the end of the list",
        )?;
    }
    let skipped = rank.unsigned_abs() - 1;
    let found = find(
        cx,
        &open(cx, &args[1])?,
        &args[2],
        (skipped.saturating_add(count.unwrap_or(1)), looked_at),
        rank < 0,
    )?;
    let mut found = found.into_iter().skip(skipped as usize);
    Ok(if count.is_some() {
        Reply::array(found)
    } else {
        found.next().into()
    })
}

pub(crate) fn lmove(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    move_element(
        cx,
        args,
        (either(&args[3], ENDS)?, either(&args[4], ENDS)?),
        args.get(5),
    )
}

pub(crate) fn rpoplpush(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    move_element(cx, args, (BACK, FRONT), args.get(3))
}

fn move_element(
    cx: &mut Context<'_, '_>,
    args: &[Bytes],
    (from_back, to_back): (bool, bool),
    timeout: Option<&Bytes>,
) -> Result<Reply> {
    let timeout = timeout.map(|text| timeout_ms(text)).transpose()?;
    let source = open(cx, &args[1])?;
    let mut element = values(cx, &source, take(0..source.len(), 1, from_back), FRONT)?;
    if !element.is_empty() {
        // The push comes first, so that a list which is rotated never vanishes, and keeps its
        // expiry.
        push(cx, &args[2], &element, to_back)?;
        pop(cx, open(cx, &args[1])?, 1, from_back)?;
    } else if let Some(timeout) = timeout {
        cx.block(&args[1..2], ValueType::List, timeout);
    }
    Ok(element.pop().into())
}
