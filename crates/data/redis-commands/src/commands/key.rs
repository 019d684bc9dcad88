//! Commands for keys of any type.

use bytes::Bytes;

use crate::arguments::Words;
use crate::error::ensure;
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result, names};

pub(crate) fn del(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    args[1..]
        .iter()
        .map(|key| cx.delete(key).map(u64::from))
        .sum::<Result<u64>>()
        .map(Reply::from)
}

pub(crate) fn exists(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    args[1..]
        .iter()
        .map(|key| Ok(u64::from(cx.get(key)?.is_some())))
        .sum::<Result<u64>>()
        .map(Reply::from)
}

pub(crate) fn value_type(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(Reply::status(
        cx.get(&args[1])?
            .map_or("none", |value| value.value_type().name()),
    ))
}

pub(crate) fn encoding(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    Ok(cx
        .get(&args[2])?
        .map(|value| {
            if value.collection.is_some() {
                "btree"
            } else {
                "raw"
            }
        })
        .into())
}

/// Copies or moves a value between stored keys. Returns false if the source is missing, or the
/// destination may not be replaced.
fn transfer(
    cx: &mut Context<'_, '_>,
    from: Bytes,
    to: Bytes,
    replaces: bool,
    is_move: bool,
) -> Result<bool> {
    ensure(from != to, "source and destination objects are the same")?;
    let (Some(value), true) = (cx.read(&from)?, cx.read(&to)?.is_none() || replaces) else {
        return Ok(false);
    };
    match Tree::of(from.clone(), value.clone()) {
        Some(tree) => tree.save_as(cx, to, is_move)?,
        None => cx.write(to, Some(value))?,
    }
    if is_move {
        cx.write(from, None)?;
    }
    Ok(true)
}

pub(crate) fn rename(cx: &mut Context<'_, '_>, args: &[Bytes], replaces: bool) -> Result<Reply> {
    ensure(cx.get(&args[1])?.is_some(), "no such key")?;
    let has_moved = args[1] != args[2]
        && transfer(
            cx,
            cx.stored_key(&args[1]),
            cx.stored_key(&args[2]),
            replaces,
            true,
        )?;
    Ok(if replaces {
        Reply::OK
    } else {
        has_moved.into()
    })
}

pub(crate) fn move_to_database(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    ensure(!cx.prefix.is_empty(), "MOVE is not allowed in cluster mode")?;
    let to = names::stored(&names::select(&cx.prefix, &args[2])?, &args[1]);
    transfer(cx, cx.stored_key(&args[1]), to, false, true).map(Reply::from)
}

pub(crate) fn copy(cx: &mut Context<'_, '_>, args: &[Bytes]) -> Result<Reply> {
    let mut words = Words(&args[3..]);
    let mut prefix = cx.prefix.clone();
    let mut replaces = false;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "replace" => replaces = true,
            "db" => prefix = names::select(&prefix, words.value()?)?,
            _ => return Err(Error::SYNTAX),
        }
    }
    transfer(
        cx,
        cx.stored_key(&args[1]),
        names::stored(&prefix, &args[2]),
        replaces,
        false,
    )
    .map(Reply::from)
}
