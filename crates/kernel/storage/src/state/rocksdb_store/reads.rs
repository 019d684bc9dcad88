//! Reads of single keys, and scans of a snapshot.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use cirrus_proto::merge::Direction;
use rocksdb::{ColumnFamily, DB, DBRawIterator, ErrorKind, ReadOptions, ReadTier};

use super::{RocksDbStore, column_family};
use crate::StorageError;
use crate::state::Visit;
use crate::state::empty_ranges::{TOMBSTONES_MAX, Unvisited};
use crate::state::store::{InMemory, StoreScan, StoreSnapshot};

/// After giving up among tombstones, a scan steps over this many times as many.
const TOMBSTONES_STEP: usize = 16;

pub(super) struct Snapshot<'store> {
    pub(super) store: &'store RocksDbStore,
    pub(super) snapshot: rocksdb::Snapshot<'store>,
}

impl StoreSnapshot for Snapshot<'_> {
    fn get(&self, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        get(&self.store.db, table, key, &self.options())
    }

    fn get_in_memory(&self, table: &str, key: &[u8]) -> Result<InMemory, StorageError> {
        get_in_memory(&self.store.db, table, key, self.options())
    }

    fn scan(&self, scan: &StoreScan<'_>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        if self.store.files_pile_up.load(Ordering::Relaxed) {
            self.store.borrow_for_scan(scan.table)?;
        }

        let db = &self.store.db;
        let table = column_family(db, scan.table)?;

        // The scan reports long runs of tombstones, so that later scans can skip them. RocksDB does
        // not count them for us, but it fails with `Incomplete` after skipping `skipped_max` of
        // them. The scan then resumes after the last visited key with a higher limit. The last
        // limit that was exceeded is a lower bound on their number.
        let direction = scan.direction;
        let mut unvisited = Unvisited::new(direction, scan.start, scan.end);
        let mut tombstones_min = 0;
        loop {
            let skipped_max = TOMBSTONES_MAX.max(tombstones_min * TOMBSTONES_STEP);
            let mut options = self.options();
            options.fill_cache(scan.fills_cache);
            options.set_max_skippable_internal_keys(skipped_max as u64);
            let iterator = seek(
                db,
                table,
                options,
                direction,
                unvisited.start(),
                unvisited.end(),
            );

            let has_given_up_before = tombstones_min > 0;
            if has_given_up_before && iterator.status().is_ok() {
                // This seek has got past the tombstones.
                unvisited.report_gap(iterator.key(), tombstones_min, scan.note_empty);
            }

            let scanned = visit_all(iterator, direction, &mut |key, value| {
                unvisited.pass(key);
                visit(key, value)
            });
            match scanned {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Incomplete => tombstones_min = skipped_max,
                Err(error) => return Err(StorageError::blocks("scan the state")(error)),
            }
        }
    }
}

impl Snapshot<'_> {
    pub(super) fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options
    }
}

pub(super) fn get(
    db: &DB,
    table: &str,
    key: &[u8],
    options: &ReadOptions,
) -> Result<Option<Bytes>, StorageError> {
    // Use a pinned value, so that it is copied only once, from the block or memtable to the result.
    let value = db
        .get_pinned_cf_opt(column_family(db, table)?, key, options)
        .map_err(StorageError::blocks("read the state"))?;
    Ok(value.map(|value| Bytes::copy_from_slice(&value)))
}

#[inline]
pub(super) fn get_in_memory(
    db: &DB,
    table: &str,
    key: &[u8],
    mut options: ReadOptions,
) -> Result<InMemory, StorageError> {
    options.set_read_tier(ReadTier::BlockCache);
    match db.get_pinned_cf_opt(column_family(db, table)?, key, &options) {
        Ok(value) => Ok(InMemory::Found(
            value.map(|value| Bytes::copy_from_slice(&value)),
        )),
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(InMemory::Unknown),
        Err(error) => Err(StorageError::blocks("read the state")(error)),
    }
}

/// Returns an iterator at the first key that a scan of `start <= key < end` visits.
pub(super) fn seek<'d>(
    db: &'d DB,
    family: &ColumnFamily,
    mut options: ReadOptions,
    direction: Direction,
    start: &[u8],
    end: Option<&[u8]>,
) -> DBRawIterator<'d> {
    // Set bounds instead of checking keys in the loop, so that RocksDB does not step over
    // tombstones outside the range.
    if let Some(end) = end {
        options.set_iterate_upper_bound(end);
    }
    if direction == Direction::Descending {
        options.set_iterate_lower_bound(start);
    }

    let mut iterator = db.raw_iterator_cf_opt(family, options);
    match direction {
        Direction::Ascending => iterator.seek(start),
        Direction::Descending => iterator.seek_to_last(),
    }
    iterator
}

pub(super) fn visit_all(
    mut iterator: DBRawIterator<'_>,
    direction: Direction,
    visit: &mut Visit<'_>,
) -> Result<(), rocksdb::Error> {
    while let Some((key, value)) = iterator.item() {
        if visit(key, value).is_break() {
            return Ok(());
        }
        match direction {
            Direction::Ascending => iterator.next(),
            Direction::Descending => iterator.prev(),
        }
    }
    iterator.status()
}
