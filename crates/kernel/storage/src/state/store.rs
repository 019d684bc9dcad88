//! Where a state keeps its tables.

use std::path::Path;

use bytes::Bytes;
use cirrus_proto::internal::v1::{LogId, StoredMembership, Table};
use cirrus_proto::merge::Direction;
use prost::Message;

use super::recent::Buffer;
use super::tables::{APPLIED, APPLIED_LOG_ID, APPLIED_MEMBERSHIP};
use super::{Applied, DropProgress, Leftovers, SimulatedDamage, StateStatistics, Visit};
use crate::StorageError;

/// The tables of one state. Each table is identified by its name, and its keys are in byte order.
///
/// There is no write-ahead log: a crash loses everything since the last flush. All tables are
/// written and flushed together, so the tables always correspond to exactly one applied id.
pub(super) trait Store: Send + Sync {
    /// Returns the newest value of a key.
    fn get(&self, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Returns the newest value of a key if that needs no access to the disk.
    fn get_in_memory(&self, table: &str, key: &[u8]) -> Result<InMemory, StorageError>;

    /// Visits the newest pairs with `start <= key < end` in order, until `visit` returns
    /// `Break`. Gives up where it would need the disk, or meets a long run of tombstones. The range
    /// is not empty.
    fn scan_in_memory(
        &self,
        direction: Direction,
        table: &str,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<Coverage, StorageError>;

    /// Returns the value of a key in the table [`APPLIED`] that would survive a crash.
    fn flushed(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Writes all changes of a buffer atomically, in memory. Returns their size in bytes.
    fn write(&self, buffer: &Buffer) -> Result<u64, StorageError>;

    /// Writes a value into the table [`APPLIED`], in memory.
    fn write_note(&self, key: &[u8], value: &[u8]) -> Result<(), StorageError>;

    /// Writes all tables to disk.
    fn flush(&self) -> Result<(), StorageError>;

    /// Frees the space of deleted values in a table, from `start` on, for a few files. Returns
    /// the key at which the next call should start, or `None` if the table is finished.
    fn compact(&self, table: &str, start: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;

    /// Drops the leftover at `start`, and some of those that follow in its table. It may drop any
    /// other leftover, too, and they may vanish from open snapshots. Drops nothing if the files
    /// that it must rewrite, and cannot free yet, have more than `room_bytes`.
    fn drop_leftovers(
        &self,
        leftovers: Leftovers,
        table: Table,
        start: &[u8],
        room_bytes: u64,
    ) -> Result<DropProgress, StorageError>;

    /// Returns a number for [`Self::has_snapshot_before`] that stands for all writes so far.
    fn sequence_number(&self) -> u64;

    /// Whether a snapshot is open that lacks some of these writes, and that
    /// [`Self::drop_leftovers`] could change.
    fn has_snapshot_before(&self, sequence_number: u64) -> Result<bool, StorageError>;

    /// Returns a consistent snapshot.
    fn snapshot(&self) -> Box<dyn StoreSnapshot + '_>;

    /// Flushes all tables, and creates a copy of them in `directory`, which must not exist yet.
    fn checkpoint(&self, directory: &Path) -> Result<(), StorageError>;

    /// Like [`Self::checkpoint`], but without the flush: the copy has what would survive a crash.
    /// This also works if the store refuses writes.
    fn copy_flushed(&self, directory: &Path) -> Result<(), StorageError>;

    /// Tries a last flush, then ends flushes and compactions for good, and waits for the running
    /// ones. Reads and [`Self::copy_flushed`] still work.
    fn stop_background_work(&self) {}

    /// Switches compactions on, in a store that was opened with [`Compactions::Off`].
    fn resume_compactions(&self) -> Result<(), StorageError>;

    /// Returns the sizes of the tables, without the state's own buffer.
    fn statistics(&self) -> StateStatistics;

    /// Returns the input size of the largest compaction of flushed files that waits or runs.
    fn compaction_backlog_bytes(&self) -> Result<u64, StorageError> {
        Ok(0)
    }

    /// Makes some keys unreadable if the store is simulated, and says which.
    fn simulate_damage(&self, _: SimulatedDamage) -> Option<String> {
        None
    }

    /// Whether [`Self::simulate_damage`] has hit this store, or one of which it is a copy.
    fn has_simulated_damage(&self) -> bool {
        false
    }
}

/// Whether a store compacts its files by itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Compactions {
    On,
    Off,
}

/// The result of a read that does not access the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InMemory {
    /// The value, or `None` if there is none.
    Found(Option<Bytes>),
    /// Only the disk knows.
    Unknown,
}

/// How a scan has ended that may give up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Coverage {
    /// It has visited its whole range, or as much of it as its visitor wanted.
    Complete,
    /// It has left pairs out.
    GaveUp,
}

/// A consistent snapshot of a store. Any thread can use it.
pub(super) trait StoreSnapshot: Send + Sync {
    fn get(&self, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Returns the value of a key if that needs no access to the disk.
    fn get_in_memory(&self, table: &str, key: &[u8]) -> Result<InMemory, StorageError>;

    /// Visits keys and values in order, until `visit` returns `Break`.
    fn scan(&self, scan: &StoreScan<'_>, visit: &mut Visit<'_>) -> Result<(), StorageError>;
}

/// Takes a range's first key, the first key after it, and how many tombstones it has at least.
pub(super) type NoteRange<'s> = dyn Fn(&[u8], Option<&[u8]>, usize) + 's;

/// A scan of the keys with `start <= key < end`. The range is not empty.
pub(super) struct StoreScan<'s> {
    pub(super) direction: Direction,
    pub(super) table: &'s str,
    pub(super) start: &'s [u8],
    pub(super) end: Option<&'s [u8]>,
    /// False for a scan that reads each block only once.
    pub(super) fills_cache: bool,
    /// Is told of the first range in which the store has many tombstones and no key.
    pub(super) note_empty: &'s NoteRange<'s>,
}

/// Reads a state's position in the log. It is stored under two keys, which are only guaranteed to
/// match if `get` reads from a snapshot or if nothing is being written.
pub(super) fn applied(
    get: impl Fn(&str, &[u8]) -> Result<Option<Bytes>, StorageError>,
) -> Result<Applied, StorageError> {
    let log_id: Option<LogId> = decoded(APPLIED_LOG_ID, get(APPLIED, APPLIED_LOG_ID)?)?;
    let membership: Option<StoredMembership> =
        decoded(APPLIED_MEMBERSHIP, get(APPLIED, APPLIED_MEMBERSHIP)?)?;
    Ok(Applied {
        log_id,
        membership: membership.unwrap_or_default(),
    })
}

/// Decodes a value of the table [`APPLIED`].
pub(super) fn decoded<M: Message + Default>(
    key: &[u8],
    value: Option<Bytes>,
) -> Result<Option<M>, StorageError> {
    let damaged = |error| {
        StorageError::Damaged(format!(
            "cannot decode the state's {}: {error}",
            String::from_utf8_lossy(key)
        ))
    };
    value.map(M::decode).transpose().map_err(damaged)
}
