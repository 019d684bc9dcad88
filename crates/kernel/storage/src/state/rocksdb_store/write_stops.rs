//! Waits for RocksDB's flushes and compactions outside of RocksDB.
//!
//! A write that waits inside is only woken when RocksDB has recovered from an error. After a full
//! disk, that may never happen, and nobody would learn that the state must be reopened.

use std::time::Duration;

use cirrus_platform::threads;
use rocksdb::properties::IS_WRITE_STOPPED;
use rocksdb::{ErrorKind, WriteBatch, WriteOptions};

use super::RocksDbStore;
use crate::StorageError;

const LOOK_INTERVAL: Duration = Duration::from_millis(2);
const ACTION: &str = "write to the state";

impl RocksDbStore {
    /// Returns once RocksDB accepts a write, although perhaps slowly. Fails with the error of a
    /// flush or compaction, after which it accepts none.
    pub(super) fn wait_while_writes_are_stopped(&self) -> Result<(), StorageError> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        options.set_no_slowdown(true);

        loop {
            // Even an empty write replaces a full memtable, which is what stops writes.
            match self.db.write_opt(WriteBatch::default(), &options) {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Incomplete => {}
                Err(error) => return Err(StorageError::blocks(ACTION)(error)),
            }

            let is_stopped = self.db.property_int_value(IS_WRITE_STOPPED);
            if is_stopped.map_err(StorageError::rocksdb(ACTION))? != Some(1) {
                return Ok(());
            }
            threads::sleep(LOOK_INTERVAL);
        }
    }
}
