//! The writes of one transaction.
//!
//! The set is a list in write order. Searching it from its end is fast enough for most commands,
//! which write only one to five keys. With more than [`LINEAR_WRITES`] writes, it also keeps a map
//! from each key to its newest write. Writing a key again replaces its write in place, unless a
//! savepoint may need the older one. In that case, the new write is appended, and points to the one
//! that it supersedes. A rollback can therefore just truncate the list.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, Table};
use cirrus_proto::merge::{Direction, scan_merged};
use smallvec::SmallVec;

use crate::state::bounds::check_write_set;
use crate::state::emptied_ranges::EmptiedRanges;
use crate::state::per_table::{PerTable, is_empty_range, range};
use crate::tables::tag_keys::is_tag_entry;
use crate::{View, ViewError, Visit, effect};

/// Maximum number of writes that are searched one by one. For so few writes, a map would cost more
/// than it saves.
const LINEAR_WRITES: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    /// Most commands write so few keys that the list needs no allocation.
    writes: SmallVec<[Write; 4]>,
    /// The position of each key's newest write. The map is only filled while there are more than
    /// [`LINEAR_WRITES`] writes.
    newest: PerTable<BTreeMap<Bytes, usize>>,
    bytes: usize,
    /// Writes before this position must not be replaced, since a rollback to the latest savepoint
    /// needs them.
    protected: Cell<usize>,
    /// Kept true by each write and rollback.
    pub(super) emptied: RefCell<EmptiedRanges>,
}

/// One write to one key.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) table: Table,
    pub(crate) key: Bytes,
    /// The new value; `None` if the key is removed.
    pub(crate) value: Option<Bytes>,
    /// The position of the previous write to this key.
    supersedes: Option<usize>,
    /// Whether the list has a later write to this key.
    is_superseded: bool,
}

impl Write {
    /// Returns how much the write counts towards the set's limit.
    fn bytes(&self) -> usize {
        // Whether a request fits must not depend on where its keys have their hash tags. The
        // entries are bounded anyway: each is at most three times as long as the key that it names.
        if is_tag_entry(self.table, &self.key) {
            return 0;
        }
        self.key.len() + value_bytes(&self.value)
    }

    fn into_effect(self) -> Effect {
        match self.value {
            Some(value) => effect::put(self.table, self.key, value),
            None => effect::delete(self.table, self.key),
        }
    }
}

fn value_bytes(value: &Option<Bytes>) -> usize {
    value.as_ref().map_or(0, Bytes::len)
}

impl WriteSet {
    /// Returns the key's newest write, if there is one.
    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<&Write> {
        let position = self.find(table, key)?;
        Some(&self.writes[position])
    }

