//! Waits for RocksDB's flushes and compactions outside of RocksDB.
//!
//! A write that waits inside is only woken when RocksDB has recovered from an error. After a full
//! disk, that may never happen, and nobody would learn that the state must be reopened.

use std::time::Duration;

use cirrus_platform::threads;
use rocksdb::{ErrorKind, WriteBatch, WriteOptions};

use super::RocksDbStore;
use crate::StorageError;

const RETRY_INTERVAL: Duration = Duration::from_millis(2);

impl RocksDbStore {
    /// Writes a batch once RocksDB accepts it, and returns its size in bytes. A refusal uses the
    /// batch up, so `make_batch` may be called again.
    ///
    /// # Errors
    /// Those of `make_batch`, and that of a flush or compaction after which RocksDB accepts
    /// nothing.
    pub(super) fn write_when_accepted(
        &self,
        make_batch: impl Fn() -> Result<WriteBatch, StorageError>,
    ) -> Result<u64, StorageError> {
        loop {
            // RocksDB charges each write for the size of the previous attempt. So only an empty
            // one can wait out a slowdown. It also replaces a full memtable, which may stop writes.
            if self.try_write(WriteBatch::default())? {
                let batch = make_batch()?;
                let bytes = batch.size_in_bytes() as u64;
                if self.try_write(batch)? {
                    return Ok(bytes);
                }
            }
            threads::sleep(RETRY_INTERVAL);
        }
    }

    /// Returns false, and writes nothing, if the write would have to wait.
    fn try_write(&self, batch: WriteBatch) -> Result<bool, StorageError> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        options.set_no_slowdown(true);

        match self.db.write_opt(batch, &options) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(false),
            Err(error) => Err(StorageError::blocks("write to the state")(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::thread;

    use rocksdb::properties::{ACTUAL_DELAYED_WRITE_RATE, IS_WRITE_STOPPED};

    use super::super::column_family;
    use super::*;
    use crate::state::store::{Compactions, Store as _};
    use crate::state::tables::APPLIED;
    use crate::{SharedResources, StorageConfig};

    const SLOWS_AT: &str = "level0_slowdown_writes_trigger";
    const STOPS_AT: &str = "level0_stop_writes_trigger";

    /// Opens a store with one file, which is too few to be compacted, and an unflushed write.
    fn store_with_one_file(directory: &Path) -> RocksDbStore {
        let resources = SharedResources::new(StorageConfig::default()).unwrap();
        let rocksdb = resources.rocksdb().unwrap();
        let store =
            RocksDbStore::open(directory, resources.config(), rocksdb, Compactions::On).unwrap();
        store.write_note(b"flushed", b"1").unwrap();
        store.flush().unwrap();
        store.write_note(b"unflushed", b"2").unwrap();
        store
    }

    fn set(store: &RocksDbStore, option: &str, value: &str) {
        let family = column_family(&store.db, APPLIED).unwrap();
        store.db.set_options_cf(family, &[(option, value)]).unwrap();
    }

    #[test]
    fn a_write_that_waits_for_a_stop_learns_that_the_disk_is_full() {
        let directory = tempfile::tempdir().unwrap();
        let store = store_with_one_file(directory.path());
        set(&store, STOPS_AT, "1");
        assert_eq!(store.db.property_int_value(IS_WRITE_STOPPED), Ok(Some(1)));
        // Whichever number the next table files get, they find no space.
        for number in 0..1000 {
            let file = directory.path().join(format!("{number:06}.sst"));
            if !file.exists() {
                std::os::unix::fs::symlink("/dev/full", file).unwrap();
            }
        }

        let written = thread::scope(|scope| {
            let waiting = scope.spawn(|| store.write_note(b"waiting", b"3"));
            // A write that begins later gets the same error, without having waited.
            thread::sleep(Duration::from_millis(100));
            store.flush().unwrap_err();
            waiting.join().unwrap()
        });

        let message = written.unwrap_err().to_string();
        assert!(StorageError::is_full_disk_in(&message), "{message}");
    }

    #[test]
    fn large_writes_go_on_while_rocksdb_only_slows_them() {
        let directory = tempfile::tempdir().unwrap();
        let store = store_with_one_file(directory.path());
        set(&store, SLOWS_AT, "1");
        let rate = store.db.property_int_value(ACTUAL_DELAYED_WRITE_RATE);
        assert_ne!(rate, Ok(Some(0)));

        for byte in 0..4 {
            let value = vec![byte; 256 << 10];
            store.write_note(b"large", &value).unwrap();
            assert_eq!(store.get(APPLIED, b"large").unwrap().unwrap(), value);
        }
    }
}
