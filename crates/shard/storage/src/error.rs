//! The errors of this crate, classified by what the caller must do about them.

use std::fmt::Display;
use std::path::Path;

/// The reason why a storage call failed. Programs check the variant; the text is for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The disk or RocksDB failed. A write in progress may or may not have taken effect, so stop
    /// using this log or state.
    #[error("storage failed: {0}")]
    Failed(String),
    /// The data on disk differs from the data that was written. Do not use it; rebuild the replica
    /// from the other replicas.
    #[error("stored data is damaged: {0}")]
    Damaged(String),
    /// The request itself is wrong, for example because of a gap in the log or a broken checkpoint.
    /// Nothing was changed.
    #[error("refused by storage: {0}")]
    Refused(String),
    /// The log was closed.
    #[error("storage is closed")]
    Closed,
}

impl StorageError {
    /// Converts errors from RocksDB, for use with `map_err`. `action` names the failed operation.
    pub(crate) fn rocksdb(action: impl Display) -> impl FnOnce(rocksdb::Error) -> StorageError {
        move |error| match error.kind() {
            rocksdb::ErrorKind::Corruption => StorageError::Damaged(format!("{action}: {error}")),
            _ => StorageError::Failed(format!("{action}: {error}")),
        }
    }

    /// Converts errors from the file system, for use with `map_err`.
    pub(crate) fn file(action: &str, path: &Path) -> impl FnOnce(std::io::Error) -> StorageError {
        move |error| StorageError::Failed(format!("{action} {}: {error}", path.display()))
    }
}
