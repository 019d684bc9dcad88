//! Manages the files in the log's directory.
//!
//! | name | holds |
//! | --- | --- |
//! | `N.segment` | a segment of the log |
//! | `N.spare` | a freed segment, which will be reused with a new number |
//! | `prepared.tmp` | a file that is being filled with zeros |
//! | `LOCK` | nothing; the process that has opened the log holds a lock on it |
//!
//! Files are filled with zeros before they are used, so that writing a record neither allocates
//! blocks nor changes the file's size. The fsync after it therefore has no metadata to write.
//!
//! A log in RocksDB would also pay for memtables, flushes and compactions of data that is read once
//! or never. `O_DIRECT` gains too little to be worth aligned buffers.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cirrus_platform::{Disk, DiskFile, OpenMode};
use parking_lot::RwLock;

use crate::StorageError;
use crate::durable_files::sync_directory;

pub(super) const SEGMENT: &str = "segment";
pub(super) const SPARE: &str = "spare";
const ZEROS_BYTES: usize = 256 << 10;

/// The open segment files, for readers.
pub(super) type SegmentFiles = RwLock<HashMap<u64, Arc<dyn DiskFile>>>;

pub(super) fn path_of(directory: &Path, number: u64, kind: &str) -> PathBuf {
    // Pad the numbers with zeros, so that names sort in numerical order.
    directory.join(format!("{number:020}.{kind}"))
}

/// Returns the numbers of all files of a kind, sorted.
pub(super) fn list(
    disk: &dyn Disk,
    directory: &Path,
    kind: &str,
) -> Result<Vec<u64>, StorageError> {
    let mut numbers = Vec::new();
    for entry in disk
        .list(directory)
        .map_err(StorageError::file("list", directory))?
    {
        let path = directory.join(entry.name);
        if path.extension().is_some_and(|extension| extension == kind) {
            let number = path
                .file_stem()
                .and_then(|stem| stem.to_str()?.parse().ok());
            numbers.push(number.ok_or_else(|| {
                StorageError::Damaged(format!(
                    "{} is not named like a log segment. If someone has put the file there, move \
                     it out of the directory, and start the node again",
                    path.display()
                ))
            })?);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

pub(super) fn open(disk: &dyn Disk, path: &Path) -> Result<Arc<dyn DiskFile>, StorageError> {
    disk.open(path, OpenMode::Existing)
        .map_err(StorageError::file("open", path))
}

pub(super) fn rename(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StorageError> {
    disk.rename(from, to)
        .map_err(StorageError::file("rename", from))
}

pub(super) fn remove(disk: &dyn Disk, path: &Path) -> Result<(), StorageError> {
    disk.remove_file(path)
        .map_err(StorageError::file("remove", path))
}

/// Creates a new segment that is filled with zeros, and makes it durable.
pub(super) fn create(
    disk: &dyn Disk,
    directory: &Path,
    number: u64,
    bytes: u64,
) -> Result<Arc<dyn DiskFile>, StorageError> {
    let temporary = temporary_path(directory);
    let file = disk
        .open(&temporary, OpenMode::Empty)
        .map_err(StorageError::file("create", &temporary))?;
    fill_and_name(disk, directory, &*file, number, bytes)?;
    sync_directory(disk, directory)?;
    Ok(file)
}

/// Turns the empty file at [`temporary_path`] into a segment. Its name is not durable yet.
pub(super) fn fill_and_name(
    disk: &dyn Disk,
    directory: &Path,
    file: &dyn DiskFile,
    number: u64,
    bytes: u64,
) -> Result<(), StorageError> {
    let temporary = temporary_path(directory);
    fill_with_zeros(file, 0, bytes).map_err(StorageError::file("fill", &temporary))?;
    file.sync_all()
        .map_err(StorageError::file("fsync", &temporary))?;
    rename(disk, &temporary, &path_of(directory, number, SEGMENT))
}

pub(super) fn temporary_path(directory: &Path) -> PathBuf {
    directory.join("prepared.tmp")
}

pub(super) fn fill_with_zeros(file: &dyn DiskFile, from: u64, to: u64) -> std::io::Result<()> {
    let zeros = vec![0; ZEROS_BYTES.min((to - from.min(to)) as usize)];
    let mut offset = from;
    while offset < to {
        let bytes = (to - offset).min(ZEROS_BYTES as u64);
        file.write_all_at(&zeros[..bytes as usize], offset)?;
        offset += bytes;
    }
    Ok(())
}
