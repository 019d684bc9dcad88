//! Tokyo Tyrant's stash, which the calls of all shards share.
//!
//! It is stored like the timers of the user [`USER`]. So a call in any shard locks it and reads it
//! like any user's data, and clients never see it.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};

use crate::tables::database_keys::past;
pub use crate::tables::stash_keys::USER;
use crate::tables::stash_keys::{entries_prefix, entry_key, size_key};
use crate::{Transaction, Visit, check_key};

/// Number of bytes that each entry adds to the size of a stash, in addition to its key and value.
const ENTRY_BYTES: usize = 64;

/// Returns the bytes that an entry adds to the size of a stash.
fn cost(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + ENTRY_BYTES
}

/// Returns a key's value.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn get(transaction: &Transaction<'_>, key: &[u8]) -> Result<Option<Bytes>, Failure> {
    // `set` refuses such a key, so it has no value.
    if key.len() > transaction.limits().key_bytes {
        return Ok(None);
    }
    transaction.read(Table::Objects, &entry_key(key))
}

/// Stores a value, or removes the key. Returns whether it had a value.
///
/// # Errors
/// KEY_TOO_LARGE; WRITE_SET_TOO_LARGE, also if the stash would be larger than a write set, so that
/// one call can always empty it. Nothing has changed then.
pub fn set(
    transaction: &mut Transaction<'_>,
    key: &[u8],
    value: Option<Bytes>,
) -> Result<bool, Failure> {
    let old_value = get(transaction, key)?;
    let removed_bytes = old_value.as_ref().map_or(0, |old| cost(key, old));
    let added_bytes = value.as_ref().map_or(0, |new| cost(key, new));
    let size_bytes = read_size(transaction)?.saturating_sub(removed_bytes) + added_bytes;

    match value {
        Some(value) => {
            check_limits(key, size_bytes, transaction.limits())?;
            transaction.write(Table::Objects, entry_key(key), value)?;
        }
        None if old_value.is_some() => transaction.remove(Table::Objects, entry_key(key))?,
        None => return Ok(false),
    }

    write_size(transaction, size_bytes);
    Ok(old_value.is_some())
}

/// Checks a key that is about to be stored, and the size that the stash would then have.
fn check_limits(key: &[u8], size_bytes: usize, limits: &Limits) -> Result<(), Failure> {
    // `check_key` alone would also refuse the empty key, which the stash allows.
    if key.len() > limits.key_bytes {
        return check_key(key, limits);
    }
    Failure::check_size(
        Reason::WriteSetTooLarge,
        "stash",
        size_bytes,
        limits.write_set_bytes,
    )
}

/// Returns the size of the stash, in bytes.
fn read_size(transaction: &Transaction<'_>) -> Result<usize, Failure> {
    let stored = transaction.read(Table::Objects, &size_key())?;
    let encoded = stored.and_then(|stored| stored.first_chunk().copied());
    Ok(encoded.map_or(0, u64::from_be_bytes) as usize)
}

/// Stores the size of the stash. An empty stash has no such record.
fn write_size(transaction: &mut Transaction<'_>, size_bytes: usize) {
    let stored = if size_bytes == 0 {
        None
    } else {
        Some(Bytes::copy_from_slice(&(size_bytes as u64).to_be_bytes()))
    };
    transaction.write_unlimited(Table::Objects, size_key(), stored);
}

/// Visits the pairs after a key, or all of them, in byte order.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn scan(
    transaction: &Transaction<'_>,
    after: Option<&[u8]>,
    visit: Visit<'_>,
) -> Result<(), Failure> {
    let prefix = entries_prefix();
    let start = match after {
        // No key lies between a key and the same one followed by a zero byte.
        Some(after) => [&prefix[..], after, &[0]].concat(),
        None => prefix.clone(),
    };
    let end = past(&prefix);

    let mut visit_entry = |entry_key: &[u8], value: &[u8]| {
        let Some(key) = entry_key.strip_prefix(&prefix[..]) else {
            return ControlFlow::Break(());
        };
        visit(key, value)
    };
    transaction.scan_table(Table::Objects, &start, Some(&end), &mut visit_entry)
}
