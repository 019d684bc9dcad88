//! Estimates the space of values that were deleted or have shrunk, and frees it in steps.
//!
//! RocksDB compacts by the amount of new data, or by the number of tombstones. Fifty deleted values
//! of a megabyte each cause neither.

use bytes::Bytes;
use cirrus_proto::internal::v1::Table;
use parking_lot::Mutex;

use super::recent::Buffer;
use super::store::Store;
use super::tables::{TABLES, table_name};
use crate::StorageError;

/// For each table and buffer, the old values of this many deletions and of this many puts are
/// looked up, until they have this many bytes.
const SAMPLED_DELETIONS: usize = 128;
const SAMPLED_PUTS: usize = 16;
const SAMPLED_BYTES: usize = 8 << 20;
/// A compaction may rewrite the whole state, so it must free at least this part of it, and this
/// many bytes.
const STATE_PART_MIN: u64 = 10;
const BYTES_MIN: u64 = 1 << 20;

/// The garbage of one state. It is forgotten at a restart.
#[derive(Default)]
pub(super) struct Garbage {
    bytes: Mutex<u64>,
    /// Where the running compaction goes on; `None` if there is none.
    next: Mutex<Option<Cursor>>,
}

/// A place in the state.
struct Cursor {
    /// The table's position in [`TABLES`].
    table: usize,
    key: Vec<u8>,
}

impl Cursor {
    fn start_of(table: usize) -> Cursor {
        Cursor {
            table,
            key: Vec::new(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChangeKind {
    Deletion,
    Put,
}

impl ChangeKind {
    fn of(value: Option<&[u8]>) -> ChangeKind {
        match value {
            Some(_) => ChangeKind::Put,
            None => ChangeKind::Deletion,
        }
    }

    fn samples_max(self) -> usize {
        match self {
            ChangeKind::Deletion => SAMPLED_DELETIONS,
            ChangeKind::Put => SAMPLED_PUTS,
        }
    }
}

impl Garbage {
    /// Estimates how much space a buffer's deletions and overwrites turn into garbage, and adds
    /// that to the total. Call this before the buffer is written to the store, which must still
    /// have the old values.
    pub(super) fn estimate(&self, buffer: &Buffer, store: &dyn Store) -> Result<(), StorageError> {
        for table in TABLES {
            for kind in [ChangeKind::Deletion, ChangeKind::Put] {
                let freed_bytes = estimate_freed_bytes(buffer, store, table, kind)?;
                if freed_bytes > 0 {
                    *self.bytes.lock() += freed_bytes;
                }
            }
        }
        Ok(())
    }

    /// Compacts the next part of the state, if that is worth it. Returns whether more parts follow.
    pub(super) fn collect(&self, store: &dyn Store) -> Result<bool, StorageError> {
        let mut next = self.next.lock();

        // The cursor is taken out, so an error ends the compaction.
        let mut cursor = match next.take() {
            Some(cursor) => cursor,
            None => {
                let worthwhile = (store.statistics().disk_bytes / STATE_PART_MIN).max(BYTES_MIN);
                let mut garbage_bytes = self.bytes.lock();
                if *garbage_bytes < worthwhile {
                    return Ok(false);
                }
                *garbage_bytes = 0;
                Cursor::start_of(0)
            }
        };

        while let Some(table) = TABLES.get(cursor.table) {
            if let Some(next_key) = store.compact(table_name(*table)?, &cursor.key)? {
                cursor.key = next_key;
                *next = Some(cursor);
                return Ok(true);
            }
            cursor = Cursor::start_of(cursor.table + 1);
        }
        Ok(false)
    }
}

/// Estimates what a buffer's changes of one kind free in a table, from the old values of a sample.
fn estimate_freed_bytes(
    buffer: &Buffer,
    store: &dyn Store,
    table: Table,
    kind: ChangeKind,
) -> Result<u64, StorageError> {
    let changes = || {
        buffer
            .unordered(table)
            .filter(move |(_, value)| ChangeKind::of(*value) == kind)
    };

    let mut samples = 0;
    let mut read_bytes = 0;
    let mut freed_bytes = 0;
    for (key, value) in changes().take(kind.samples_max()) {
        let old_value = store.get(table_name(table)?, key)?;
        let old_bytes = old_value.as_ref().map_or(0, Bytes::len);
        let new_bytes = value.map_or(0, <[u8]>::len);

        samples += 1;
        read_bytes += old_bytes;
        // Count only what exceeds twice the new size. A value that was replaced by one of about its
        // size brings enough new data to trigger RocksDB's own compactions.
        freed_bytes += old_bytes.saturating_sub(2 * new_bytes) as u64;
        if read_bytes >= SAMPLED_BYTES {
            break;
        }
    }

    if freed_bytes == 0 {
        return Ok(0);
    }
    // Extrapolate from the sample to all changes.
    Ok(freed_bytes * changes().count() as u64 / samples)
}
