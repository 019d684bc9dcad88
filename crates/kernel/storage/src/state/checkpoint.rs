//! Checkpoints: complete copies of a state that consist of hard links to its files.

use std::path::{Path, PathBuf};

use cirrus_platform::{Disk, Kind};

use super::rocksdb_store::LOG;
use super::{Applied, backend};
use crate::{SharedResources, StorageError};

/// A complete checkpoint on disk.
#[derive(Clone, Debug, PartialEq)]
pub struct Checkpoint {
    /// The checkpoint's directory.
    pub directory: PathBuf,
    /// The state's position in the log, as read from the checkpoint's tables.
    pub applied: Applied,
}

impl Checkpoint {
    /// Checks a checkpoint, which may have come from another node, and reads its position in the
    /// log. Every table file that the checkpoint's manifest lists must exist, with the right size
    /// and a readable index, and the checkpoint must contain an applied id. The contents of blocks
    /// are only checked when they are read, as [`Self::verify`] does.
    ///
    /// # Errors
    /// `Refused`, with a description of the problem.
    pub fn open(directory: &Path, resources: &SharedResources) -> Result<Self, StorageError> {
        Self::read(directory, resources).map_err(|error| match error {
            StorageError::Refused(_) => error,
            _ => refused(directory, &error.to_string()),
        })
    }

    /// Like [`Self::open`], but passes on the errors of the store as they are.
    pub(super) fn read(
        directory: &Path,
        resources: &SharedResources,
    ) -> Result<Self, StorageError> {
        check_files(&**resources.disk(), directory)
            .map_err(|problem| refused(directory, &problem))?;
        let applied = backend::applied_of_checkpoint(directory, resources)?;
        if applied.log_id.is_none() {
            return Err(refused(directory, "its last applied log index is missing"));
        }
        Ok(Self {
            directory: directory.to_owned(),
            applied,
        })
    }
}

fn refused(directory: &Path, problem: &str) -> StorageError {
    StorageError::Refused(format!("checkpoint {}: {problem}", directory.display()))
}

/// Checks that a directory has only such files as a checkpoint may have.
fn check_files(disk: &dyn Disk, directory: &Path) -> Result<(), String> {
    for entry in disk.list(directory).map_err(|error| error.to_string())? {
        // A received checkpoint must not refer to files outside its directory.
        if !matches!(entry.kind, Kind::File(_)) {
            return Err(format!("{} is not a file", entry.name));
        }
        let extension = Path::new(&entry.name).extension();
        if extension.is_some_and(|extension| extension == LOG) {
            return Err(format!(
                "{} is a write-ahead log, which a state does not have",
                entry.name
            ));
        }
    }
    Ok(())
}
