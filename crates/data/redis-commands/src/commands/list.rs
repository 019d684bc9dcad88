//! Lists.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use crate::arguments::{
    Words, integer, integer_at_least, integer_between, one_of, or_unlimited, timeout_ms,
};
use crate::error::ensure;
use crate::ranks::{self, End};
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result};

pub(super) const ENDS: [(&str, End); 2] = [("left", End::Front), ("right", End::Back)];

fn open(context: &Context<'_, '_>, key: &[u8]) -> Result<Tree> {
    Tree::open(context, key, ValueType::List)
}

fn insert(context: &mut Context<'_, '_>, list: &mut Tree, rank: u64, element: &[u8]) -> Result<()> {
    context.check_size("element", element.len())?;
    list.insert(context, rank, element)
}

pub(super) fn values(
    context: &Context<'_, '_>,
    list: &Tree,
    ranks: Range<u64>,
    from: End,
) -> Result<Vec<Bytes>> {
    Ok(list
        .elements(context, ranks, from)?
        .into_iter()
        .map(|element| element.value)
        .collect())
}

pub(super) fn pop(
    context: &mut Context<'_, '_>,
    mut list: Tree,
    count: u64,
    end: End,
) -> Result<Vec<Bytes>> {
    let taken = ranks::take(0..list.len(), count, end);
    let popped = values(context, &list, taken.clone(), end)?;
    list.remove_ranks(context, taken)?;
    list.save(context).map(|()| popped)
}

