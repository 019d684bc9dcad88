//! Remembers that a state has a damaged block.
//!
//! Whoever meets the block marks the state, which goes on serving what is readable. The mark is the
//! file DAMAGED among the state's files, so it outlasts a restart, and goes when they are replaced.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cirrus_platform::{Disk, OpenMode};
use parking_lot::Mutex;

use super::ShardState;
use super::store::Compactions;
use crate::StorageError;

const FILE_NAME: &str = "DAMAGED";

/// The damage that was found in one generation of a state.
pub(super) struct Damage {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// The first error that has revealed it.
    problem: Mutex<Option<String>>,
}

impl Damage {
    /// Reads the mark of the generation in `directory`.
    pub(super) fn load(disk: Arc<dyn Disk>, directory: &Path) -> Self {
        let mark = disk.read(&directory.join(FILE_NAME)).ok();
        let problem = mark.map(|text| String::from_utf8_lossy(&text).into_owned());
        Damage {
            disk,
            directory: directory.to_owned(),
            problem: Mutex::new(problem),
        }
    }

    pub(super) fn is_found(&self) -> bool {
        self.problem.lock().is_some()
    }

    /// Says how to open the store. After a compaction has met a damaged block, RocksDB refuses all
    /// writes, so a damaged state has none. Compactions cannot leave the damaged file out.
    pub(super) fn compactions(&self) -> Compactions {
        if self.is_found() {
            Compactions::Off
        } else {
            Compactions::On
        }
    }

    /// Marks the state if this error of its store means damage.
    #[cold]
    pub(super) fn note(&self, error: &StorageError) {
        let StorageError::Damaged(problem) = error else {
            return;
        };
        {
            let mut first_problem = self.problem.lock();
            if first_problem.is_some() {
                return;
            }
            *first_problem = Some(problem.clone());
        }

        let directory = self.directory.display();
        tracing::error!(
            %directory,
            problem,
            "a replica has a damaged block; check this node's disk. Cirrus rebuilds the replica \
             automatically from an intact one; if none exists, restore a backup"
        );
        metrics::counter!("cirrus_state_damages_total").increment(1);
        if let Err(error) = self.mark(&self.directory) {
            tracing::warn!(
                %error,
                "could not record the replica's damage on disk, so the node forgets the damage at \
                 a restart; check this node's disk"
            );
        }
    }

    /// Writes the mark into a directory with the same files, if damage was found. There is no
    /// fsync, since any reader may get here, and a mark that is lost is soon made again.
    pub(super) fn mark(&self, directory: &Path) -> Result<(), StorageError> {
        let Some(problem) = self.problem.lock().clone() else {
            return Ok(());
        };
        let path = directory.join(FILE_NAME);
        self.disk
            .open(&path, OpenMode::Empty)
            .and_then(|file| file.write_all_at(problem.as_bytes(), 0))
            .map_err(StorageError::file("write", &path))
    }

    /// Removes the mark, since all blocks have turned out to be readable.
    pub(super) fn clear(&self) -> Result<(), StorageError> {
        let path = self.directory.join(FILE_NAME);
        if let Err(error) = self.disk.remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(StorageError::file("remove", &path)(error));
        }
        *self.problem.lock() = None;
        Ok(())
    }
}

/// A damaged block in a simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SimulatedDamage {
    /// Chooses the block among all that the state has.
    pub choice: u64,
    /// Whether a compaction meets the block, so that all writes fail until the state is reopened.
    pub stops_writes: bool,
}

impl ShardState {
    /// Whether a damaged block was found in the state.
    pub fn is_damaged(&self) -> bool {
        self.live.read().damage.is_found()
    }

    /// Marks the state if this error means damage. Call it after a failed read of a file in one of
    /// the state's checkpoints, since the state does not see such reads.
    pub fn note_read_error(&self, path: &Path, error: &io::Error) {
        let error = StorageError::state_file(path, error);
        self.live().damage.note(&error);
    }

    /// Flushes the state, and makes a few of its keys unreadable, also in all later copies of its
    /// files. Returns a description of them, or `None` if nothing has changed. Only the simulator
    /// calls this. On a real disk, it only flushes.
    pub fn simulate_damage(&self, damage: SimulatedDamage) -> Option<String> {
        self.flush().ok()?;
        self.live().store.simulate_damage(damage)
    }

    /// Whether the state has keys that [`Self::simulate_damage`] has made unreadable.
    pub fn has_simulated_damage(&self) -> bool {
        self.live().store.has_simulated_damage()
    }
}
