//! Chooses the store for a disk: RocksDB, or a store in memory if the disk is simulated.

use std::path::Path;

use super::Applied;
use super::memory_store::MemoryStore;
use super::rocksdb_store::RocksDbStore;
use super::store::{Compactions, Store};
use crate::{SharedResources, StorageError};

/// Opens or creates the store in a directory.
pub(super) fn open(
    directory: &Path,
    resources: &SharedResources,
    compactions: Compactions,
) -> Result<Box<dyn Store>, StorageError> {
    let config = resources.config();
    Ok(match resources.rocksdb() {
        Some(rocksdb) => Box::new(RocksDbStore::open(directory, config, rocksdb, compactions)?),
        None => Box::new(MemoryStore::open(resources.disk().clone(), directory)?),
    })
}

/// Opens a copy of a store only for reading, so that each block comes from the disk.
/// `compactions` are those of the original.
pub(super) fn open_uncached(
    directory: &Path,
    resources: &SharedResources,
    compactions: Compactions,
) -> Result<Box<dyn Store>, StorageError> {
    Ok(match resources.rocksdb() {
        Some(rocksdb) => Box::new(RocksDbStore::open_uncached(
            directory,
            rocksdb,
            compactions,
        )?),
        None => Box::new(MemoryStore::open(resources.disk().clone(), directory)?),
    })
}

/// Checks the store in a checkpoint, and returns its position in the log.
pub(super) fn applied_of_checkpoint(
    directory: &Path,
    resources: &SharedResources,
) -> Result<Applied, StorageError> {
    match resources.rocksdb() {
        Some(rocksdb) => {
            RocksDbStore::applied_of_checkpoint(directory, resources.config(), rocksdb)
        }
        None => MemoryStore::applied_of_checkpoint(&**resources.disk(), directory),
    }
}