    /// Returns the total size of all keys and values, including superseded ones, in bytes.
    /// Entries of the tag index do not count.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns about how much memory the set takes, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        // A write has a place in the list, one in the map, and allocations of its own.
        const OVERHEAD_BYTES: usize = 256;
        self.bytes + self.writes.len() * OVERHEAD_BYTES
    }

    /// Adds a write, unless it would make the set larger than `limit_bytes`. In that case, changes
    /// nothing, and fails with `WRITE_SET_TOO_LARGE`.
    pub(crate) fn write(
        &mut self,
        table: Table,
        key: Bytes,
        value: Option<Bytes>,
        limit_bytes: usize,
    ) -> Result<(), Failure> {
        if table == Table::Data && value.is_some() {
            self.emptied.get_mut().note_stored(&key);
        }

        let previous = self.find(table, &key);
        if let Some(position) = previous
            && position >= self.protected.get()
        {
            return self.replace(position, value, limit_bytes);
        }

        let write = Write {
            table,
            key,
            value,
            supersedes: previous,
            is_superseded: false,
        };
        self.append(write, limit_bytes)
    }

    /// Changes the value of a write that no savepoint needs.
    fn replace(
        &mut self,
        position: usize,
        value: Option<Bytes>,
        limit_bytes: usize,
    ) -> Result<(), Failure> {
        let write = &mut self.writes[position];
        let bytes = self.bytes - value_bytes(&write.value) + value_bytes(&value);
        check_write_set(bytes, limit_bytes)?;

        write.value = value;
        self.bytes = bytes;
        Ok(())
    }

    #[inline]
    fn append(&mut self, write: Write, limit_bytes: usize) -> Result<(), Failure> {
        let bytes = self.bytes + write.bytes();
        check_write_set(bytes, limit_bytes)?;

        if let Some(position) = write.supersedes {
            self.writes[position].is_superseded = true;
        }
        self.bytes = bytes;
        self.writes.push(write);
        self.index_last();
        Ok(())
    }

    /// Returns the newest write of each key that was written after a savepoint.
    pub(crate) fn after(&self, savepoint: usize) -> impl Iterator<Item = &Write> {
        let later = self.writes.iter().skip(savepoint);
        later.filter(|write| !write.is_superseded)
    }

    /// Returns the current end of the list, for [`WriteSet::truncate`]. From now on, earlier writes
    /// are not replaced.
    pub(crate) fn savepoint(&self) -> usize {
        self.protected.set(self.writes.len());
        self.writes.len()
    }

    /// Undoes the writes after a savepoint.
    pub(crate) fn truncate(&mut self, savepoint: usize) {
        if savepoint < self.writes.len() {
            self.emptied.get_mut().clear();
        }

        let was_indexed = self.is_indexed();
        while self.writes.len() > savepoint
            && let Some(undone) = self.writes.pop()
        {
            self.bytes -= undone.bytes();
            if let Some(position) = undone.supersedes {
                self.writes[position].is_superseded = false;
            }
            if was_indexed {
                self.unindex(undone);
            }
        }

        if was_indexed && !self.is_indexed() {
            for newest in self.newest.iter_mut() {
                newest.clear();
            }
        }
        self.protected.set(self.writes.len());
    }

    /// Scans `base` with the writes on top.
    pub(crate) fn scan_over(
        &self,
        base: &dyn View,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        if is_empty_range(start, end) {
            return Ok(());
        }

        let scan_base = |visit: Visit<'_>| base.scan_in(direction, table, start, end, visit);
        if self.is_indexed() {
            let changes = range(&self.newest[table], start, end)
                .map(|(key, &position)| (&key[..], self.writes[position].value.as_deref()));
            return scan_merged(direction, scan_base, direction.arrange(changes), visit);
        }

        let mut changes = Vec::new();
        for write in &self.writes {
            if write.is_superseded || write.table != table {
                continue;
            }
            let key = &write.key[..];
            if key >= start && end.is_none_or(|end| key < end) {
                changes.push((key, write.value.as_deref()));
            }
        }
        changes.sort_unstable_by_key(|(key, _)| *key);
        scan_merged(
            direction,
            scan_base,
            direction.arrange(changes.into_iter()),
            visit,
        )
    }

    /// Returns the newest write of each key.
    pub(crate) fn into_effects(self) -> Vec<Effect> {
        let mut effects = Vec::with_capacity(self.writes.len());
        let newest = self.writes.into_iter().filter(|write| !write.is_superseded);
        effects.extend(newest.map(Write::into_effect));
        effects
    }

    /// Whether there are more than [`LINEAR_WRITES`] writes.
    pub(super) fn is_indexed(&self) -> bool {
        self.writes.len() > LINEAR_WRITES
    }

    /// Returns the position of the key's newest write.
    fn find(&self, table: Table, key: &[u8]) -> Option<usize> {
        if self.is_indexed() {
            return self.newest[table].get(key).copied();
        }
        self.writes
            .iter()
            .rposition(|write| write.table == table && write.key == key)
    }

    /// Adds the last write to the map. Fills the map if the list has just grown too long to search.
    fn index_last(&mut self) {
        if !self.is_indexed() {
            return;
        }

        let is_map_empty = self.writes.len() == LINEAR_WRITES + 1;
        let first = if is_map_empty {
            0
        } else {
            self.writes.len() - 1
        };
        for (position, write) in self.writes.iter().enumerate().skip(first) {
            self.newest[write.table].insert(write.key.clone(), position);
        }
    }

    /// Points the map back to the write that an undone one had superseded, if there is one.
    fn unindex(&mut self, undone: Write) {
        let newest = &mut self.newest[undone.table];
        if let Some(position) = undone.supersedes {
            newest.insert(undone.key, position);
        } else {
            newest.remove(&undone.key);
        }
    }
}
