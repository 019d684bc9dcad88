//! A buffer of applied effects that are not in RocksDB yet. The state writes it to RocksDB in large
//! batches, sorted by key.
//!
//! ```text
//!   apply ─► filling ──(full)──► leaving ──(one write batch, keys in order)──► RocksDB
//!   get   ◄─ filling, then leaving, then RocksDB
//!   scan  ◄─ all three, merged
//!   flush, checkpoint: everything is written back first
//! ```
//!
//! Adding an effect to this buffer costs a tenth as much as inserting it into a memtable, and a key
//! that is overwritten before the buffer is full reaches RocksDB only once. A crash loses the
//! buffer, but would lose a memtable as well; in both cases the lost entries are replayed from the
//! log.
//!
//! Invariants:
//! - Each write batch contains all effects up to one applied id, and the id itself. Therefore the
//!   state in RocksDB, both in memory and on disk, always corresponds to exactly one applied id.
//! - Effects that are being written stay readable here until RocksDB has them.
//! - Batches are written one at a time, in the order in which their entries were applied.
//!
//! A buffer is not kept sorted, since every put on every replica would pay for that. It cannot be
//! ingested as table files, since RocksDB cannot add files to several tables in one step.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use byteview::ByteView;
use cirrus_proto::internal::v1::{LogId, StoredMembership, Table};
use cirrus_proto::small_bytes;
use hashbrown::HashMap;
use parking_lot::{Mutex, RwLock};
use rpds::RedBlackTreeMapSync;

use super::empty_ranges::{EmptyRanges, bounds, successor};
use super::tables::TABLES;
use crate::StorageError;

/// Memory that each key takes in addition to the bytes of the key and its value: a slot of the map
/// and up to two allocations.
pub(super) const ENTRY_BYTES: usize = 96;
/// Number of maps in a buffer: one for each variant of [`Table`], including the unspecified one.
const PLACES: usize = TABLES.len() + 1;

/// Sorting up to this many changes takes about as long as handing that to another thread.
const SORTED_AT_ONCE_MAX: usize = 128;

/// A key's newest value, or `None` if the key was deleted.
type Change = Option<ByteView>;

/// Changes in the order of their keys. A clone takes constant time, and does not see later changes.
pub(super) type SortedChanges = RedBlackTreeMapSync<ByteView, Change>;

/// A buffer's changes to one table.
#[derive(Default)]
struct Changes {
    /// A short key or value lies in its slot, which saves an allocation and a miss of the cache.
    by_key: HashMap<ByteView, Change>,
    /// The same changes, once a scan has asked for them. A table that nobody scans does not pay for
    /// the order.
    sorted: OnceLock<SortedChanges>,
}

impl Changes {
    fn sorted(&self) -> &SortedChanges {
        self.sorted.get_or_init(|| {
            self.by_key
                .iter()
                .map(|(key, change)| (key.clone(), change.clone()))
                .collect()
        })
    }
}

/// The effects of consecutive log entries, reduced to the newest change to each key.
#[derive(Default)]
pub(super) struct Buffer {
    changes: [Changes; PLACES],
    /// Size in memory, in bytes.
    pub(super) bytes: usize,
    /// The last entry whose effects are in this buffer; `None` if the buffer is empty.
    pub(super) applied: Option<LogId>,
    /// The last membership that these entries set, if any of them did.
    pub(super) membership: Option<Arc<StoredMembership>>,
}

impl Buffer {
    /// Records a key's newest value, or its deletion if there is none.
    fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) {
        let Changes { by_key, sorted } = &mut self.changes[table as usize];
        self.bytes += value.map_or(0, <[u8]>::len);

        // Both maps share one allocation of the key.
        if let Some((shared_key, buffered)) = by_key.get_key_value_mut(key) {
            self.bytes -= buffered.as_ref().map_or(0, |old| old.len());
            overwrite(buffered, value);
            if let Some(sorted) = sorted.get_mut() {
                sorted.insert_mut(shared_key.clone(), buffered.clone());
            }
            return;
        }

        self.bytes += ENTRY_BYTES + key.len();
        let shared_key = ByteView::new(key);
        let change = value.map(ByteView::new);
        if let Some(sorted) = sorted.get_mut() {
            sorted.insert_mut(shared_key.clone(), change.clone());
        }
        by_key.insert(shared_key, change);
    }

    /// Returns all changes to a table, in the random order of their hashes.
    pub(super) fn unordered(&self, table: Table) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.changes[table as usize]
            .by_key
            .iter()
            .map(|(key, change)| (&key[..], change.as_deref()))
    }

    /// Returns all changes to a table, sorted by key.
    pub(super) fn sorted(&self, table: Table) -> Vec<(&[u8], Option<&[u8]>)> {
        let mut sorted: Vec<_> = self.unordered(table).collect();
        sorted.sort_unstable_by_key(|(key, _)| *key);
        sorted
    }
}

