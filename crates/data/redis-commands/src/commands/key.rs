//! Commands for keys of any type.

use bytes::Bytes;

use crate::arguments::Words;
use crate::error::ensure;
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result, names};

pub(crate) fn del(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    arguments[1..]
        .iter()
        .map(|key| context.delete(key).map(u64::from))
        .sum::<Result<u64>>()
        .map(Reply::from)
}

pub(crate) fn exists(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    arguments[1..]
        .iter()
        .map(|key| Ok(u64::from(context.get(key)?.is_some())))
        .sum::<Result<u64>>()
        .map(Reply::from)
}

pub(crate) fn value_type(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(Reply::status(
        context
            .get(&arguments[1])?
            .map_or("none", |value| value.value_type().name()),
    ))
}

pub(crate) fn encoding(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    Ok(context
        .get(&arguments[2])?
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
    context: &mut Context<'_, '_>,
    from: Bytes,
    to: Bytes,
    replaces: bool,
    is_move: bool,
) -> Result<bool> {
    ensure(from != to, "source and destination objects are the same")?;
    let (Some(value), true) = (
        context.read_stored(&from)?,
        context.read_stored(&to)?.is_none() || replaces,
    ) else {
        return Ok(false);
    };
    match Tree::from_value(from.clone(), value.clone()) {
        Some(tree) if is_move => tree.move_to(context, to)?,
        Some(tree) => tree.copy_to(context, to)?,
        None => context.write_stored(to, Some(value))?,
    }
    if is_move {
        context.write_stored(from, None)?;
    }
    Ok(true)
}

pub(crate) fn rename(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    rename_key(context, arguments, true)
}

pub(crate) fn renamenx(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    rename_key(context, arguments, false)
}

fn rename_key(context: &mut Context<'_, '_>, arguments: &[Bytes], replaces: bool) -> Result<Reply> {
    ensure(context.get(&arguments[1])?.is_some(), "no such key")?;
    let has_moved = arguments[1] != arguments[2]
        && transfer(
            context,
            context.stored_key(&arguments[1]),
            context.stored_key(&arguments[2]),
            replaces,
            true,
        )?;
    Ok(if replaces {
        Reply::OK
    } else {
        has_moved.into()
    })
}

pub(crate) fn move_to_database(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
) -> Result<Reply> {
    ensure(
        !context.prefix.is_empty(),
        "MOVE is not allowed in cluster mode",
    )?;
    let to = names::stored(
        &names::select(&context.prefix, &arguments[2])?,
        &arguments[1],
    );
    transfer(context, context.stored_key(&arguments[1]), to, false, true).map(Reply::from)
}

pub(crate) fn copy(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut words = Words(&arguments[3..]);
    let mut prefix = context.prefix.clone();
    let mut replaces = false;
    while let Some(keyword) = words.keyword() {
        match &*keyword {
            "replace" => replaces = true,
            "db" => prefix = names::select(&prefix, words.value()?)?,
            _ => return Err(Error::SYNTAX),
        }
    }
    transfer(
        context,
        context.stored_key(&arguments[1]),
        names::stored(&prefix, &arguments[2]),
        replaces,
        false,
    )
    .map(Reply::from)
}
