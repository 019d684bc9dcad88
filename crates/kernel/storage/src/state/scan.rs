//! Scans one table of a state: the buffers merged with RocksDB, without the ranges that are known
//! to be empty.

use std::cell::Cell;
use std::ops::ControlFlow;

use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::{Direction, Visit, scan_merged};

use super::empty_ranges::{TOMBSTONES_MAX, Unvisited, bounds};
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
        direction: Direction,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), StorageError> {
        let table = table_name(self.table)?;
        let note_empty = |start: &[u8], end: Option<&[u8]>, tombstones| {
            self.recent
                .note_empty(self.table, self.buffered.epoch, start, end, tombstones);
        };

        for (part_start, part_end) in self.buffered.empty_ranges.remainder(direction, start, end) {
            let scan = StoreScan {
                direction,
                table,
                start: part_start,
                end: part_end,
                fills_cache: self.fills_cache,
                note_empty: &note_empty,
            };

            // The buffers' tombstones since the last visited key.
            let tombstones = Cell::new(0);
            let mut unvisited = Unvisited::new(direction, part_start, part_end);
            let mut flow = ControlFlow::Continue(());
            let mut visit_and_note = |key: &[u8], value: &[u8]| {
                let skipped = tombstones.take();
                if skipped >= TOMBSTONES_MAX {
                    unvisited.report_gap(Some(key), skipped, &note_empty);
                }
                unvisited.pass(key);
                flow = visit(key, value);
                flow
            };
            let pass_deletion = || {
                tombstones.set(tombstones.get() + 1);
                true
            };
            merge_layers(
                direction,
                &self.buffered.layers,
                part_start,
                part_end,
                &|visit: Visit<'_>| self.stored.scan(&scan, visit),
                &pass_deletion,
                &mut visit_and_note,
            )?;
            if flow.is_break() {
                break;
            }

            // Record the rest of this part as empty if it has many tombstones. Also do so if the
            // whole part has no key and lies between two empty ranges, which joins them.
            let found_no_key = unvisited.is_whole_range();
            let is_between_empty_ranges = part_end != end && part_start != start;
            if tombstones.get() >= TOMBSTONES_MAX || (found_no_key && is_between_empty_ranges) {
                unvisited.report_gap(None, tombstones.get(), &note_empty);
            }
        }
        Ok(())
    }
}

/// Visits the pairs that a store has in a range.
type ScanOfStore<'s> = dyn Fn(Visit<'_>) -> Result<(), StorageError> + 's;

/// Visits the stored pairs with `start <= key < end` as changed by `layers`, of which the first is
/// the newest. Calls `pass_deletion` for each of the layers' deletions. If that returns false, the
/// rest of the layer is left out.
pub(super) fn merge_layers(
    direction: Direction,
    layers: &[Option<SortedChanges>],
    start: &[u8],
    end: Option<&[u8]>,
    scan_store: &ScanOfStore<'_>,
    pass_deletion: &dyn Fn() -> bool,
    visit: Visit<'_>,
) -> Result<(), StorageError> {
    let [Some(newest), older @ ..] = layers else {
        return scan_store(visit);
    };

    let changes = direction
        .arrange(newest.range::<[u8], _>(bounds(start, end)))
        .take_while(|(_, change)| change.is_some() || pass_deletion())
        .map(|(key, change)| (&key[..], change.as_deref()));
    scan_merged(
        direction,
        |visit| {
            merge_layers(
                direction,
                older,
                start,
                end,
                scan_store,
                pass_deletion,
                visit,
            )
        },
        changes,
        visit,
    )
}