/// Replaces a change. A value that keeps its length also keeps its memory, unless a scan may see
/// that.
fn overwrite(change: &mut Change, value: Option<&[u8]>) {
    if let Some(value) = value
        && let Some(old) = change
        && old.len() == value.len()
        && let Some(mut unshared) = old.get_mut()
    {
        unshared.copy_from_slice(value);
        return;
    }
    *change = value.map(ByteView::new);
}

/// What the buffers held of one table at some moment.
pub(super) struct BufferedTable {
    /// The newer changes come first.
    pub(super) layers: [Option<SortedChanges>; 2],
    pub(super) empty_ranges: EmptyRanges,
    /// See [`Buffers::epoch`].
    pub(super) epoch: u64,
}

impl BufferedTable {
    /// Returns a key's newest change: `Some(None)` if it was deleted, and `None` if the buffers do
    /// not change it.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.layers
            .iter()
            .flatten()
            .find_map(|changes| changes.get(key))
            .map(Option::as_deref)
    }
}

#[derive(Default)]
pub(super) struct Buffers {
    filling: Buffer,
    /// The buffer that is being written to RocksDB. It is still readable.
    leaving: Option<Arc<Buffer>>,
    /// Changes whenever a buffer begins to leave or has left.
    epoch: u64,
    /// By table. They are true of the buffers and RocksDB together.
    empty_ranges: [EmptyRanges; PLACES],
}

impl Buffers {
    fn newest_first(&self) -> impl Iterator<Item = &Buffer> {
        std::iter::once(&self.filling).chain(self.leaving.as_deref())
    }

    /// Stores a value, or deletes the key if there is none.
    pub(super) fn set(&mut self, table: Table, key: &[u8], value: Option<&[u8]>) {
        if value.is_some() {
            self.empty_ranges[table as usize].exclude(key);
        }
        self.filling.set(table, key, value);
    }

    /// Returns a snapshot of what the buffers hold of a table.
    pub(super) fn table(&self, table: Table) -> BufferedTable {
        let sorted = |buffer: &Buffer| buffer.changes[table as usize].sorted().clone();
        BufferedTable {
            layers: [
                Some(sorted(&self.filling)),
                self.leaving.as_deref().map(sorted),
            ],
            empty_ranges: self.empty_ranges[table as usize].clone(),
            epoch: self.epoch,
        }
    }

    /// Like [`Self::table`], but returns `None` if many changes would have to be sorted first.
    pub(super) fn table_if_sorted(&self, table: Table) -> Option<BufferedTable> {
        let is_ready = self.newest_first().all(|buffer| {
            let changes = &buffer.changes[table as usize];
            changes.sorted.get().is_some() || changes.by_key.len() <= SORTED_AT_ONCE_MAX
        });
        is_ready.then(|| self.table(table))
    }

    /// Returns the newest applied id and membership, as far as the buffers have them.
    pub(super) fn applied(&self) -> BufferedApplied {
        let log_id = self.newest_first().find_map(|buffer| buffer.applied);
        let membership = self
            .newest_first()
            .find_map(|buffer| buffer.membership.clone());
        BufferedApplied { log_id, membership }
    }
}

/// A state's position in the log. A field is `None` if only RocksDB has it.
pub(super) struct BufferedApplied {
    pub(super) log_id: Option<LogId>,
    pub(super) membership: Option<Arc<StoredMembership>>,
}

/// The progress of the buffer that is being filled.
pub(super) struct Filling {
    pub(super) bytes: usize,
    /// The number of keys that it changes, in all tables.
    pub(super) keys: usize,
    /// Whether the buffer before it is still being written to RocksDB.
    pub(super) is_another_leaving: bool,
}

/// The buffer of one state.
#[derive(Default)]
pub(super) struct Recent {
    buffers: RwLock<Buffers>,
    /// Held while a buffer is written to RocksDB.
    writing: Mutex<()>,
}

impl Recent {
    /// Adds the effects of the entries up to `applied`. Readers see either all of these effects or
    /// none.
    pub(super) fn add(
        &self,
        applied: LogId,
        membership: Option<&StoredMembership>,
        change: impl FnOnce(&mut Buffers),
    ) {
        let mut buffers = self.buffers.write();
        change(&mut buffers);
        buffers.filling.applied = Some(applied);
        if let Some(membership) = membership {
            buffers.filling.membership = Some(Arc::new(membership.clone()));
        }
    }

    /// Keeps the buffers unchanged while `read` runs. If `read` takes a snapshot of RocksDB, that
    /// snapshot and the buffers together are the whole state.
    pub(super) fn freeze<R>(&self, read: impl FnOnce(&Buffers) -> R) -> R {
        read(&self.buffers.read())
    }

