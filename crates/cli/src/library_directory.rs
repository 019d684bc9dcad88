//! A local directory with libraries and their tests.
//!
//! `stock.lua` or `stock.luau` is the library `stock`; `stock@4.lua` is its version 4, for
//! libraries that require exactly this version. `stock_test.lua`, `stock_tests.lua`, `test.lua` and
//! `tests.lua` are test files. Editors' files, such as `cirrus.d.luau`, are ignored.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cirrus_client::{Failure, Reason};
use cirrus_lua::check_library_name;
use cirrus_lua_tools::LibrarySources;

use crate::failure::CommandError;
use crate::output::at;

/// File extensions of sources.
const EXTENSIONS: [&str; 2] = ["lua", "luau"];

#[derive(Clone, Debug)]
pub(crate) struct LibraryDirectory {
    path: PathBuf,
}

/// A file with Lua source.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SourceFile {
    /// The file's name without its extension.
    stem: String,
    path: PathBuf,
}

impl SourceFile {
    /// Whether this is a numbered version of a library, such as `stock@4.lua`.
    fn is_numbered_version(&self) -> bool {
        self.stem.contains('@')
    }
}

impl LibraryDirectory {
    pub(crate) fn new(path: impl Into<PathBuf>) -> Self {
        LibraryDirectory { path: path.into() }
    }

    /// Returns the directory that contains a file.
    pub(crate) fn of_file(file: &Path) -> Self {
        let parent = file
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        LibraryDirectory::new(parent.unwrap_or(Path::new(".")))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the libraries' names. Fails if a file's name is not allowed for a library, or if two
    /// files belong to the same library.
    pub(crate) fn libraries(&self) -> Result<Vec<String>, CommandError> {
        let mut paths_by_name = BTreeMap::<String, PathBuf>::new();
        for file in self.sources()? {
            if is_test(&file.stem) || file.is_numbered_version() {
                continue;
            }

            check_library_name(&file.stem).map_err(|failure| at(&file.path, failure.message))?;
            if let Some(other) = paths_by_name.get(&file.stem) {
                let problem = format!(
                    "{} has the same library name; rename or delete one of the files",
                    other.display()
                );
                return Err(CommandError::local(at(&file.path, problem)));
            }
            paths_by_name.insert(file.stem, file.path);
        }
        Ok(paths_by_name.into_keys().collect())
    }

    /// Returns the files of the libraries and tests, sorted by name. Fails for the same reasons as
    /// [`libraries`](Self::libraries), or if there is no library.
    pub(crate) fn files(&self) -> Result<Vec<PathBuf>, CommandError> {
        if self.libraries()?.is_empty() {
            return Err(CommandError::local(at(
                &self.path,
                "no library was found; a library is a *.lua or *.luau file",
            )));
        }
        Ok(self
            .sources()?
            .into_iter()
            .filter(|file| !file.is_numbered_version())
            .map(|file| file.path)
            .collect())
    }

    /// Returns the test files, sorted by name.
    pub(crate) fn test_files(&self) -> Result<Vec<PathBuf>, CommandError> {
        Ok(self
            .sources()?
            .into_iter()
            .filter(|file| is_test(&file.stem))
            .map(|file| file.path)
            .collect())
    }

    /// Returns the names of the libraries and tests, without their extensions.
    pub(crate) fn stems(&self) -> Result<Vec<String>, CommandError> {
        Ok(self
            .sources()?
            .into_iter()
            .filter(|file| !file.is_numbered_version())
            .map(|file| file.stem)
            .collect())
    }

    /// Returns the file with the source at a path, such as `lib/text`.
    pub(crate) fn file_at(&self, path: &str) -> Option<PathBuf> {
        let mut files = EXTENSIONS
            .iter()
            .map(|extension| self.path.join(format!("{path}.{extension}")));
        let file = files.find(|file| file.is_file())?;
        // Write the path as the user would, without a leading "./".
        Some(file.strip_prefix(".").unwrap_or(&file).to_owned())
    }

    /// Returns all files with Lua source, sorted by name.
    fn sources(&self) -> Result<Vec<SourceFile>, CommandError> {
        let mut sources = Vec::new();
        for listed_path in entries(&self.path, Path::is_file)? {
            // Write the path as the user would, without a leading "./".
            let path = listed_path.strip_prefix(".").unwrap_or(&listed_path);

            let extension = path.extension().unwrap_or_default();
            let is_source = EXTENSIONS.iter().any(|known| extension == *known);
            if is_source && !is_type_definitions(path) {
                let stem = path.file_stem().unwrap_or_default();
                sources.push(SourceFile {
                    stem: stem.to_string_lossy().into_owned(),
                    path: path.to_owned(),
                });
            }
        }

        sources.sort();
        Ok(sources)
    }

    /// Returns the failure for a missing file, which says how to get it from a cluster.
    fn not_found(&self, stem: String) -> Failure {
        let directory = self.path.display();
        let file = self.path.join(format!("{stem}.lua"));
        let problem = format!(
            "there is no {stem}.lua in {directory} (to download it from a cluster: cirrus proc \
             show {stem} > {})",
            file.display()
        );
        Failure::new(Reason::LibraryNotFound, problem).with("library", stem)
    }
}

/// Returns the entries of a directory that `is_wanted` accepts, sorted by name. Hidden entries
/// are left out.
pub(crate) fn entries(
    directory: &Path,
    is_wanted: impl Fn(&Path) -> bool,
) -> Result<Vec<PathBuf>, CommandError> {
    let failed = |error: io::Error| at(directory, error);

    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        paths.push(entry.map_err(failed)?.path());
    }

