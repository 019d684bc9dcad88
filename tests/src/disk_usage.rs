//! Measures the files of a running node.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Returns the size of a file, or of all files below a directory. A file with several hard links
/// counts once: checkpoints and the halves of a split share their table files.
pub fn bytes_in(path: &Path) -> io::Result<u64> {
    uncounted_bytes_in(path, &mut HashSet::new())
}

fn uncounted_bytes_in(path: &Path, counted_inodes: &mut HashSet<u64>) -> io::Result<u64> {
    let metadata = path.metadata()?;
    if !metadata.is_dir() {
        let is_new = counted_inodes.insert(metadata.ino());
        return Ok(if is_new { metadata.len() } else { 0 });
    }

    let mut total = 0;
    for entry in path.read_dir()? {
        match uncounted_bytes_in(&entry?.path(), counted_inodes) {
            Ok(bytes) => total += bytes,
            // The node removes files at any time.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_two_links_counts_once() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let root = directory.path();
        std::fs::create_dir(root.join("checkpoint"))?;
        std::fs::write(root.join("1.sst"), [0; 100])?;
        std::fs::write(root.join("2.sst"), [0; 10])?;
        std::fs::hard_link(root.join("1.sst"), root.join("checkpoint/1.sst"))?;

        assert_eq!(bytes_in(root)?, 110);
        Ok(())
    }
}
