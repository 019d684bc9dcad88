//! Scans that a thread of the async runtime may run: they use only what is in memory, and give up
//! when they have spent their budget.
//!
//! A scan that has given up is repeated on another thread, as an ordinary one. That one fills the
//! block cache, sorts the buffers and notes the runs of tombstones, so that the next scan of the
//! same keys is brief.

use std::cell::Cell;
use std::ops::ControlFlow;

use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::{Direction, Visit};

use super::ShardState;
use super::scan::merge_layers;
use super::store::Coverage;
use super::tables::table_name;
use crate::StorageError;

/// Finding a key in the store takes about as long as this many steps from one key to the next.
const SEEK_STEPS: usize = 16;

/// What some scans may still do, all together.
pub struct ScanBudget {
    /// Each pair takes a step, and so does each deletion in the buffers.
    steps: Cell<usize>,
    /// Counts the keys and values of the visited pairs.
    bytes: Cell<usize>,
    is_exceeded: Cell<bool>,
}

impl ScanBudget {
    /// Returns a budget that is enough for one scan of this many pairs, whose keys and values have
    /// this many bytes in all. Deleted keys in between, and further scans, count like pairs.
    pub fn new(pairs: usize, bytes: usize) -> ScanBudget {
        ScanBudget {
            steps: Cell::new(SEEK_STEPS + pairs),
            bytes: Cell::new(bytes),
            is_exceeded: Cell::new(false),
        }
    }

    /// Takes steps and bytes from the budget. Once that has failed, it always fails.
    fn try_spend(&self, steps: usize, bytes: usize) -> bool {
        if self.is_exceeded.get() || steps > self.steps.get() || bytes > self.bytes.get() {
            self.is_exceeded.set(true);
            return false;
        }
        self.steps.set(self.steps.get() - steps);
        self.bytes.set(self.bytes.get() - bytes);
        true
    }
}

impl ShardState {
    /// Like [`Self::scan`], but gives up if it would need the disk, or more than its budget. The
    /// pairs that it has visited until then must not be used.
    ///
    /// It takes no snapshot. So it has seen one state only if [`Self::applied_log_id`] is the same
    /// before and after it.
    ///
    /// # Errors
    /// Like [`Self::scan`].
    pub fn scan_briefly(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        budget: &ScanBudget,
        visit: Visit<'_>,
    ) -> Result<Coverage, StorageError> {
        let live = self.live();
        let name = table_name(table)?;
        // The buffers come first. Effects that leave them in the meantime are then seen twice.
        let Some(buffered) = live.recent.freeze(|buffers| buffers.table_if_sorted(table)) else {
            return Ok(Coverage::GaveUp);
        };

        for (part_start, part_end) in buffered.empty_ranges.remainder(direction, start, end) {
            if !budget.try_spend(SEEK_STEPS, 0) {
                break;
            }

            let scan_store = |visit: Visit<'_>| -> Result<(), StorageError> {
                let coverage = live
                    .store
                    .scan_in_memory(direction, name, part_start, part_end, visit)?;
                if coverage == Coverage::GaveUp {
                    // This keeps the remaining changes of the buffers from being visited.
                    budget.is_exceeded.set(true);
                }
                Ok(())
            };
            let pass_deletion = || budget.try_spend(1, 0);
            let mut flow = ControlFlow::Continue(());
            let mut visit_within_budget = |key: &[u8], value: &[u8]| {
                flow = if budget.try_spend(1, key.len() + value.len()) {
                    visit(key, value)
                } else {
                    ControlFlow::Break(())
                };
                flow
            };

            live.watch(merge_layers(
                direction,
                &buffered.layers,
                part_start,
                part_end,
                &scan_store,
                &pass_deletion,
                &mut visit_within_budget,
            ))?;
            if flow.is_break() {
                break;
            }
        }

        if budget.is_exceeded.get() {
            return Ok(Coverage::GaveUp);
        }
        Ok(Coverage::Complete)
    }
}
