//! Measures the files of a running node.

use std::io::{self, ErrorKind};
use std::path::Path;

/// Returns the size of a file, or of all files below a directory.
pub fn bytes_in(path: &Path) -> io::Result<u64> {
    let metadata = path.metadata()?;
    if !metadata.is_dir() {
        return Ok(metadata.len());
    }

    let mut total = 0;
    for entry in path.read_dir()? {
        match bytes_in(&entry?.path()) {
            Ok(bytes) => total += bytes,
            // The node removes files at any time.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(total)
}
