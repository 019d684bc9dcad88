//! Takes elements from the ends of lists and sorted sets.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::list;
use super::members::SortedSet;
use crate::arguments::{Words, integer_at_least, lower, one_of, pop_count, timeout_ms};
use crate::error::ensure;
use crate::ranks::{self, End};
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result};

/// Returns a list's elements, or a sorted set's members in pairs with their scores; `None` if the
/// key is missing.
fn pop(
    context: &mut Context<'_, '_>,
    key: &[u8],
    value_type: ValueType,
    count: u64,
    end: End,
) -> Result<Option<Vec<Reply>>> {
    let tree = Tree::open(context, key, value_type)?;
    if tree.is_empty() {
        return Ok(None);
    }
    if value_type == ValueType::List {
        return Ok(Some(
            list::pop(context, tree, count, end)?
                .into_iter()
                .map(Reply::from)
                .collect(),
        ));
    }
    let mut zset = SortedSet::from_tree(tree);
    let taken = ranks::take(0..zset.len(), count, end);
    let popped = zset.range(context, taken.clone(), end)?;
    zset.remove_range(context, taken)?;
    zset.save(context).map(|()| {
        Some(
            popped
                .into_iter()
                .map(|member| Reply::pair(member.name, member.score))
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

pub(crate) fn list(context: &mut Context<'_, '_>, arguments: &[Bytes], end: End) -> Result<Reply> {
    Ok(match arguments {
        [_, key] => pop(context, key, ValueType::List, 1, end)?
            .and_then(|mut popped| popped.pop())
            .into(),
        [_, key, count] => pop(context, key, ValueType::List, pop_count(count)?, end)?
            .map_or(Reply::NullArray, Reply::Array),
        _ => return Err(Error::arity(&lower(&arguments[0]))),
    })
}

pub(crate) fn sorted(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    end: End,
) -> Result<Reply> {
    ensure(arguments.len() <= 3, "syntax error")?;
    let popped = pop(
        context,
        &arguments[1],
        ValueType::Zset,
        arguments.get(2).map_or(Ok(1), pop_count)?,
        end,
    )?
    .unwrap_or_default();
    Ok(if context.resp3 && arguments.len() == 3 {
        Reply::Array(popped)
    } else {
        Reply::array(flattened(popped))
    })
}

pub(crate) fn blocking(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
    end: End,
) -> Result<Reply> {
    let keys = &arguments[1..arguments.len() - 1];
    let timeout = timeout_ms(&arguments[arguments.len() - 1])?;
    for key in keys {
        if let Some(popped) = pop(context, key, value_type, 1, end)? {
            return Ok(Reply::array(
                [key.into()].into_iter().chain(flattened(popped)),
            ));
        }
    }
    Ok(context.block(keys, value_type, timeout))
}

/// LMPOP and ZMPOP.
pub(crate) fn many(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    pop_many(context, &arguments[1..], None, value_type)
}

/// BLMPOP and BZMPOP.
pub(crate) fn many_blocking(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    pop_many(context, &arguments[2..], Some(&arguments[1]), value_type)
}

/// The words begin with the number of keys.
fn pop_many(
    context: &mut Context<'_, '_>,
    words: &[Bytes],
    timeout: Option<&Bytes>,
    value_type: ValueType,
) -> Result<Reply> {
    let key_count = integer_at_least(&words[0], 1, "numkeys should be greater than 0")?;
    let mut words = Words(&words[1..]);
    let keys = words.values(key_count as usize)?;
    let end = one_of(
        words.value()?,
        if value_type == ValueType::List {
            &list::ENDS
        } else {
            &[("min", End::Front), ("max", End::Back)]
        },
    )?;
    let count = if words.accept("count") {
        integer_at_least(words.value()?, 1, "count should be greater than 0")?
    } else {
        1
    };
    words.expect_end()?;
    let timeout = timeout.map(|text| timeout_ms(text)).transpose()?;
    for key in keys {
        if let Some(popped) = pop(context, key, value_type, count as u64, end)? {
            return Ok(Reply::pair(key, Reply::Array(popped)));
        }
    }
    Ok(timeout.map_or(Reply::NullArray, |timeout| {
        context.block(keys, value_type, timeout)
    }))
}
