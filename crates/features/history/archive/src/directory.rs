//! Writes files into an archive that is a directory, and never anywhere else.
//!
//! `object_store` creates missing parents. If a share is unmounted just after the archive was
//! checked, such a write fills the node's own disk, and the file counts as archived. So a write
//! opens the directory, checks that it is an archive, and goes through this descriptor.

use std::fs::File;
use std::io::{self, Read as _, Write as _};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::store::{MARKER, Precondition, Swap};

/// Creates or replaces the file `name` below `directory`, durably and in one step. Fails unless the
/// directory has the file [`MARKER`].
pub(crate) fn write(directory: &str, name: &str, bytes: &[u8]) -> Result<(), String> {
    let problem = |error: io::Error| format!("{directory}/{name}: {error}");
    let (folder, file_name) = open_parent(open_archive(directory)?, name).map_err(problem)?;
    StagedFile::write(&folder, file_name, bytes)
        .and_then(StagedFile::commit)
        .map_err(problem)
}

/// Like [`write()`], but only if the file meets the precondition.
///
/// This takes no lock, since a writer that hangs would hold it. Instead, each writer stages its
/// file, deletes what others have staged, compares, and renames. Of two writers, the one that
/// stages later sees the other's file, either staged or renamed. So no rename can succeed after
/// another one has outdated its comparison.
pub(crate) fn compare_and_swap(
    directory: &str,
    name: &str,
    precondition: &Precondition,
    bytes: &[u8],
) -> Result<Swap, String> {
    let problem = |error: io::Error| format!("{directory}/{name}: {error}");
    let (folder, file_name) = open_parent(open_archive(directory)?, name).map_err(problem)?;

    let staged = StagedFile::write(&folder, file_name, bytes).map_err(problem)?;
    staged.delete_rivals().map_err(problem)?;
    if !meets(&folder, file_name, precondition).map_err(problem)? {
        return Ok(Swap::Conflict);
    }

    match staged.commit() {
        Ok(()) => Ok(Swap::Done),
        // Another writer has deleted the staged file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Swap::Conflict),
        Err(error) => Err(problem(error)),
    }
}

fn meets(folder: &File, name: &str, precondition: &Precondition) -> io::Result<bool> {
    let file = match open(folder, name, OFlag::O_RDONLY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(matches!(precondition, Precondition::Absent));
        }
        other => other?,
    };
    let Precondition::Unchanged(expected) = precondition else {
        return Ok(false);
    };

    if file.metadata()?.len() != expected.size_bytes {
        return Ok(false);
    }
    // No writer produces a file that is too large to be read, so it is still the same one.
    let Some(expected_contents) = &expected.contents else {
        return Ok(true);
    };

    let mut contents = Vec::new();
    file.take(expected.size_bytes).read_to_end(&mut contents)?;
    Ok(contents == *expected_contents)
}

/// Opens a directory, and checks that it has the file [`MARKER`].
fn open_archive(directory: &str) -> Result<File, String> {
    let problem = |error: io::Error| format!("{directory}/{MARKER}: {error}");
    let root = File::open(directory).map_err(problem)?;
    open(&root, MARKER, OFlag::O_RDONLY).map_err(problem)?;
    Ok(root)
}

/// Opens a file or a folder inside a folder that is open already.
fn open(folder: &File, name: &str, flags: OFlag) -> io::Result<File> {
    let mode = Mode::from_bits_truncate(0o666);
    let descriptor = openat(folder, name, flags | OFlag::O_CLOEXEC, mode)?;
    Ok(descriptor.into())
}

/// Opens the folder of a file below `root`, and creates it durably if it is missing. Also returns
/// the file's name in that folder.
fn open_parent(root: File, name: &str) -> io::Result<(File, &str)> {
    let Some((subfolder, path_below)) = name.split_once('/') else {
        return Ok((root, name));
    };
    match mkdirat(&root, subfolder, Mode::from_bits_truncate(0o777)) {
        Ok(()) | Err(Errno::EEXIST) => {}
        Err(error) => return Err(error.into()),
    }
    // Even if the folder existed, whoever created it may not have synced its name yet.
    root.sync_all()?;
    open_parent(open(&root, subfolder, OFlag::O_DIRECTORY)?, path_below)
}

/// A file under a temporary name. It is deleted when this is dropped, unless it was committed.
struct StagedFile<'a> {
    folder: &'a File,
    final_name: &'a str,
    temporary_name: String,
}

impl<'a> StagedFile<'a> {
    fn write(folder: &'a File, final_name: &'a str, bytes: &[u8]) -> io::Result<Self> {
        // The listings of `object_store` skip names that end with "#" and digits.
        let temporary_name = format!("{final_name}#{}", rand::random::<u64>());
        let mut file = open(
            folder,
            &temporary_name,
            OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL,
        )?;
        let staged = StagedFile {
            folder,
            final_name,
            temporary_name,
        };

        file.write_all(bytes)?;
        file.sync_all()?;
        Ok(staged)
    }

    /// Deletes the other files that are staged for the same name, so that they cannot be committed.
    fn delete_rivals(&self) -> io::Result<()> {
        let prefix = format!("{}#", self.final_name);
        let folder = open(self.folder, ".", OFlag::O_DIRECTORY)?;
        for entry in Dir::from_fd(folder.into())? {
            let entry = entry?;
            let name = entry.file_name();
            let is_rival = name
                .to_str()
                .is_ok_and(|name| name.starts_with(&prefix) && name != self.temporary_name);
            if is_rival {
                match unlinkat(self.folder, name, UnlinkatFlags::NoRemoveDir) {
                    Ok(()) | Err(Errno::ENOENT) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    fn commit(self) -> io::Result<()> {
        renameat(
            self.folder,
            &*self.temporary_name,
            self.folder,
            self.final_name,
        )?;
        self.folder.sync_all()
    }
}

impl Drop for StagedFile<'_> {
    fn drop(&mut self) {
        // After a commit, the name is gone. After a failure, the first error says why.
        let _ = unlinkat(
            self.folder,
            &*self.temporary_name,
            UnlinkatFlags::NoRemoveDir,
        );
    }
}
