//! Tokyo Tyrant's stash in a cluster with several shards, whose leaders share no memory.
//!
//! It is stored like the timers of the user [`USER`]. So a call in any shard locks it and reads it
//! like any user's data, and clients never see it.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::{Failure, Reason};

use crate::tables::database_keys::past;
use crate::tables::stash_keys::{entries_prefix, entry_key, size_key};
use crate::{Transaction, Visit, check_key};

pub use crate::tables::stash_keys::USER;

/// Number of bytes that each entry adds to the size of a stash, in addition to its key and value.
const ENTRY_BYTES: usize = 64;

/// Returns the bytes that an entry adds to the size of a stash, whether that is stored or in
/// memory.
pub fn cost(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ENTRY_BYTES
}

/// Returns a key's value.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn get(tx: &Transaction<'_>, key: &[u8]) -> Result<Option<Bytes>, Failure> {
    if key.len() > tx.limits().key_bytes {
        Ok(None)
    } else {
        tx.read(Table::Objects, &entry_key(key))
    }
}

/// Stores a value, or removes the key. Returns whether it had a value.
///
/// # Errors
/// KEY_TOO_LARGE; WRITE_SET_TOO_LARGE, also if the stash would be larger than a write set, so that
/// one call can always empty it. Nothing has changed then.
pub fn set(tx: &mut Transaction<'_>, key: &[u8], value: Option<Bytes>) -> Result<bool, Failure> {
    let old = get(tx, key)?;
    let [removed, added] =
        [&old, &value].map(|value| value.as_ref().map_or(0, |value| cost(key, value)));
    let before = tx
        .read(Table::Objects, &size_key())?
        .and_then(|size| size.first_chunk().copied())
        .map_or(0, u64::from_be_bytes);
    let size = (before as usize).saturating_sub(removed) + added;
    let limit = tx.limits().write_set_bytes;
    match value {
        Some(_) if key.len() > tx.limits().key_bytes => check_key(key, tx.limits())?,
        Some(_) if size > limit => {
            return Err(Failure::too_large(
                Reason::WriteSetTooLarge,
                "stash",
                size,
                limit,
            ));
        }
        Some(value) => tx.write(Table::Objects, entry_key(key), value)?,
        None if old.is_some() => tx.remove(Table::Objects, entry_key(key))?,
        None => return Ok(false),
    }
    tx.write_unlimited(
        Table::Objects,
        size_key(),
        (size > 0).then(|| Bytes::copy_from_slice(&(size as u64).to_be_bytes())),
    );
    Ok(old.is_some())
}

/// Visits the pairs after a key, or all of them, in byte order.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn scan(tx: &Transaction<'_>, after: Option<&[u8]>, visit: Visit<'_>) -> Result<(), Failure> {
    let prefix = entries_prefix();
    let start = after.map_or_else(
        || prefix.clone(),
        |after| [&prefix[..], after, &[0]].concat(),
    );
    tx.scan_table(
        Table::Objects,
        &start,
        Some(&past(&prefix)),
        &mut |key, value| {
            key.strip_prefix(&prefix[..])
                .map_or(ControlFlow::Break(()), |key| visit(key, value))
        },
    )
}