/// Returns the ranks of up to `count` elements that equal this one, among the first `looked_at`
/// from one end.
fn find(
    context: &Context<'_, '_>,
    list: &Tree,
    element: &[u8],
    (count, looked_at): (u64, u64),
    from: End,
) -> Result<Vec<u64>> {
    let mut found = Vec::new();
    let mut seen = 0;
    list.visit(
        context,
        ranks::take(0..list.len(), looked_at, from),
        from,
        &mut |candidate| {
            seen += 1;
            found.extend((candidate.value == element).then(|| {
                if from == End::Back {
                    list.len() - seen
                } else {
                    seen - 1
                }
            }));
            Ok(if (found.len() as u64) < count {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        },
    )?;
    Ok(found)
}

/// LPUSH and RPUSH.
pub(crate) fn push(context: &mut Context<'_, '_>, arguments: &[Bytes], end: End) -> Result<Reply> {
    push_all(context, &arguments[1], &arguments[2..], end)
}

pub(super) fn push_all(
    context: &mut Context<'_, '_>,
    key: &[u8],
    elements: &[Bytes],
    end: End,
) -> Result<Reply> {
    let mut list = open(context, key)?;
    for (element, length) in elements.iter().zip(list.len()..) {
        insert(
            context,
            &mut list,
            if end == End::Back { length } else { 0 },
            element,
        )?;
    }
    let length = list.len();
    list.save(context).map(|()| length.into())
}

pub(crate) fn pushx(context: &mut Context<'_, '_>, arguments: &[Bytes], end: End) -> Result<Reply> {
    if open(context, &arguments[1])?.is_empty() {
        Ok(Reply::Integer(0))
    } else {
        push(context, arguments, end)
    }
}

pub(crate) fn llen(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(open(context, &arguments[1])?.len().into())
}

pub(crate) fn lindex(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let list = open(context, &arguments[1])?;
    let index = if list.is_empty() {
        0
    } else {
        integer(&arguments[2])?
    };
    Ok(values(
        context,
        &list,
        ranks::from_indexes(index, index, list.len()),
        End::Front,
    )?
    .pop()
    .into())
}

pub(crate) fn lrange(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let first = integer(&arguments[2])?;
    let last = integer(&arguments[3])?;
    let list = open(context, &arguments[1])?;
    values(
        context,
        &list,
        ranks::from_indexes(first, last, list.len()),
        End::Front,
    )
    .map(Reply::array)
}

pub(crate) fn lset(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut list = open(context, &arguments[1])?;
    ensure(!list.is_empty(), "no such key")?;
    let index = integer(&arguments[2])?;
    let old = ranks::from_indexes(index, index, list.len());
    ensure(!old.is_empty(), "index out of range")?;
    insert(context, &mut list, old.end, &arguments[3])?;
    list.remove_ranks(context, old)?;
    list.save(context).map(|()| Reply::OK)
}

pub(crate) fn ltrim(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let first = integer(&arguments[2])?;
    let last = integer(&arguments[3])?;
    let mut list = open(context, &arguments[1])?;
    let kept = Some(ranks::from_indexes(first, last, list.len()))
        .filter(|kept| !kept.is_empty())
        .unwrap_or(0..0);
    list.remove_ranks(context, kept.end..list.len())?;
    list.remove_ranks(context, 0..kept.start)?;
    list.save(context).map(|()| Reply::OK)
}

pub(crate) fn linsert(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let is_after = one_of(&arguments[2], &[("before", false), ("after", true)])?;
    let mut list = open(context, &arguments[1])?;
    let Some(pivot) = find(context, &list, &arguments[3], (1, u64::MAX), End::Front)?.pop() else {
        return Ok(Reply::Integer(if list.is_empty() { 0 } else { -1 }));
    };
    insert(
        context,
        &mut list,
        pivot + u64::from(is_after),
        &arguments[4],
    )?;
    let length = list.len();
    list.save(context).map(|()| length.into())
}

pub(crate) fn lrem(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let count = integer(&arguments[2])?;
    let mut list = open(context, &arguments[1])?;
    let mut found = find(
        context,
        &list,
        &arguments[3],
        (or_unlimited(count), u64::MAX),
        if count < 0 { End::Back } else { End::Front },
    )?;
    found.sort_unstable();
    for run in found.chunk_by(|one, next| one + 1 == *next).rev() {
        list.remove_ranks(context, run[0]..run[0] + run.len() as u64)?;
    }
    list.save(context).map(|()| found.len().into())
}

pub(crate) fn lpos(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut words = Words(&arguments[3..]);
    let mut rank = 1;
    let mut count = None;
    let mut looked_at = u64::MAX;
    while let Some(keyword) = words.keyword() {
        match (&*keyword, words.value()?) {
            ("rank", number) => rank = integer_between(number, -i64::MAX, i64::MAX)?,
            ("count", number) => {
                count = Some(or_unlimited(integer_at_least(
                    number,
                    0,
                    "COUNT can't be negative",
                )?))
            }
            ("maxlen", number) => {
                looked_at = or_unlimited(integer_at_least(number, 0, "MAXLEN can't be negative")?)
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
        context,
        &open(context, &arguments[1])?,
        &arguments[2],
        (skipped.saturating_add(count.unwrap_or(1)), looked_at),
        if rank < 0 { End::Back } else { End::Front },
    )?;
    let mut found = found.into_iter().skip(skipped as usize);
    Ok(if count.is_some() {
        Reply::array(found)
    } else {
        found.next().into()
    })
}

pub(crate) fn lmove(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    move_element(
        context,
        arguments,
        (one_of(&arguments[3], &ENDS)?, one_of(&arguments[4], &ENDS)?),
        arguments.get(5),
    )
}

pub(crate) fn rpoplpush(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    move_element(
        context,
        arguments,
        (End::Back, End::Front),
        arguments.get(3),
    )
}

fn move_element(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    (from, to): (End, End),
    timeout: Option<&Bytes>,
) -> Result<Reply> {
    let timeout = timeout.map(|text| timeout_ms(text)).transpose()?;
    let source = open(context, &arguments[1])?;
    let mut element = values(
        context,
        &source,
        ranks::take(0..source.len(), 1, from),
        End::Front,
    )?;
    if !element.is_empty() {
        // The push comes first, so that a list which is rotated never vanishes, and keeps its
        // expiry.
        push_all(context, &arguments[2], &element, to)?;
        pop(context, open(context, &arguments[1])?, 1, from)?;
    } else if let Some(timeout) = timeout {
        context.block(&arguments[1..2], ValueType::List, timeout);
    }
    Ok(element.pop().into())
}
