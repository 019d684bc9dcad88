//! The file operations that nodes use.

use std::any::Any;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A disk. Like on any POSIX system, written data survives a power cut only after the file was
/// fsynced, and the name of a new, renamed or removed file only after its directory was fsynced.
pub trait Disk: Send + Sync {
    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// Those of the file system; `AlreadyExists` for [`OpenMode::New`].
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;

    /// Returns the contents of a file.
    ///
    /// # Errors
    /// Those of the file system.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Returns what is at `path`, without following a symbolic link.
    ///
    /// # Errors
    /// `NotFound` if there is nothing.
    fn kind(&self, path: &Path) -> io::Result<Kind>;

    /// Returns the contents of a directory, sorted by name.
    ///
    /// # Errors
    /// Those of the file system.
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>>;

    /// Creates a directory that only its owner can enter. The parent must exist.
    ///
    /// # Errors
    /// `AlreadyExists`, and those of the file system.
    fn create_directory(&self, path: &Path) -> io::Result<()>;

    /// Renames a file or a directory. Replaces an existing file.
    ///
    /// # Errors
    /// Those of the file system.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Those of the file system.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory with everything in it.
    ///
    /// # Errors
    /// Those of the file system.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    ///
    /// # Errors
    /// Those of the file system.
    fn sync_directory(&self, path: &Path) -> io::Result<()>;

    /// Locks a file, which is created if necessary, until the result is dropped.
    ///
    /// # Errors
    /// `WouldBlock` if another process holds the lock; those of the file system.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send + Sync>>;

    /// Returns the size of the file system that contains `path`, and its free space.
    ///
    /// # Errors
    /// Those of the file system.
    fn usage(&self, path: &Path) -> io::Result<DiskUsage>;

    /// Whether the disk is simulated. RocksDB cannot use such a disk, because it opens its files
    /// itself.
    fn is_simulated(&self) -> bool {
        false
    }

    /// Returns how long the next fsync takes on a simulated disk. Operations on such a disk return
    /// at once, so the caller must wait for this time itself.
    fn simulated_sync_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Like [`Self::simulated_sync_time`], for the read of a block that is not cached.
    fn simulated_read_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Whether there is anything at `path`.
    fn exists(&self, path: &Path) -> bool {
        self.kind(path).is_ok()
    }

    /// Whether `path` is a directory, or a symbolic link to one.
    fn is_directory(&self, path: &Path) -> bool {
        self.kind(path).is_ok_and(|kind| kind == Kind::Directory)
    }
}

/// An open file. Any number of threads can use it at the same time.
pub trait DiskFile: Send + Sync {
    /// Reads from `offset` until the buffer is full.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file ends before that; those of the file system.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all bytes at `offset`. The file grows if necessary.
    ///
    /// # Errors
    /// Those of the file system. Part of the bytes may have been written.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Returns the size of the file, in bytes.
    ///
    /// # Errors
    /// Those of the file system.
    fn bytes(&self) -> io::Result<u64>;

    /// Makes the file's data durable, and its size if it has changed.
    ///
    /// # Errors
    /// Those of the file system. After an error, the data may be lost, even if another fsync
    /// succeeds.
    fn sync_data(&self) -> io::Result<()>;

    /// Like [`DiskFile::sync_data`], but also makes all other metadata durable.
    ///
    /// # Errors
    /// Like [`DiskFile::sync_data`].
    fn sync_all(&self) -> io::Result<()>;
}

/// What to expect when opening a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// The file must exist.
    Existing,
    /// The file must not exist yet.
    New,
    /// If the file exists, it is emptied.
    Empty,
}

/// What a path refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A file of this many bytes.
    File(u64),
    /// A directory.
    Directory,
    /// Something else, for example a symbolic link.
    Other,
}

/// An entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The name, without the directory. Characters that are not UTF-8 are replaced.
    pub name: String,
    /// What the name refers to.
    pub kind: Kind,
}

/// The size of a file system and its free space, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUsage {
    /// Size of the file system.
    pub total: u64,
    /// Free space that this process may use.
    pub free: u64,
}