    /// Remembers a range in which a scan has found only tombstones, so that later scans can skip
    /// it. The scan may have looked only at RocksDB, so keys that have a value in the buffers are
    /// left out of the range. `epoch` is the buffers' epoch when the scan began.
    pub(super) fn note_empty(
        &self,
        table: Table,
        epoch: u64,
        start: &[u8],
        end: Option<&[u8]>,
        tombstones: usize,
    ) {
        let mut buffers = self.buffers.write();
        // If a write-back has begun or ended since, values that the scan has not seen may have left
        // the buffers, so the range cannot be checked.
        if buffers.epoch != epoch {
            return;
        }

        // Each buffer's first and last key in the range that has a value.
        let mut outer_keys = Vec::new();
        for buffer in buffers.newest_first() {
            let changes = buffer.changes[table as usize]
                .sorted()
                .range::<[u8], _>(bounds(start, end));
            let mut keys_with_values = changes
                .filter(|(_, change)| change.is_some())
                .map(|(key, _)| key.clone());
            if let Some(first) = keys_with_values.next() {
                outer_keys.push(first);
            }
            if let Some(last) = keys_with_values.next_back() {
                outer_keys.push(last);
            }
        }

        // Only the parts before and after all of these keys are certain to be empty.
        let ranges = &mut buffers.empty_ranges[table as usize];
        match (outer_keys.iter().min(), outer_keys.iter().max()) {
            (Some(first), Some(last)) => {
                ranges.insert(start, Some(first), tombstones);
                ranges.insert(&successor(last), end, tombstones);
            }
            _ => ranges.insert(start, end, tombstones),
        }
    }

    /// Returns a copy of a key's newest change: `Some(None)` if it was deleted. Returns `None` if
    /// the buffer does not change the key; in that case, the caller must read from RocksDB.
    #[inline]
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<Option<Bytes>> {
        let buffers = self.buffers.read();
        let change = buffers
            .newest_first()
            .find_map(|buffer| buffer.changes[table as usize].by_key.get(key))?;
        Some(change.as_deref().map(small_bytes::copy))
    }

