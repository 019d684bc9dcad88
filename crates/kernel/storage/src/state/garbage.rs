//! Estimates the space of values that were deleted or have shrunk, and frees it in steps.
//!
//! RocksDB compacts by the amount of new data, and a tombstone is small whatever it deletes. Its
//! option to compact files with many tombstones is off: it also picks tiny files, and one that
//! spans a table makes RocksDB rewrite the whole table.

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
const QUIET_STATE_PART_MIN: u64 = 10;
const QUIET_BYTES_MIN: u64 = 1 << 20;
/// The same for a busy shard, whose requests compete with the compaction for the disk.
const BUSY_STATE_PART_MIN: u64 = 3;
const BUSY_BYTES_MIN: u64 = 8 << 20;

/// How much a shard is written, which decides when its garbage is worth a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteLoad {
    /// The shard is hardly written. A tenth of its state must be garbage.
    Quiet,
    /// The shard may be in use. Its deletions must exceed its writes by a third of its state.
    Busy,
}

/// The estimated garbage since the last compaction began.
#[derive(Default)]
struct Estimate {
    bytes: u64,
    /// The part of `bytes` that no later writes have made up for. A queue or a cache writes as much
    /// as it deletes, and so triggers enough of RocksDB's own compactions.
    net_bytes: u64,
}

impl Estimate {
    fn is_worth_compaction(&self, state_bytes: u64, load: WriteLoad) -> bool {
        match load {
            WriteLoad::Quiet => {
                self.bytes >= (state_bytes / QUIET_STATE_PART_MIN).max(QUIET_BYTES_MIN)
            }
            WriteLoad::Busy => {
                self.net_bytes >= (state_bytes / BUSY_STATE_PART_MIN).max(BUSY_BYTES_MIN)
            }
        }
    }
}

/// The garbage of one state. It is forgotten at a restart.
#[derive(Default)]
pub(super) struct Garbage {
    estimate: Mutex<Estimate>,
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
                    let mut estimate = self.estimate.lock();
                    estimate.bytes += freed_bytes;
                    estimate.net_bytes += freed_bytes;
                }
            }
        }
        Ok(())
    }

    /// Records that a buffer of this size was written to the store.
    pub(super) fn note_written(&self, bytes: u64) {
        let mut estimate = self.estimate.lock();
        estimate.net_bytes = estimate.net_bytes.saturating_sub(bytes);
    }

    /// Compacts the next part of the state, if that is worth it. Returns whether more may follow.
    pub(super) fn collect(&self, store: &dyn Store, load: WriteLoad) -> Result<bool, StorageError> {
        let mut next = self.next.lock();

        // The cursor is taken out, so an error ends the compaction.
        let cursor = match next.take() {
            Some(cursor) => cursor,
            None => {
                let state_bytes = store.statistics().disk_bytes;
                let mut estimate = self.estimate.lock();
                if !estimate.is_worth_compaction(state_bytes, load) {
                    return Ok(false);
                }
                *estimate = Estimate::default();
                Cursor::start_of(0)
            }
        };

        let Some(table) = TABLES.get(cursor.table) else {
            return Ok(false);
        };
        *next = match store.compact(table_name(*table)?, &cursor.key)? {
            Some(key) => Some(Cursor {
                table: cursor.table,
                key,
            }),
            None => Some(Cursor::start_of(cursor.table + 1)),
        };
        Ok(true)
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
        // The entries of indexes have nothing but their keys.
        if kind == ChangeKind::Deletion && old_value.is_some() {
            freed_bytes += key.len() as u64;
        }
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
