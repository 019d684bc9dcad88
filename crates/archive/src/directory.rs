//! Writes files into an archive that is a directory, and never anywhere else.
//!
//! `object_store` creates missing parents. If a share is unmounted just after the archive was checked, such a write fills the node's own
//! disk, and the file counts as archived. So a write opens the directory, checks that it is an archive, and goes through this descriptor.

use std::fs::File;
use std::io::{self, Write as _};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::store::MARKER;

/// Creates or replaces the file `name` below `directory`, durably and in one step. Fails unless the directory has the file [`MARKER`].
pub(crate) fn write(directory: &str, name: &str, bytes: &[u8]) -> Result<(), String> {
    let problem = |name: &str, error: io::Error| format!("{directory}/{name}: {error}");
    let root = File::open(directory).map_err(|error| problem(MARKER, error))?;
    open(&root, MARKER, OFlag::O_RDONLY).map_err(|error| problem(MARKER, error))?;
    replace(&root, name, bytes).map_err(|error| problem(name, error))
}

fn open(folder: &File, name: &str, flags: OFlag) -> io::Result<File> {
    Ok(openat(folder, name, flags | OFlag::O_CLOEXEC, Mode::from_bits_truncate(0o666))?.into())
}

fn replace(folder: &File, name: &str, bytes: &[u8]) -> io::Result<()> {
    if let Some((first, rest)) = name.split_once('/') {
        match mkdirat(folder, first, Mode::from_bits_truncate(0o777)) {
            Ok(()) | Err(Errno::EEXIST) => replace(&open(folder, first, OFlag::O_DIRECTORY)?, rest, bytes)?,
            Err(error) => return Err(error.into()),
        }
        // Even if the folder existed, whoever created it may not have synced its name yet.
        return folder.sync_all();
    }
    // The listings of `object_store` skip names that end with "#" and digits.
    let staging = format!("{name}#{}", rand::random::<u64>());
    let mut file = open(folder, &staging, OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    if let Err(error) = written.and_then(|()| Ok(renameat(folder, &*staging, folder, name)?)) {
        // If this fails too, the first error says why.
        let _ = unlinkat(folder, &*staging, UnlinkatFlags::NoRemoveDir);
        return Err(error);
    }
    folder.sync_all()
}
