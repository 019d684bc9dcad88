//! Scans one table of a state: the buffers merged with RocksDB, without the ranges that are known
//! to be empty.

use std::cell::Cell;
use std::ops::ControlFlow;

use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::{Visit, scan_merged};

use super::empty_ranges::{TOMBSTONES_MAX, bounds, set_to_successor};
use super::recent::{BufferedTable, Recent, SortedChanges};
use super::store::{StoreScan, StoreSnapshot};
use super::tables::table_name;
use crate::StorageError;

/// One table as it was at some moment.
pub(super) struct TableScan<'s> {
    pub(super) table: Table,
    pub(super) buffered: &'s BufferedTable,
    pub(super) stored: &'s dyn StoreSnapshot,
    /// Learns of the empty ranges that the scan finds.
    pub(super) recent: &'s Recent,
    /// False for a scan that reads each block only once.
    pub(super) fills_cache: bool,
}

impl TableScan<'_> {
    /// Visits the pairs with `start <= key < end`, until `visit` returns `Break`.
    pub(super) fn run(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), StorageError> {
        let table = table_name(self.table)?;
        let note_empty = |start: &[u8], end: Option<&[u8]>, tombstones| {
            self.recent
                .note_empty(self.table, self.buffered.epoch, start, end, tombstones);
        };
        let first = start;
        let last = end;
        for (start, end) in self.buffered.empty_ranges.remainder(start, end) {
            // The buffers' tombstones since the last visited key, and the first key after that one.
            let tombstones = Cell::new(0);
            let mut unseen = start.to_vec();
            let mut flow = ControlFlow::Continue(());
            let scan = StoreScan {
                table,
                start,
                end,
                fills_cache: self.fills_cache,
                note_empty: &note_empty,
            };
            self.merge(
                &self.buffered.layers,
                &scan,
                &tombstones,
                &mut |key, value| {
                    if let many @ TOMBSTONES_MAX.. = tombstones.take() {
                        note_empty(&unseen, Some(key), many);
                    }
                    set_to_successor(&mut unseen, key);
                    flow = visit(key, value);
                    flow
                },
            )?;
            if flow.is_break() {
                break;
            }
            // A key that has cut a range is gone again, so the parts can be joined.
            let is_empty_gap = unseen == start && end != last && start != first;
            if tombstones.get() >= TOMBSTONES_MAX || is_empty_gap {
                note_empty(&unseen, end, tombstones.get());
            }
        }
        Ok(())
    }

    fn merge(
        &self,
        layers: &[Option<SortedChanges>],
        scan: &StoreScan<'_>,
        tombstones: &Cell<usize>,
        visit: Visit<'_>,
    ) -> Result<(), StorageError> {
        let [Some(newest), older @ ..] = layers else {
            return self.stored.scan(scan, visit);
        };
        let changes = newest
            .range::<[u8], _>(bounds(scan.start, scan.end))
            .map(|(key, change)| {
                tombstones.set(tombstones.get() + usize::from(change.is_none()));
                (&key[..], change.as_deref())
            });
        scan_merged(
            |visit| self.merge(older, scan, tombstones, visit),
            changes,
            visit,
        )
    }
}
