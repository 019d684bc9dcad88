//! Takes elements from the ends of lists and sorted sets.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::list;
use super::members::Members;
use crate::arguments::{Words, at_least, either, lower, pop_count, take, timeout_ms};
use crate::error::ensure;
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result};

/// Returns a list's elements, or a sorted set's members in pairs with their scores; `None` if the
/// key is missing.
fn pop(
    cx: &mut Context<'_, '_>,
    key: &[u8],
    value_type: ValueType,
    count: u64,
    at_back: bool,
) -> Result<Option<Vec<Reply>>> {
    let tree = Tree::open(cx, key, value_type)?;
    if tree.is_empty() {
        return Ok(None);
    }
    if value_type == ValueType::List {
        return Ok(Some(
            list::pop(cx, tree, count, at_back)?
                .into_iter()
                .map(Reply::from)
                .collect(),
        ));
    }
    let mut zset = Members(tree);
    let taken = take(0..zset.len(), count, at_back);
    let popped = zset.ranked(cx, taken.clone(), at_back)?;
    zset.remove_ranked(cx, taken)?;
    zset.0.save(cx).map(|()| {
        Some(
            popped
                .into_iter()
                .map(|(member, score)| Reply::pair(member, score))
                .collect(),
        )
    })
}

fn flattened(popped: Vec<Reply>) -> impl Iterator<Item = Reply> {
    popped.into_iter().flat_map(|one| {
        if let Reply::Array(pair) = one {
            pair
        } else {
            vec![one]
        }
    })
}

pub(crate) fn list(cx: &mut Context<'_, '_>, args: &[Bytes], at_back: bool) -> Result<Reply> {
    Ok(match args {
        [_, key] => pop(cx, key, ValueType::List, 1, at_back)?
            .and_then(|mut popped| popped.pop())
            .into(),
        [_, key, count] => pop(cx, key, ValueType::List, pop_count(count)?, at_back)?
            .map_or(Reply::NullArray, Reply::Array),
        _ => return Err(Error::arity(&lower(&args[0]))),
    })
}

pub(crate) fn sorted(cx: &mut Context<'_, '_>, args: &[Bytes], at_back: bool) -> Result<Reply> {
    ensure(args.len() <= 3, "syntax error")?;
    let popped = pop(
        cx,
        &args[1],
        ValueType::Zset,
        args.get(2).map_or(Ok(1), pop_count)?,
        at_back,
    )?
    .unwrap_or_default();
    Ok(if cx.resp3 && args.len() == 3 {
        Reply::Array(popped)
    } else {
        Reply::array(flattened(popped))
    })
}

pub(crate) fn blocking(
    cx: &mut Context<'_, '_>,
    args: &[Bytes],
    value_type: ValueType,
    at_back: bool,
) -> Result<Reply> {
    let keys = &args[1..args.len() - 1];
    let timeout = timeout_ms(&args[args.len() - 1])?;
    for key in keys {
        if let Some(popped) = pop(cx, key, value_type, 1, at_back)? {
            return Ok(Reply::array(
                [key.into()].into_iter().chain(flattened(popped)),
            ));
        }
    }
    Ok(cx.block(keys, value_type, timeout))
}

/// LMPOP, ZMPOP and their blocking forms. The words begin with the number of keys.
pub(crate) fn many(
    cx: &mut Context<'_, '_>,
    words: &[Bytes],
    timeout: Option<&Bytes>,
    value_type: ValueType,
) -> Result<Reply> {
    let key_count = at_least(&words[0], 1, "numkeys should be greater than 0")?;
    let mut words = Words(&words[1..]);
    let keys = words.values(key_count as usize)?;
    let at_back = either(
        words.value()?,
        if value_type == ValueType::List {
            list::ENDS
        } else {
            ["min", "max"]
        },
    )?;
    let count = if words.skip("count") {
        at_least(words.value()?, 1, "count should be greater than 0")?
    } else {
        1
    };
    words.end()?;
    let timeout = timeout.map(|text| timeout_ms(text)).transpose()?;
    for key in keys {
        if let Some(popped) = pop(cx, key, value_type, count as u64, at_back)? {
            return Ok(Reply::pair(key, Reply::Array(popped)));
        }
    }
    Ok(timeout.map_or(Reply::NullArray, |timeout| {
        cx.block(keys, value_type, timeout)
    }))
}
