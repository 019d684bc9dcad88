//! Applies the patches of a crate, for the build scripts of SQLite and Luau.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The directory of the patches, within the crate.
pub(crate) const PATCHES: &str = "patches";

/// Returns the patches in the order in which they apply.
pub(crate) fn patch_files() -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(PATCHES)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "patch")
        {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// Returns the patched source. A hunk may have moved, but every line of its context must still
/// match.
pub(crate) fn apply(patch_file: &Path, source: &str) -> Result<String, Box<dyn Error>> {
    let text = fs::read_to_string(patch_file)?;
    let patch = diffy::Patch::from_str(&text)?;

    // The parser takes whatever it does not understand for a comment, and would leave the hunks
    // behind it out.
    let written_hunks = text.lines().filter(|line| line.starts_with("@@")).count();
    let parsed_hunks = patch.hunks().len();
    if parsed_hunks == 0 || parsed_hunks != written_hunks {
        return Err(format!("{parsed_hunks} of its {written_hunks} hunks can be read").into());
    }
    Ok(diffy::apply(source, &patch)?)
}
