//! Commands for keys of any type.

use bytes::Bytes;

use crate::arguments::Words;
use crate::error::ensure;
use crate::tree::Tree;
use crate::{Context, Error, Reply, Result, names};

/// `DEL key [key ...]` and `UNLINK key [key ...]`
pub(crate) fn del(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut deleted_count: u64 = 0;
    for key in &arguments[1..] {
        let existed = context.delete(key)?;
        deleted_count += u64::from(existed);
    }
    Ok(deleted_count.into())
}

/// `EXISTS key [key ...]` and `TOUCH key [key ...]`
pub(crate) fn exists(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let mut existing_count: u64 = 0;
    for key in &arguments[1..] {
        if context.get(key)?.is_some() {
            existing_count += 1;
        }
    }
    Ok(existing_count.into())
}

/// `TYPE key`
pub(crate) fn value_type(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let type_name = match context.get(&arguments[1])? {
        Some(value) => value.value_type().name(),
        None => "none",
    };
    Ok(Reply::status(type_name))
}

/// `OBJECT ENCODING key`
pub(crate) fn encoding(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let Some(value) = context.get(&arguments[2])? else {
        return Ok(Reply::Null);
    };

    let encoding = match value.collection {
        Some(_) => "btree",
        None => "raw",
    };
    Ok(encoding.into())
}

/// `RENAME key newkey`
pub(crate) fn rename(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    rename_key(context, &arguments[1], &arguments[2], OnConflict::Replace)?;
    Ok(Reply::OK)
}

/// `RENAMENX key newkey`
pub(crate) fn renamenx(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let has_moved = rename_key(context, &arguments[1], &arguments[2], OnConflict::Skip)?;
    Ok(has_moved.into())
}

/// Returns whether the value has moved.
fn rename_key(
    context: &mut Context<'_, '_>,
    key: &[u8],
    new_key: &[u8],
    on_conflict: OnConflict,
) -> Result<bool> {
    ensure(context.get(key)?.is_some(), "no such key")?;

    // Unlike in MOVE and COPY, it is no error if both keys are the same.
    if key == new_key {
        return Ok(false);
    }

    let transfer = Transfer {
        mode: TransferMode::Move,
        source: context.stored_key(key),
        destination: context.stored_key(new_key),
        on_conflict,
    };
    transfer.run(context)
}

/// `MOVE key db`
pub(crate) fn move_to_database(
    context: &mut Context<'_, '_>,
    arguments: &[Bytes],
) -> Result<Reply> {
    let key = &arguments[1];
    ensure(
        !context.prefix.is_empty(),
        "MOVE is not allowed in cluster mode",
    )?;
    let destination_prefix = names::select(&context.prefix, &arguments[2])?;

    let transfer = Transfer {
        mode: TransferMode::Move,
        source: context.stored_key(key),
        destination: names::stored(&destination_prefix, key),
        on_conflict: OnConflict::Skip,
    };
    let has_moved = transfer.run(context)?;
    Ok(has_moved.into())
}

/// `COPY source destination [DB destination-db] [REPLACE]`
pub(crate) fn copy(context: &mut Context<'_, '_>, arguments: &[Bytes]) -> Result<Reply> {
    let options = CopyOptions::parse(&arguments[3..], &context.prefix)?;

    let transfer = Transfer {
        mode: TransferMode::Copy,
        source: context.stored_key(&arguments[1]),
        destination: names::stored(&options.destination_prefix, &arguments[2]),
        on_conflict: options.on_conflict,
    };
    let has_copied = transfer.run(context)?;
    Ok(has_copied.into())
}

/// What follows the keys in COPY.
struct CopyOptions {
    destination_prefix: Bytes,
    on_conflict: OnConflict,
}

impl CopyOptions {
    fn parse(words: &[Bytes], source_prefix: &Bytes) -> Result<CopyOptions> {
        let mut options = CopyOptions {
            destination_prefix: source_prefix.clone(),
            on_conflict: OnConflict::Skip,
        };

        let mut words = Words(words);
        while let Some(keyword) = words.keyword() {
            match keyword.as_str() {
                "replace" => options.on_conflict = OnConflict::Replace,
                "db" => {
                    let index = words.value()?;
                    options.destination_prefix = names::select(&options.destination_prefix, index)?;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }
}

/// A copy or a move of a value, with its expiry, from one stored key to another.
struct Transfer {
    mode: TransferMode,
    source: Bytes,
    destination: Bytes,
    on_conflict: OnConflict,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TransferMode {
    Copy,
    Move,
}

/// What a transfer does if its destination exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnConflict {
    Replace,
    Skip,
}

impl Transfer {
    /// Returns false if the source is missing, or the destination may not be replaced.
    fn run(self, context: &mut Context<'_, '_>) -> Result<bool> {
        ensure(
            self.source != self.destination,
            "source and destination objects are the same",
        )?;

        let source_value = context.read_stored(&self.source)?;
        let destination_exists = context.read_stored(&self.destination)?.is_some();
        let Some(value) = source_value else {
            return Ok(false);
        };
        if destination_exists && self.on_conflict == OnConflict::Skip {
            return Ok(false);
        }

        match Tree::from_value(self.source.clone(), value.clone()) {
            Some(tree) => match self.mode {
                TransferMode::Copy => tree.copy_to(context, self.destination)?,
                TransferMode::Move => tree.move_to(context, self.destination)?,
            },
            None => context.write_stored(self.destination, Some(value))?,
        }

        if self.mode == TransferMode::Move {
            context.write_stored(self.source, None)?;
        }
        Ok(true)
    }
}
