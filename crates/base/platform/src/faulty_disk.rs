//! For tests: the machine's file system with fsyncs that hang or fail, or reads that fail.

use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{Disk, DiskFile, DiskUsage, Entry, Kind, OpenMode};
use crate::system_disk::SystemDisk;

type BeforeSync = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;
type BeforeRead = Arc<dyn Fn(&Path) -> io::Result<()> + Send + Sync>;

/// The machine's file system, which calls a function before each fsync of a file. Only tests use
/// it.
#[derive(Clone)]
pub struct FaultyDisk {
    before_sync: BeforeSync,
    before_directory_sync: BeforeSync,
    before_read: BeforeRead,
}

impl FaultyDisk {
    /// Creates a disk. An fsync begins once `before_sync` has returned, and fails if it returns an
    /// error.
    pub fn new(before_sync: impl Fn() -> io::Result<()> + Send + Sync + 'static) -> Self {
        FaultyDisk {
            before_sync: Arc::new(before_sync),
            before_directory_sync: Arc::new(|| Ok(())),
            before_read: Arc::new(read_succeeds),
        }
    }

    /// Like [`Self::new`], but for the fsyncs of directories instead of those of files.
    pub fn for_directories(
        before_sync: impl Fn() -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        FaultyDisk {
            before_sync: Arc::new(|| Ok(())),
            before_directory_sync: Arc::new(before_sync),
            before_read: Arc::new(read_succeeds),
        }
    }

    /// Makes each read from an open file fail if `before_read` returns an error for its path.
    #[must_use]
    pub fn with_reads(
        self,
        before_read: impl Fn(&Path) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        FaultyDisk {
            before_read: Arc::new(before_read),
            ..self
        }
    }
}

fn read_succeeds(_: &Path) -> io::Result<()> {
    Ok(())
}

struct FaultyFile {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    before_sync: BeforeSync,
    before_read: BeforeRead,
}

impl DiskFile for FaultyFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        (self.before_read)(&self.path)?;
        self.file.read_exact_at(buffer, offset)
    }
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }
    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }
    fn sync_data(&self) -> io::Result<()> {
        (self.before_sync)()?;
        self.file.sync_data()
    }
    fn sync_all(&self) -> io::Result<()> {
        (self.before_sync)()?;
        self.file.sync_all()
    }
}

impl Disk for FaultyDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(FaultyFile {
            file: SystemDisk.open(path, mode)?,
            path: path.to_owned(),
            before_sync: self.before_sync.clone(),
            before_read: self.before_read.clone(),
        }))
    }
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        SystemDisk.read(path)
    }
    fn kind(&self, path: &Path) -> io::Result<Kind> {
        SystemDisk.kind(path)
    }
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        SystemDisk.list(directory)
    }
    fn create_directory(&self, path: &Path) -> io::Result<()> {
        SystemDisk.create_directory(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        SystemDisk.rename(from, to)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        SystemDisk.remove_file(path)
    }
    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        SystemDisk.remove_directory(path)
    }
    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        (self.before_directory_sync)()?;
        SystemDisk.sync_directory(path)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send + Sync>> {
        SystemDisk.lock(path)
    }
    fn usage(&self, path: &Path) -> io::Result<DiskUsage> {
        SystemDisk.usage(path)
    }
}
