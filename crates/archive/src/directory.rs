//! Writes files into an archive that is a directory, and never anywhere else.
//!
//! `object_store` creates missing parents. If a share is unmounted just after the archive was checked, such a write fills the node's own
//! disk, and the file counts as archived. So a write opens the directory, checks that it is an archive, and goes through this descriptor.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use crate::store::MARKER;

/// Creates or replaces the file `name` below `directory`, durably and in one step. Fails unless the directory has the file [`MARKER`].
pub(crate) fn write(directory: &str, name: &str, bytes: &[u8]) -> Result<(), String> {
    let problem = |name: &str, error: io::Error| format!("{directory}/{name}: {error}");
    let descriptor = File::open(directory).map_err(|error| problem(MARKER, error))?;
    // This path leads to the directory that is open, whatever happens to its name.
    let root = PathBuf::from(format!("/proc/self/fd/{}", descriptor.as_raw_fd()));
    fs::metadata(root.join(MARKER)).map_err(|error| problem(MARKER, error))?;
    replace(&root, name, bytes).map_err(|error| problem(name, error))
}

fn replace(root: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let path = root.join(name);
    fs::create_dir_all(path.parent().unwrap_or(root))?;
    // The listings of `object_store` skip names that end with "#" and digits.
    let staging = root.join(format!("{name}#{}", rand::random::<u64>()));
    let mut file = File::create_new(&staging)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&staging, &path));
    if written.is_err() {
        // If this fails too, the first error says why.
        let _ = fs::remove_file(&staging);
    }
    written?;
    let mut folders = path.ancestors().skip(1).take_while(|folder| folder.starts_with(root));
    folders.try_for_each(|folder| File::open(folder)?.sync_all())
}
