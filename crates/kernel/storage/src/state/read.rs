//! Reads from a state.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::cipher::Cipher;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;

use super::recent::{BufferedApplied, BufferedTable};
use super::scan::TableScan;
use super::store::{self, InMemory, StoreSnapshot};
use super::tables::{TABLES, table_name};
use super::{Applied, Live, ShardState};
use crate::StorageError;

/// The callback for each key and value of a scan. If it returns `Break`, the scan ends.
pub type Visit<'call> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'call;

impl ShardState {
    /// Returns the cipher for the state's sealed values; `None` if the node does not encrypt.
    #[inline]
    pub fn cipher(&self) -> Option<&dyn Cipher> {
        self.resources.cipher.as_deref()
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// `Damaged`, `Failed`; `Refused` if `table` is `Unspecified`.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let live = self.live();
        let name = table_name(table)?;
        // Look in the buffer first. Effects that leave it in the meantime are already in RocksDB.
        match live.recent.get(table, key) {
            Some(value) => Ok(value),
            None => live.watch(live.store.get(name, key)),
        }
    }

    /// Returns the value of a key if that needs no access to the disk. A disk that does not respond
    /// cannot delay this.
    ///
    /// # Errors
    /// Like [`Self::get`].
    pub fn get_in_memory(&self, table: Table, key: &[u8]) -> Result<InMemory, StorageError> {
        let live = self.live();
        let name = table_name(table)?;
        match live.recent.get(table, key) {
            Some(value) => Ok(InMemory::Found(value)),
            None => live.watch(live.store.get_in_memory(name, key)),
        }
    }

    /// Visits the key-value pairs with `start` <= key < `end` in order, until `visit` returns
    /// `Break`. Without an `end`, the scan goes up to the last key. It sees a consistent snapshot,
    /// and writes nothing. A run of deleted keys costs time only once.
    ///
    /// # Errors
    /// `Damaged`, `Failed`; `Refused` if `table` is `Unspecified`.
    pub fn scan(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let live = self.live();
        let (buffered, stored) = live
            .recent
            .freeze(|buffers| (buffers.table(table), live.store.snapshot()));
        let scan = TableScan {
            table,
            buffered: &buffered,
            stored: &*stored,
            recent: &live.recent,
            fills_cache: true,
        };
        live.watch(scan.run(direction, start, end, visit))
    }

    /// Keeps the current state open, so that consistent snapshots of it can be taken with
    /// [`PinnedState::snapshot`]. This is a separate step, since a snapshot borrows from the
    /// state's tables, which an install may replace.
    pub fn pin(&self) -> PinnedState {
        PinnedState { live: self.live() }
    }
}

/// A state that stays open even if another one is installed. Drop it soon, since the files of a
/// replaced state are only removed once no `PinnedState` refers to it.
#[derive(Clone)]
pub struct PinnedState {
    pub(super) live: Arc<Live>,
}

impl PinnedState {
    /// Returns a snapshot of the state as it is now.
    pub fn snapshot(&self) -> StateSnapshot<'_> {
        let Live { recent, store, .. } = &*self.live;
        recent.freeze(|buffers| StateSnapshot {
            buffered: TABLES.map(|table| buffers.table(table)),
            buffered_applied: buffers.applied(),
            stored: store.snapshot(),
            live: &self.live,
        })
    }
}

/// A consistent snapshot of a state. Any thread can use it. Later effects are invisible.
pub struct StateSnapshot<'pin> {
    /// In the order of [`TABLES`].
    buffered: [BufferedTable; TABLES.len()],
    buffered_applied: BufferedApplied,
    stored: Box<dyn StoreSnapshot + 'pin>,
    live: &'pin Live,
}

impl StateSnapshot<'_> {
    /// Returns the view of one table. Its scans fill the block cache.
    fn table(&self, table: Table) -> Result<TableScan<'_>, StorageError> {
        let found = TABLES
            .iter()
            .zip(&self.buffered)
            .find(|(known, _)| **known == table);
        let (_, buffered) =
            found.ok_or_else(|| StorageError::Refused("no table is named".to_owned()))?;
        Ok(TableScan {
            table,
            buffered,
            stored: &*self.stored,
            recent: &self.live.recent,
            fills_cache: true,
        })
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// The same as for [`ShardState::get`].
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match self.table(table)?.buffered.get(key) {
            Some(value) => Ok(value.map(Bytes::copy_from_slice)),
            None => self.live.watch(self.stored.get(table_name(table)?, key)),
        }
    }

    /// Like [`ShardState::get_in_memory`].
    ///
    /// # Errors
    /// The same as for [`ShardState::get`].
    pub fn get_in_memory(&self, table: Table, key: &[u8]) -> Result<InMemory, StorageError> {
        match self.table(table)?.buffered.get(key) {
            Some(value) => Ok(InMemory::Found(value.map(Bytes::copy_from_slice))),
            None => self
                .live
                .watch(self.stored.get_in_memory(table_name(table)?, key)),
        }
    }

    /// Like [`ShardState::scan`].
    ///
    /// # Errors
    /// The same as for [`ShardState::scan`].
    pub fn scan(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        self.live
            .watch(self.table(table)?.run(direction, start, end, visit))
    }

    /// Visits a table's pairs from `start` on, without filling the cache. This suits a reader of
    /// everything.
    ///
    /// # Errors
    /// The same as for [`ShardState::scan`].
    pub fn scan_once(
        &self,
        table: Table,
        start: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let scan = TableScan {
            fills_cache: false,
            ..self.table(table)?
        };
        self.live
            .watch(scan.run(Direction::Ascending, start, None, visit))
    }

    /// Returns the applied id and the membership of this snapshot.
    ///
    /// # Errors
    /// `Damaged`, `Failed`.
    pub fn applied(&self) -> Result<Applied, StorageError> {
        let stored = store::applied(|table, key| self.live.watch(self.stored.get(table, key)))?;
        let BufferedApplied { log_id, membership } = &self.buffered_applied;
        let membership = membership.as_deref().cloned().unwrap_or(stored.membership);
        Ok(Applied {
            log_id: log_id.or(stored.log_id),
            membership,
        })
    }
}
