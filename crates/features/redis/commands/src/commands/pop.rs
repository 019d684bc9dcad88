//! Takes elements from the ends of lists and sorted sets.

use bytes::Bytes;
use cirrus_proto::v1::ValueType;

use super::list;
use super::members::{Members, ScoredMember};
use crate::arguments::{Words, integer_at_least, lower, one_of, pop_count, timeout_ms};
use crate::ranks::{self, End};
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result};

const SORTED_SET_ENDS: [(&str, End); 2] = [("min", End::Front), ("max", End::Back)];

/// `LPOP` and `RPOP`, each with `key [count]`
pub(crate) fn list(context: &mut Context<'_, '_>, arguments: &[Bytes], end: End) -> Result<Reply> {
    if arguments.len() > 3 {
        return Err(Error::arity(&lower(&arguments[0])));
    }
    let key = &arguments[1];
    let count = pop_count(&arguments[2..])?;

    let popped = pop(context, key, ValueType::List, count.unwrap_or(1), end)?;

    // Without a count, the reply is one element and not an array.
    let reply = match popped {
        Some(popped) if count.is_some() => Reply::Array(popped.into_replies()),
        Some(popped) => popped.into_replies().pop().into(),
        None if count.is_some() => Reply::NullArray,
        None => Reply::Null,
    };
    Ok(reply)
}

/// `ZPOPMIN` and `ZPOPMAX`, each with `key [count]`
pub(crate) fn sorted(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    end: End,
) -> Result<Reply> {
    let key = &arguments[1];
    let count = pop_count(&arguments[2..])?;

    let Some(popped) = pop(context, key, ValueType::Zset, count.unwrap_or(1), end)? else {
        return Ok(Reply::EMPTY);
    };

    // Even RESP3 has pairs only if a count was given.
    if context.resp3 && count.is_some() {
        return Ok(Reply::Array(popped.into_replies()));
    }
    let mut replies = Vec::new();
    popped.flatten_into(&mut replies);
    Ok(Reply::Array(replies))
}

/// `BLPOP`, `BRPOP`, `BZPOPMIN` and `BZPOPMAX`, each with `key [key ...] timeout`
pub(crate) fn blocking(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
    end: End,
) -> Result<Reply> {
    let timeout_index = arguments.len() - 1;
    let keys = &arguments[1..timeout_index];
    let timeout_ms = timeout_ms(&arguments[timeout_index])?;

    for key in keys {
        if let Some(popped) = pop(context, key, value_type, 1, end)? {
            let mut replies = vec![key.into()];
            popped.flatten_into(&mut replies);
            return Ok(Reply::Array(replies));
        }
    }
    Ok(context.block(keys, value_type, timeout_ms))
}

/// `LMPOP numkeys key [key ...] <LEFT | RIGHT> [COUNT count]` and
/// `ZMPOP numkeys key [key ...] <MIN | MAX> [COUNT count]`
pub(crate) fn many(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    let command = MultiPop::parse(&arguments[1..], value_type)?;
    let reply = command.run(context)?;
    Ok(reply.unwrap_or(Reply::NullArray))
}

/// `BLMPOP timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]` and
/// `BZMPOP timeout numkeys key [key ...] <MIN | MAX> [COUNT count]`
pub(crate) fn many_blocking(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
    value_type: ValueType,
) -> Result<Reply> {
    // The timeout is the first argument, but the last to be checked.
    let command = MultiPop::parse(&arguments[2..], value_type)?;
    let timeout_ms = timeout_ms(&arguments[1])?;

    match command.run(context)? {
        Some(reply) => Ok(reply),
        None => Ok(context.block(command.keys, value_type, timeout_ms)),
    }
}

/// A parsed LMPOP or ZMPOP.
struct MultiPop<'a> {
    keys: &'a [Bytes],
    value_type: ValueType,
    end: End,
    count: u64,
}

impl<'a> MultiPop<'a> {
    /// The words begin with the number of keys.
    fn parse(words: &'a [Bytes], value_type: ValueType) -> Result<MultiPop<'a>> {
        let key_count = integer_at_least(&words[0], 1, "numkeys should be greater than 0")?;
        let mut words = Words(&words[1..]);
        let keys = words.values(key_count as usize)?;

        let ends = match value_type {
            ValueType::List => &list::ENDS,
            _ => &SORTED_SET_ENDS,
        };
        let end = one_of(words.value()?, ends)?;

        let count = if words.accept("count") {
            integer_at_least(words.value()?, 1, "count should be greater than 0")?
        } else {
            1
        };
        words.expect_end()?;

        Ok(MultiPop {
            keys,
            value_type,
            end,
            count: count as u64,
        })
    }

    /// Pops from the first key that exists; `None` if all are missing.
    fn run(&self, context: &mut Context<'_, '_>) -> Result<Option<Reply>> {
        for key in self.keys {
            if let Some(popped) = pop(context, key, self.value_type, self.count, self.end)? {
                let elements = Reply::Array(popped.into_replies());
                return Ok(Some(Reply::pair(key, elements)));
            }
        }
        Ok(None)
    }
}

/// What was taken from a key, beginning with the outermost element.
enum Popped {
    List(Vec<Bytes>),
    SortedSet(Vec<ScoredMember>),
}

impl Popped {
    /// Returns one reply for each element. That of a member is a pair with its score.
    fn into_replies(self) -> Vec<Reply> {
        match self {
            Popped::List(elements) => elements.into_iter().map(Reply::from).collect(),
            Popped::SortedSet(members) => members
                .into_iter()
                .map(|member| Reply::pair(member.name, member.score))
                .collect(),
        }
    }

    /// Appends the elements, or the members and their scores in turn.
    fn flatten_into(self, replies: &mut Vec<Reply>) {
        match self {
            Popped::List(elements) => replies.extend(elements.into_iter().map(Reply::from)),
            Popped::SortedSet(members) => {
                for member in members {
                    replies.push(member.name.into());
                    replies.push(member.score.into());
                }
            }
        }
    }
}

/// Takes up to `count` elements from one end of a list or a sorted set; `None` if the key is
/// missing.
fn pop(
    context: &mut Context<'_, '_>,
    key: &[u8],
    value_type: ValueType,
    count: u64,
    end: End,
) -> Result<Option<Popped>> {
    let tree = Tree::open(context, key, value_type)?;
    if tree.is_empty() {
        return Ok(None);
    }

    if value_type == ValueType::List {
        let elements = list::pop(context, tree, count, end)?;
        return Ok(Some(Popped::List(elements)));
    }

    let mut set = Members::from_tree(tree);
    let taken = ranks::take(0..set.len(), count, end);
    let members = set.range(context, taken.clone(), end)?;
    set.remove_range(context, taken)?;
    set.save(context)?;
    Ok(Some(Popped::SortedSet(members)))
}
