//! File operations that return only after their effects are on disk.
//!
//! On POSIX systems, creating, renaming or removing a file is durable only after its directory has
//! been fsynced.

use std::path::Path;

use cirrus_platform::{Disk, OpenMode};

use crate::StorageError;

/// Fsyncs a directory, which makes the names of its files durable.
pub(crate) fn sync_directory(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    disk.sync_directory(directory)
        .map_err(StorageError::file("fsync directory", directory))
}

/// Makes a directory and all files in it durable. The directory must not contain subdirectories.
pub(crate) fn sync_files_in(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    for entry in disk
        .list(directory)
        .map_err(StorageError::file("list", directory))?
    {
        let path = directory.join(entry.name);
        disk.open(&path, OpenMode::Existing)
            .and_then(|file| file.sync_all())
            .map_err(StorageError::file("fsync", &path))?;
    }
    sync_directory(disk, directory)
}

/// Creates a directory and its missing parents, and makes them durable.
///
/// # Errors
/// `Failed` if a file operation fails.
pub fn create_directory(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    if disk.is_directory(directory) {
        return Ok(());
    }
    if let Some(parent) = directory
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
    {
        create_directory(disk, parent)?;
    }
    match disk.create_directory(directory) {
        // Another thread has created it in the meantime.
        Err(error)
            if error.kind() == std::io::ErrorKind::AlreadyExists
                && disk.is_directory(directory) =>
        {
            Ok(())
        }
        other => other.map_err(StorageError::file("create", directory)),
    }?;
    sync_parent(disk, directory)
}

/// Removes a directory with everything in it, if it exists.
///
/// # Errors
/// If the disk fails.
pub fn remove_directory(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    match disk.remove_directory(directory) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other.map_err(StorageError::file("remove", directory)),
    }
}

/// Makes the name of `path` durable by fsyncing its parent directory.
pub(crate) fn sync_parent(disk: &dyn Disk, path: &Path) -> Result<(), StorageError> {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => sync_directory(disk, Path::new(".")),
        Some(parent) => sync_directory(disk, parent),
        None => Ok(()),
    }
}

/// Replaces the contents of a small file. After a crash, the file has either the old or the new
/// contents, never a mixture.
///
/// # Errors
/// `Failed` if a file operation fails. The file still has either the old or the new contents.
pub fn replace_file(disk: &dyn Disk, path: &Path, contents: &[u8]) -> Result<(), StorageError> {
    let temporary = path.with_extension("tmp");
    disk.open(&temporary, OpenMode::Empty)
        .and_then(|file| {
            file.write_all_at(contents, 0)?;
            file.sync_all()
        })
        // The caller gets the first error. If the file cannot be removed either, the next attempt
        // overwrites it.
        .inspect_err(|_| drop(disk.remove_file(&temporary)))
        .map_err(StorageError::file("write", &temporary))?;
    disk.rename(&temporary, path)
        .map_err(StorageError::file("replace", path))?;
    sync_parent(disk, path)
}