    /// Returns the memory that the buffers take, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.buffers
            .read()
            .newest_first()
            .map(|buffer| buffer.bytes)
            .sum()
    }

    /// Describes the buffer that is being filled.
    pub(super) fn filling(&self) -> Filling {
        let buffers = self.buffers.read();
        let tables = buffers.filling.changes.iter();
        Filling {
            bytes: buffers.filling.bytes,
            keys: tables.map(|changes| changes.by_key.len()).sum(),
            is_another_leaving: buffers.leaving.is_some(),
        }
    }

    /// Passes all buffered effects to `write`, in the order in which they were applied.
    ///
    /// # Errors
    /// Any error from `write`. The buffer keeps the effects that could not be written.
    pub(super) fn write_back(
        &self,
        mut write: impl FnMut(&Buffer) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let _writing = self.writing.lock();

        // If an earlier write has failed, write its buffer first.
        if let Some(leaving) = self.leaving() {
            self.write_out(&leaving, &mut write)?;
        }

        match self.begin_leaving() {
            Some(leaving) => self.write_out(&leaving, &mut write),
            None => Ok(()),
        }
    }

    /// Makes the filling buffer the leaving one, and returns it; `None` if it is empty.
    fn begin_leaving(&self) -> Option<Arc<Buffer>> {
        let mut buffers = self.buffers.write();
        let is_empty = buffers.filling.applied.is_none();
        if is_empty {
            return None;
        }

        let leaving = Arc::new(std::mem::take(&mut buffers.filling));
        buffers.leaving = Some(leaving.clone());
        buffers.epoch += 1;
        Some(leaving)
    }

    fn leaving(&self) -> Option<Arc<Buffer>> {
        self.buffers.read().leaving.clone()
    }

    /// Writes the leaving buffer, and forgets it only once that has succeeded.
    fn write_out(
        &self,
        leaving: &Arc<Buffer>,
        write: &mut impl FnMut(&Buffer) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        write(leaving)?;
        let mut buffers = self.buffers.write();
        buffers.leaving = None;
        buffers.epoch += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn add(recent: &Recent, index: u64, change: impl FnOnce(&mut Buffers)) {
        recent.add(LogId { term: 1, index }, None, change);
    }

    fn get(recent: &Recent, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let change = recent.get(Table::Data, key)?;
        Some(change.map(Vec::from))
    }

    #[test]
    fn the_newest_change_of_a_key_counts_and_leaves_in_key_order() {
        let recent = Recent::default();
        add(&recent, 1, |buffer| {
            buffer.set(Table::Data, b"b", Some(b"1"));
            buffer.set(Table::Data, b"a", Some(b"1"));
            buffer.set(Table::Expiry, b"a", Some(b""));
            buffer.set(Table::Data, b"b", Some(b"22"));
            buffer.set(Table::Data, b"a", None);
            buffer.set(Table::Data, b"c", None);
            buffer.set(Table::Data, b"d", Some(b"4"));
        });
        assert_eq!(get(&recent, b"b"), Some(Some(b"22".to_vec())));
        assert_eq!(get(&recent, b"a"), Some(None));
        assert_eq!(get(&recent, b"x"), None);
        let mut left = Vec::new();
        recent
            .write_back(|buffer| {
                assert_eq!(buffer.applied, Some(LogId { term: 1, index: 1 }));
                let owned = |(key, value): (&[u8], Option<&[u8]>)| {
                    (key.to_vec(), value.map(<[u8]>::to_vec))
                };
                left.extend(buffer.sorted(Table::Data).into_iter().map(owned));
                Ok(())
            })
            .unwrap();
        let expected: [(&[u8], Option<&[u8]>); 4] = [
            (b"a", None),
            (b"b", Some(b"22")),
            (b"c", None),
            (b"d", Some(b"4")),
        ];
        assert_eq!(
            left,
            expected.map(|(key, value)| (key.to_vec(), value.map(<[u8]>::to_vec)))
        );
        assert_eq!((get(&recent, b"b"), recent.bytes()), (None, 0));
    }

    #[test]
    fn what_leaves_is_read_until_it_has_left_and_what_comes_meanwhile_stays() {
        let recent = Recent::default();
        add(&recent, 1, |buffer| {
            buffer.set(Table::Data, b"a", Some(b"old"))
        });
        recent
            .write_back(|buffer| {
                assert_eq!(get(&recent, b"a"), Some(Some(b"old".to_vec())));
                if buffer.applied.unwrap().index == 1 {
                    add(&recent, 2, |buffer| {
                        buffer.set(Table::Data, b"a", Some(b"new"))
                    });
                    assert_eq!(get(&recent, b"a"), Some(Some(b"new".to_vec())));
                }
                Ok(())
            })
            .unwrap();
        assert_eq!(get(&recent, b"a"), Some(Some(b"new".to_vec())));
    }

    #[test]
    fn what_could_not_be_written_stays_and_leaves_first_the_next_time() {
        let recent = Recent::default();
        add(&recent, 1, |buffer| {
            buffer.set(Table::Data, b"a", Some(b"1"))
        });
        let failed = recent.write_back(|_| Err(StorageError::Failed("disk".to_owned())));
        assert!(matches!(failed, Err(StorageError::Failed(_))));
        assert_eq!(get(&recent, b"a"), Some(Some(b"1".to_vec())));
        add(&recent, 2, |buffer| {
            buffer.set(Table::Data, b"b", Some(b"2"))
        });
        let mut order = Vec::new();
        recent
            .write_back(|buffer| {
                order.push(buffer.applied.unwrap().index);
                Ok(())
            })
            .unwrap();
        assert_eq!(order, [1, 2]);
        recent
            .write_back(|_| unreachable!("nothing is left"))
            .unwrap();
    }

    #[test]
    fn a_range_is_not_taken_for_empty_if_a_value_has_arrived_since_the_scan() {
        let recent = Recent::default();
        let to_read = || {
            let table = recent.freeze(|buffers| buffers.table(Table::Data));
            table
                .empty_ranges
                .remainder(cirrus_proto::merge::Direction::Ascending, b"a", Some(b"z"))
                .map(|(start, _)| start.to_vec())
                .collect::<Vec<_>>()
        };
        add(&recent, 1, |buffer| {
            buffer.set(Table::Data, b"k", Some(b""))
        });
        recent.note_empty(Table::Data, 0, b"a", Some(b"z"), 1);
        assert_eq!(to_read(), [b"k"]);
        recent.write_back(|_| Ok(())).unwrap();
        recent.note_empty(Table::Data, 0, b"a", Some(b"z"), 1);
        assert_eq!(to_read(), [b"k"], "the value has left the buffers");
    }

    #[test]
    fn bytes_follow_what_is_held() {
        let mut buffer = Buffer::default();
        buffer.set(Table::Data, b"key", Some(&[0; 100]));
        let one = buffer.bytes;
        assert!(one >= 103);
        buffer.set(Table::Data, b"key", Some(&[0; 50]));
        assert_eq!(buffer.bytes, one - 50);
        buffer.set(Table::Data, b"key", None);
        assert_eq!(buffer.bytes, one - 100);
        buffer.set(Table::Data, b"key", Some(&[0; 1000]));
        assert!(buffer.bytes >= one + 900);
    }
}
