//! The file REPLICA in a state's directory. It names the replica that the state belongs to.
//!
//! If a shard's data on this node is lost, the shard gets a new, empty replica here, with a new id.
//! The log records the new replica first, and then the state of the old one is removed. If the node
//! crashes in between, the next start sees the old replica id in this file, and removes the state.

use std::io::ErrorKind;
use std::path::Path;

use cirrus_platform::Disk;

use super::generation::{Generations, live_directory};
use super::rocksdb_store::RocksDbStore;
use super::{ApplyBatch, ShardState};
use crate::durable_files::{create_directory, remove_directory, replace_file};
use crate::sealed::{seal_text, unseal_text};
use crate::{InspectedState, SharedResources, StorageError};

const FILE_NAME: &str = "REPLICA";

impl ShardState {
    /// Opens or creates a replica's state in `directory`. Removes the state of any other replica
    /// first. `begins` says whether the replica's log is still empty. If it is, a missing or
    /// invalid file REPLICA means that a crash interrupted such a removal, and the removal is
    /// repeated. Otherwise, it means damage, unless `directory` is empty.
    ///
    /// # Errors
    /// `Damaged` if the data there cannot be this replica's state; `Failed` if the disk fails.
    pub fn open_replica(
        directory: &Path,
        replica_id: u64,
        begins: bool,
        resources: &SharedResources,
    ) -> Result<Self, StorageError> {
        let disk = &**resources.disk();
        if !belongs_to_replica(disk, directory, replica_id, begins)? {
            start_empty(disk, directory, replica_id)?;
        }

        Self::open(directory, resources).map_err(|error| match error {
            // RocksDB reports a missing file as if the disk had failed.
            StorageError::Failed(text) if text.contains("No such file") => {
                StorageError::Damaged(text)
            }
            error => error,
        })
    }

    /// Reads a whole state on a real disk, and checks its blocks. Changes nothing.
    ///
    /// # Errors
    /// `Damaged`, `Failed`.
    pub fn inspect(
        directory: &Path,
        resources: &SharedResources,
    ) -> Result<InspectedState, StorageError> {
        let disk = &**resources.disk();
        let path = directory.join(FILE_NAME);
        let sealed = disk
            .read(&path)
            .map_err(StorageError::file("read", &path))?;
        let replica_id = named_replica(&sealed).ok_or_else(|| names_no_replica(&path))?;

        let rocksdb = resources
            .rocksdb()
            .ok_or_else(|| StorageError::Refused("the disk is simulated".to_owned()))?;
        let live = live_directory(disk, directory)?;
        let (applied, keys) = RocksDbStore::inspect(&live, resources.config(), rocksdb)?;
        Ok(InspectedState {
            replica_id,
            applied: applied.log_id,
            keys,
        })
    }

    /// Creates the state of another replica in `directory`: this state plus `batch`. Both share
    /// their table files as hard links. Nothing may be applied to this state in the meantime.
    ///
    /// # Errors
    /// `Refused` if this state already contains `batch`; `Failed`.
    pub fn fork(
        &self,
        directory: &Path,
        replica_id: u64,
        batch: &ApplyBatch,
    ) -> Result<Self, StorageError> {
        remove_directory(&**self.disk(), directory)?;
        let (_, generation) = Generations::open(self.disk().clone(), directory)?;
        let live = self.live();
        live.write_back()?;
        live.watch(live.store.checkpoint(&generation))?;
        // With the files, the new state shares their damage.
        live.damage.mark(&generation)?;

        let forked = live.watch(Self::open(directory, &self.resources))?;
        forked.apply(batch)?;
        forked.flush()?;

        // This comes last, so that a directory which a crash has left incomplete belongs to no
        // replica.
        write_replica_id(&**self.disk(), directory, replica_id)?;
        Ok(forked)
    }
}

/// Whether the file REPLICA in `directory` names this replica. If not, the directory's contents may
/// be removed. See [`ShardState::open_replica`] for `log_is_empty`, and for what counts as damage.
fn belongs_to_replica(
    disk: &dyn Disk,
    directory: &Path,
    replica_id: u64,
    log_is_empty: bool,
) -> Result<bool, StorageError> {
    let path = directory.join(FILE_NAME);
    match disk.read(&path) {
        Ok(sealed) => match named_replica(&sealed) {
            Some(found) => Ok(found == replica_id),
            None if log_is_empty => Ok(false),
            None => Err(names_no_replica(&path)),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => {
            if log_is_empty {
                return Ok(false);
            }
            let has_data = disk
                .list(directory)
                .is_ok_and(|entries| !entries.is_empty());
            if has_data {
                let problem = format!("{} is missing", path.display());
                return Err(StorageError::Damaged(problem));
            }
            Ok(false)
        }
        Err(error) => Err(StorageError::file("read", &path)(error)),
    }
}

/// Returns the id in the contents of a file REPLICA; `None` if they are invalid.
fn named_replica(sealed: &[u8]) -> Option<u64> {
    unseal_text(sealed).ok()?.parse().ok()
}

fn names_no_replica(path: &Path) -> StorageError {
    StorageError::Damaged(format!("{} has no valid replica id", path.display()))
}

/// Empties the directory, and records that it belongs to the replica `replica_id`.
fn start_empty(disk: &dyn Disk, directory: &Path, replica_id: u64) -> Result<(), StorageError> {
    remove_directory(disk, directory)?;
    create_directory(disk, directory)?;
    write_replica_id(disk, directory, replica_id)
}

fn write_replica_id(
    disk: &dyn Disk,
    directory: &Path,
    replica_id: u64,
) -> Result<(), StorageError> {
    replace_file(
        disk,
        &directory.join(FILE_NAME),
        seal_text(&replica_id.to_string()).as_bytes(),
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::{Effect, LogId, Table, effect};

    use super::*;
    use crate::{ApplyBatch, StorageConfig};

    #[test]
    fn a_replica_finds_its_own_state_and_never_anothers() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("shards/3");
        let resources = SharedResources::new(StorageConfig::default()).unwrap();
        let put = Effect {
            table: Table::Data.into(),
            key: "key".into(),
            change: Some(effect::Change::Put("value".into())),
        };
        let batch = ApplyBatch {
            effects: vec![put],
            applied: LogId { term: 1, index: 1 },
            membership: None,
        };
        let state = ShardState::open_replica(&directory, 7, false, &resources).unwrap();
        state.apply(&batch).unwrap();
        state.flush().unwrap();
        drop(state);

        let state = ShardState::open_replica(&directory, 7, false, &resources).unwrap();
        assert_eq!(state.get(Table::Data, b"key").unwrap().unwrap(), "value");
        drop(state);
        let state = ShardState::open_replica(&directory, 8, false, &resources).unwrap();
        assert_eq!(state.get(Table::Data, b"key").unwrap(), None);
        assert_eq!(state.applied().log_id, None);
        drop(state);

        // A flipped bit makes 9 of 8.
        let flipped = std::fs::read_to_string(directory.join(FILE_NAME))
            .unwrap()
            .replacen('8', "9", 1);
        std::fs::write(directory.join(FILE_NAME), flipped).unwrap();
        let opened = ShardState::open_replica(&directory, 8, false, &resources);
        assert!(matches!(opened, Err(StorageError::Damaged(_))));
        std::fs::remove_file(directory.join(FILE_NAME)).unwrap();
        let opened = ShardState::open_replica(&directory, 8, false, &resources);
        assert!(matches!(opened, Err(StorageError::Damaged(_))));
        ShardState::open_replica(&directory, 8, true, &resources).unwrap();
    }
}
