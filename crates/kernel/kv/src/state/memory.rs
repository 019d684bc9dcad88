//! A shard's state in memory, for tests, for trying out procedures, and for parts of the past.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, Table};
use cirrus_proto::merge::Direction;

use crate::state::per_table::{PerTable, is_empty_range, range};
use crate::{View, ViewError, Visit, effect};

/// A [`View`] that reads maps in memory. Effects are applied to the maps as on a replica.
#[derive(Clone, Debug, Default)]
pub struct MemoryView {
    tables: PerTable<BTreeMap<Bytes, Bytes>>,
}

impl MemoryView {
    /// Creates an empty shard.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies the effects in order.
    pub fn apply(&mut self, effects: &[Effect]) {
        for applied in effects {
            let table = &mut self.tables[applied.table()];
            match effect::value_after(applied) {
                Some(value) => table.insert(applied.key.clone(), value.clone()),
                None => table.remove(&applied.key),
            };
        }
    }

    /// Returns the pairs in a table.
    pub fn table(&self, table: Table) -> &BTreeMap<Bytes, Bytes> {
        &self.tables[table]
    }

    /// Returns the number of keys in a table.
    pub fn count(&self, table: Table) -> usize {
        self.tables[table].len()
    }
}

impl View for MemoryView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        Ok(self.tables[table].get(key).cloned())
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        if is_empty_range(start, end) {
            return Ok(());
        }
        for (key, value) in direction.arrange(range(&self.tables[table], start, end)) {
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }
}