    paths.retain(|path| is_wanted(path) && !is_hidden(path));
    paths.sort();
    Ok(paths)
}

/// Whether a file's name begins with a dot. Editors and macOS leave such files beside sources.
pub(crate) fn is_hidden(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().starts_with('.')
}

/// Whether a file has type definitions for editors, like `cirrus.d.luau`.
pub(crate) fn is_type_definitions(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default();
    stem.to_string_lossy().ends_with(".d")
}

/// Whether the file with this name (without its extension) contains tests.
pub(crate) fn is_test(stem: &str) -> bool {
    matches!(stem, "test" | "tests") || stem.ends_with("_test") || stem.ends_with("_tests")
}

impl LibrarySources for LibraryDirectory {
    fn source(&self, name: &str, version: Option<u64>) -> Result<Bytes, Failure> {
        let stem = match version {
            Some(version) => format!("{name}@{version}"),
            None => name.to_owned(),
        };

        let mut found = None;
        for extension in EXTENSIONS {
            let file = self.path.join(format!("{stem}.{extension}"));
            let source = match std::fs::read(&file) {
                Ok(source) => source,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(Failure::internal(at(&file, error))),
            };
            if found.is_some() {
                let directory = self.path.display();
                let problem = format!(
                    "both {stem}.lua and {stem}.luau are in {directory}; keep only one of the files"
                );
                return Err(Failure::new(Reason::LibraryInvalid, problem));
            }
            found = Some(Bytes::from(source));
        }
        found.ok_or_else(|| self.not_found(stem))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn directory(files: &[&str]) -> (tempfile::TempDir, LibraryDirectory) {
        let temporary = tempfile::tempdir().unwrap();
        for file in files {
            std::fs::write(temporary.path().join(file), format!("-- {file}")).unwrap();
        }
        let directory = LibraryDirectory::new(temporary.path());
        (temporary, directory)
    }

    #[test]
    fn libraries_tests_and_kept_versions_are_told_apart() {
        let (_temporary, directory) = directory(&[
            "b.luau",
            "a.lua",
            "a_test.lua",
            "tests.luau",
            "a@4.lua",
            "notes.txt",
            "latest.lua",
            "cirrus.d.luau",
            ".nvim.lua",
            "._a_test.lua",
        ]);
        assert_eq!(directory.libraries().unwrap(), ["a", "b", "latest"]);
        let tests = directory.test_files().unwrap();
        let names: Vec<_> = tests
            .iter()
            .map(|file| file.file_name().unwrap().to_str().unwrap())
            .collect();
        assert_eq!(names, ["a_test.lua", "tests.luau"]);
        let files = directory.files().unwrap();
        let names: Vec<_> = files
            .iter()
            .map(|file| file.file_name().unwrap().to_str().unwrap())
            .collect();
        assert_eq!(
            names,
            ["a.lua", "a_test.lua", "b.luau", "latest.lua", "tests.luau"]
        );
        assert_eq!(directory.source("b", None).unwrap(), "-- b.luau");
        assert_eq!(directory.source("a", Some(4)).unwrap(), "-- a@4.lua");
        let missing = directory.source("a", Some(5)).unwrap_err();
        assert_eq!(missing.reason, Reason::LibraryNotFound);
        assert!(
            missing.message.contains("cirrus proc show a@5"),
            "{missing}"
        );
    }

    #[test]
    fn names_that_cannot_be_are_refused() {
        assert!(directory(&["my lib.lua"]).1.libraries().is_err());
        assert!(directory(&["notes.txt", "a_test.lua"]).1.files().is_err());
        let (_temporary, both) = directory(&["a.lua", "a.luau"]);
        assert!(both.libraries().is_err());
        assert_eq!(
            both.source("a", None).unwrap_err().reason,
            Reason::LibraryInvalid
        );
        assert!(
            LibraryDirectory::new("/nowhere/at/all")
                .libraries()
                .is_err()
        );
    }

    #[test]
    fn a_files_directory_is_its_parent() {
        assert_eq!(
            LibraryDirectory::of_file(Path::new("x_test.lua")).path(),
            Path::new(".")
        );
        assert_eq!(
            LibraryDirectory::of_file(Path::new("a/x_test.lua")).path(),
            Path::new("a")
        );
    }
}
