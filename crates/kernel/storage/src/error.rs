//! The errors of this crate, classified by what the caller must do about them.

use std::fmt::Display;
use std::path::Path;

use cirrus_proto::Failure;
use nix::errno::Errno;

/// How the text of [`StorageError::Damaged`] begins.
const DAMAGED: &str = "stored data is damaged";

/// The system's text for ENOSPC.
const FULL_DISK: &str = "No space left on device";

/// Causes that say nothing about the data, although RocksDB may report them as corruption.
const SHORTAGES: [&str; 3] = ["Too many open files", FULL_DISK, "Cannot allocate memory"];

/// The reason why a storage call failed. Programs check the variant; the text is for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The disk or RocksDB failed. A write in progress may or may not have taken effect, so stop
    /// using this log or state.
    #[error("storage failed: {0}")]
    Failed(String),
    /// The data on disk differs from the data that was written. Do not use it; rebuild the replica
    /// from the other replicas.
    #[error("{DAMAGED}: {0}")]
    Damaged(String),
    /// The request itself is wrong, for example because of a gap in the log or a broken checkpoint.
    /// Nothing was changed.
    #[error("refused by storage: {0}")]
    Refused(String),
    /// The log was closed.
    #[error("storage is closed")]
    Closed,
}

/// For a request, every failure of storage is an error in the node itself.
impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        Failure::internal(error)
    }
}

impl StorageError {
    /// Whether a message reports [`StorageError::Damaged`]. Errors lose their type on their way
    /// through SQLite, Lua, Raft or the network, but they keep their text. Anywhere else, match
    /// the variant.
    pub fn is_damage_in(message: &str) -> bool {
        message.contains(DAMAGED)
    }

    /// Whether a message reports a write that has found the disk full. Like
    /// [`Self::is_damage_in`], this works on an error that has lost its type.
    pub fn is_full_disk_in(message: &str) -> bool {
        message.contains(FULL_DISK)
    }

    /// Converts errors from RocksDB, for use with `map_err`. `action` names the failed operation.
    pub(crate) fn rocksdb(action: impl Display) -> impl FnOnce(rocksdb::Error) -> StorageError {
        move |error| {
            let text = format!("cannot {action}: {error}");
            let is_shortage = SHORTAGES.iter().any(|cause| text.contains(cause));
            if error.kind() == rocksdb::ErrorKind::Corruption && !is_shortage {
                StorageError::Damaged(text)
            } else {
                StorageError::Failed(text)
            }
        }
    }

    /// Like [`Self::rocksdb`], for a state that is open, or a copy of one. There, a sector that the
    /// disk cannot read is damage, too.
    pub(crate) fn blocks(action: impl Display) -> impl FnOnce(rocksdb::Error) -> StorageError {
        move |error| match Self::rocksdb(action)(error) {
            StorageError::Failed(text) if is_unreadable_sector(&text) => {
                StorageError::Damaged(text)
            }
            error => error,
        }
    }

    /// Converts errors from the file system, for use with `map_err`.
    pub(crate) fn file(action: &str, path: &Path) -> impl FnOnce(std::io::Error) -> StorageError {
        move |error| StorageError::Failed(format!("cannot {action} {}: {error}", path.display()))
    }

    /// Converts the error of a read from one of a state's files. As in [`Self::blocks`], a sector
    /// that the disk cannot read is damage.
    pub(crate) fn state_file(path: &Path, error: &std::io::Error) -> StorageError {
        let text = format!("cannot read {}: {error}", path.display());
        if error.raw_os_error().map(Errno::from_raw) == Some(Errno::EIO) {
            StorageError::Damaged(text)
        } else {
            StorageError::Failed(text)
        }
    }
}

/// Whether RocksDB's message says that a read has failed with EIO. It reads table files with
/// `pread`, and its manifest sequentially.
fn is_unreadable_sector(message: &str) -> bool {
    let is_read =
        message.contains("While pread") || message.contains("While reading file sequentially");
    is_read && message.contains("Input/output error")
}
