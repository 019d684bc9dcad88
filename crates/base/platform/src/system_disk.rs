//! The file system of the machine on which this process runs.

use std::any::Any;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;

use nix::sys::statvfs::statvfs;

use crate::disk::{Disk, DiskFile, DiskUsage, Entry, Kind, OpenMode};

/// The file system of the machine on which this process runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemDisk;

fn kind_of(metadata: &fs::Metadata) -> Kind {
    match metadata.file_type() {
        kind if kind.is_file() => Kind::File(metadata.len()),
        kind if kind.is_dir() => Kind::Directory,
        _ => Kind::Other,
    }
}

impl Disk for SystemDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = File::options();
        options.read(true).write(true).mode(0o600);
        match mode {
            OpenMode::Existing => {}
            OpenMode::New => {
                options.create_new(true);
            }
            OpenMode::Empty => {
                options.create(true).truncate(true);
            }
        }
        Ok(Arc::new(options.open(path)?))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn kind(&self, path: &Path) -> io::Result<Kind> {
        Ok(kind_of(&fs::symlink_metadata(path)?))
    }

    fn is_directory(&self, path: &Path) -> bool {
        path.is_dir()
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let kind = match entry.metadata() {
                Ok(metadata) => kind_of(&metadata),
                // Another thread has removed it in the meantime.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            entries.push(Entry {
                name: entry.file_name().to_string_lossy().into_owned(),
                kind,
            });
        }
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().mode(0o700).create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send + Sync>> {
        let file = File::create(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(file)),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn usage(&self, path: &Path) -> io::Result<DiskUsage> {
        let disk = statvfs(path)?;
        let block_bytes = disk.fragment_size();
        Ok(DiskUsage {
            total: block_bytes * disk.blocks(),
            free: block_bytes * disk.blocks_available(),
        })
    }
}

impl DiskFile for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(self, buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(self, bytes, offset)
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn sync_all(&self) -> io::Result<()> {
        File::sync_all(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_directories_are_what_they_are() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("a/b");
        SystemDisk
            .create_directory(directory.parent().unwrap())
            .unwrap();
        SystemDisk.create_directory(&directory).unwrap();
        let path = directory.join("file");
        let file = SystemDisk.open(&path, OpenMode::New).unwrap();
        file.write_all_at(b"text", 2).unwrap();
        file.sync_all().unwrap();
        assert_eq!(
            (file.bytes().unwrap(), SystemDisk.read(&path).unwrap()),
            (6, b"\0\0text".to_vec())
        );
        let problem = SystemDisk.open(&path, OpenMode::New).err().unwrap();
        assert_eq!(problem.kind(), io::ErrorKind::AlreadyExists);
        std::os::unix::fs::symlink(&path, directory.join("link")).unwrap();
        let entry = |name: &str, kind| Entry {
            name: name.to_owned(),
            kind,
        };
        let expected = [entry("file", Kind::File(6)), entry("link", Kind::Other)];
        assert_eq!(SystemDisk.list(&directory).unwrap(), expected);
        assert_eq!(
            SystemDisk
                .open(&path, OpenMode::Empty)
                .unwrap()
                .bytes()
                .unwrap(),
            0
        );
        std::os::unix::fs::symlink(&directory, root.path().join("mounted")).unwrap();
        assert!(
            SystemDisk.is_directory(&directory)
                && SystemDisk.is_directory(&root.path().join("mounted"))
        );
        assert!(!SystemDisk.is_directory(&path) && !SystemDisk.exists(&root.path().join("c")));
        assert!(SystemDisk.usage(&directory).unwrap().total > 0);
    }

    #[test]
    fn a_locked_file_is_not_locked_twice() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("LOCK");
        let held = SystemDisk.lock(&path).unwrap();
        assert_eq!(
            SystemDisk.lock(&path).err().unwrap().kind(),
            io::ErrorKind::WouldBlock
        );
        drop(held);
        SystemDisk.lock(&path).unwrap();
    }
}
