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
    let entries = disk
        .list(directory)
        .map_err(StorageError::file("list", directory))?;
    for entry in entries {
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

    // The parent of a relative path with one component is the empty path.
    if let Some(parent) = directory.parent()
        && !parent.as_os_str().is_empty()
    {
        create_directory(disk, parent)?;
    }

    create_if_missing(disk, directory)?;
    sync_parent(disk, directory)
}

/// Creates a directory and its missing parents for files that no restart needs. This waits for no
/// fsync, so a crash may remove it.
///
/// # Errors
/// `Failed` if a file operation fails.
pub fn create_scratch_directory(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    if let Some(parent) = directory.parent()
        && !parent.as_os_str().is_empty()
        && !disk.is_directory(parent)
    {
        create_scratch_directory(disk, parent)?;
    }
    create_if_missing(disk, directory)
}

fn create_if_missing(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    match disk.create_directory(directory) {
        Ok(()) => Ok(()),
        Err(error)
            if error.kind() == std::io::ErrorKind::AlreadyExists
                && disk.is_directory(directory) =>
        {
            Ok(())
        }
        Err(error) => Err(StorageError::file("create", directory)(error)),
    }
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
    let written = disk.open(&temporary, OpenMode::Empty).and_then(|file| {
        file.write_all_at(contents, 0)?;
        file.sync_all()
    });
    if let Err(error) = written {
        // The caller gets the first error. If the file cannot be removed either, the next attempt
        // overwrites it.
        let _ = disk.remove_file(&temporary);
        return Err(StorageError::file("write", &temporary)(error));
    }

    disk.rename(&temporary, path)
        .map_err(StorageError::file("replace", path))?;
    sync_parent(disk, path)
}
