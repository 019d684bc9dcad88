//! Merges a database's delta into its other pages, part by part.
//!
//! Invariants:
//! - A merge changes no contents, so the database keeps its generation.
//! - No part runs while a transaction across shards has locked the user. Each part writes the
//!   entry, so that a read without locks notices it.
//! - A delta's set is retired from the start. So a sweep finds it, and deletes what is left of it
//!   if the database is removed or replaced first.

use cirrus_kv::Transaction;
use cirrus_kv::page_sets::PART_BYTES;
use cirrus_kv::tables::database_pages::{delta_of, pages_of};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredDatabase, SweepOutcome, Table};
use prost::Message as _;

use crate::DatabaseId;
use crate::storage::keys::{entry_key, page_key, page_prefix};
use crate::storage::page;
use crate::storage::stored::entry;

/// Merges the next part of a database's delta, if it has one. Each page counts as a removed key.
///
/// # Errors
/// `INTERNAL` if one of its pages is missing.
pub fn merge_delta(
    transaction: &mut Transaction<'_>,
    id: &DatabaseId,
) -> Result<SweepOutcome, Failure> {
    let Some(mut entry) = entry(transaction, id)? else {
        return Ok(SweepOutcome::default());
    };
    let Some(delta) = entry.delta.take() else {
        return Ok(SweepOutcome::default());
    };
    let from_prefix = page_prefix(id, delta.page_set);
    let to_prefix = page_prefix(id, entry.page_set);

    // The last pages go first, so that the bitmap shrinks.
    let pages_max = pages_per_part(transaction, &entry, &from_prefix);
    let mut numbers = pages_of(&delta);
    let mut removed = 0;
    for number in numbers.by_ref().rev().take(pages_max) {
        let from = page_key(&from_prefix, number);
        let to = page_key(&to_prefix, number);
        match transaction.read(Table::Objects, &from)? {
            Some(stored) => transaction.write(Table::Objects, to, stored)?,
            // The database has shrunk since. The page's old contents must go, too.
            None if number > entry.page_count => transaction.remove(Table::Objects, to)?,
            None => return Err(page::damaged(number, "missing")),
        }
        transaction.remove(Table::Objects, from)?;
        removed += 1;
    }

    entry.delta = delta_of(delta.page_set, numbers);
    entry.is_from_merge = true;
    let stored = entry.encode_to_vec().into();
    transaction.write(Table::Objects, entry_key(id).into(), stored)?;

    Ok(SweepOutcome {
        removed,
        more: entry.delta.is_some(),
    })
}

/// Returns how many pages one part moves: at least one. Half of the write set's room is left to the
/// entry, and to the rest of a sweep.
fn pages_per_part(transaction: &Transaction<'_>, entry: &StoredDatabase, prefix: &[u8]) -> usize {
    let limit_bytes = transaction.limits().write_set_bytes;
    let room_bytes = limit_bytes.saturating_sub(transaction.write_set_bytes());
    let part_bytes = PART_BYTES.min(room_bytes / 2);

    let key_bytes = prefix.len() + size_of::<u32>();
    let bytes_per_page = entry.page_bytes as usize + page::HEADER_BYTES + 2 * key_bytes;
    (part_bytes / bytes_per_page).max(1)
}
