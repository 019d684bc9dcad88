//! Estimates the space of values that were deleted or have shrunk, and frees it in steps.
//!
//! RocksDB compacts by the amount of new data, or by the number of tombstones. Fifty deleted values
//! of a megabyte each cause neither.

use bytes::Bytes;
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
    /// While a compaction runs: the position of its table in [`TABLES`], and its next key.
    next: Mutex<Option<(usize, Vec<u8>)>>,
}

impl Garbage {
    /// Adds what a buffer will free. Call this before the store gets the buffer.
    pub(super) fn estimate(&self, buffer: &Buffer, store: &dyn Store) -> Result<(), StorageError> {
        for table in TABLES {
            for (are_deletions, most) in [(true, SAMPLED_DELETIONS), (false, SAMPLED_PUTS)] {
                let changes = || {
                    buffer
                        .unordered(table)
                        .filter(|(_, value)| value.is_none() == are_deletions)
                };
                let mut sampled = 0;
                let mut read = 0;
                let mut freed = 0;
                for (key, value) in changes().take(most) {
                    let old = store
                        .get(table_name(table)?, key)?
                        .as_ref()
                        .map_or(0, Bytes::len);
                    sampled += 1;
                    read += old;
                    // A value that was replaced by one of about its size brings enough new data for
                    // RocksDB's own compactions.
                    freed += old.saturating_sub(2 * value.map_or(0, <[u8]>::len)) as u64;
                    if read >= SAMPLED_BYTES {
                        break;
                    }
                }
                if freed > 0 {
                    *self.bytes.lock() += freed * changes().count() as u64 / sampled;
                }
            }
        }
        Ok(())
    }

    /// Compacts the next part of the state, if that is worth it. Returns whether more parts follow.
    pub(super) fn collect(&self, store: &dyn Store) -> Result<bool, StorageError> {
        let mut next = self.next.lock();
        if next.is_none() {
            let worthwhile = (store.statistics().disk_bytes / STATE_PART_MIN).max(BYTES_MIN);
            let mut bytes = self.bytes.lock();
            if *bytes >= worthwhile {
                *bytes = 0;
                *next = Some((0, Vec::new()));
            }
        }
        while let Some((position, start)) =
            next.take().filter(|(position, _)| *position < TABLES.len())
        {
            if let Some(rest) = store.compact(table_name(TABLES[position])?, &start)? {
                *next = Some((position, rest));
                return Ok(true);
            }
            *next = Some((position + 1, Vec::new()));
        }
        Ok(false)
    }
}
