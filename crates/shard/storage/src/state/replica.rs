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
        let path = directory.join(FILE_NAME);
        match disk.read(&path).map(named_replica) {
            Ok(Some(found)) if found == replica_id => {}
            Ok(found) if begins || found.is_some() => begin(disk, directory, replica_id)?,
            Ok(_) => {
                return Err(StorageError::Damaged(format!(
                    "{}: does not name a replica",
                    path.display()
                )));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if !begins
                    && disk
                        .list(directory)
                        .is_ok_and(|entries| !entries.is_empty())
                {
                    return Err(StorageError::Damaged(format!(
                        "{} is missing",
                        path.display()
                    )));
                }
                begin(disk, directory, replica_id)?;
            }
            Err(error) => return Err(StorageError::file("read", &path)(error)),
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
        let replica_id = named_replica(
            disk.read(&path)
                .map_err(StorageError::file("read", &path))?,
        )
        .ok_or_else(|| {
            StorageError::Damaged(format!("{}: does not name a replica", path.display()))
        })?;
        let rocksdb = resources
            .rocksdb()
            .ok_or_else(|| StorageError::Refused("the disk is simulated".to_owned()))?;
        let (applied, keys) = RocksDbStore::inspect(
            &live_directory(disk, directory)?,
            resources.config(),
            rocksdb,
        )?;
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
        live.store.checkpoint(&generation)?;
        let forked = Self::open(directory, &self.resources)?;
        forked.apply(batch)?;
        forked.flush()?;
        // This comes last, so that a directory which a crash has left incomplete belongs to no
        // replica.
        name(&**self.disk(), directory, replica_id)?;
        Ok(forked)
    }
}

fn named_replica(sealed: Vec<u8>) -> Option<u64> {
    unseal_text(&sealed).ok()?.parse().ok()
}

fn begin(disk: &dyn Disk, directory: &Path, replica_id: u64) -> Result<(), StorageError> {
    remove_directory(disk, directory)?;
    create_directory(disk, directory)?;
    name(disk, directory, replica_id)
}

fn name(disk: &dyn Disk, directory: &Path, replica_id: u64) -> Result<(), StorageError> {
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
