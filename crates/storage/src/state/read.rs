//! Reads from a state.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::cipher::Cipher;
use cirrus_proto::internal::v1::Table;

use super::store::{self, InMemory, StoreSnapshot};
use super::tables::table_name;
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
        match live.recent.get(table, key, |value| value.map(Bytes::copy_from_slice)) {
            Some(value) => Ok(value),
            None => live.store.get(name, key),
        }
    }

    /// Returns the value of a key if that needs no access to the disk. A disk that does not respond cannot delay this.
    ///
    /// # Errors
    /// Like [`Self::get`].
    pub fn get_in_memory(&self, table: Table, key: &[u8]) -> Result<InMemory, StorageError> {
        let live = self.live();
        let name = table_name(table)?;
        match live.recent.get(table, key, |value| value.map(Bytes::copy_from_slice)) {
            Some(value) => Ok(InMemory::Found(value)),
            None => live.store.get_in_memory(name, key),
        }
    }

    /// Visits the key-value pairs with `start` <= key < `end` in byte order, until `visit` returns `Break`. Without an `end`, the scan goes
    /// up to the last key. It sees a consistent snapshot. If the buffer contains changes to the table, it is written back first.
    ///
    /// # Errors
    /// `Damaged`, `Failed`; `Refused` if `table` is `Unspecified`.
    pub fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let live = self.live();
        if live.recent.touches(table) {
            live.write_back()?;
        }
        live.store.scan(table_name(table)?, start, end, visit)
    }

    /// Keeps the current state open, so that consistent snapshots of it can be taken with [`PinnedState::snapshot`]. This is a separate
    /// step, since a snapshot borrows from the state's tables, which an install may replace.
    pub fn pin(&self) -> PinnedState {
        PinnedState { live: self.live() }
    }
}

/// A state that stays open even if another one is installed. Drop it soon, since the files of a replaced state are only removed once no
/// `PinnedState` refers to it.
#[derive(Clone)]
pub struct PinnedState {
    live: Arc<Live>,
}

impl PinnedState {
    /// Returns a snapshot of the state as it is now.
    ///
    /// # Errors
    /// `Failed`.
    pub fn snapshot(&self) -> Result<StateSnapshot<'_>, StorageError> {
        self.live.write_back()?;
        Ok(StateSnapshot(self.live.store.snapshot()))
    }
}

/// A consistent snapshot of a state. Any thread can use it. Later effects are invisible.
pub struct StateSnapshot<'pin>(pub(super) Box<dyn StoreSnapshot + 'pin>);

impl StateSnapshot<'_> {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// The same as for [`ShardState::get`].
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.0.get(table_name(table)?, key)
    }

    /// Like [`ShardState::scan`].
    ///
    /// # Errors
    /// The same as for [`ShardState::scan`].
    pub fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        self.0.scan(table_name(table)?, start, end, true, visit)
    }

    /// Visits a table's pairs from `start` on, without filling the cache. This suits a reader of everything.
    ///
    /// # Errors
    /// The same as for [`ShardState::scan`].
    pub fn scan_once(&self, table: Table, start: &[u8], visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.0.scan(table_name(table)?, start, None, false, visit)
    }

    /// Returns the applied id and the membership of this snapshot.
    ///
    /// # Errors
    /// `Damaged`, `Failed`.
    pub fn applied(&self) -> Result<Applied, StorageError> {
        store::applied(|table, key| self.0.get(table, key))
    }
}
