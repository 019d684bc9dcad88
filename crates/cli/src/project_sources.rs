//! Finds the libraries and modules in a local directory, as a deploy would.
//!
//! Folders are never searched, since they may hold anything. Only the files that something requires
//! are read.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bytes::Bytes;
use cirrus_client::v1::{LuaModule, SourceFile};
use cirrus_client::{Failure, Reason};
use cirrus_lua::modules::{ProjectFile, file_not_found, required_paths, top_level_modules};
use cirrus_lua_tools::LibrarySources;

use crate::failure::CommandError;
use crate::library_directory::{LibraryDirectory, is_test};
use crate::project::PROJECT_FILE;

/// A directory whose files at the top are divided into libraries and modules.
pub(crate) struct ProjectSources {
    directory: LibraryDirectory,
    /// Empty without a project file.
    top_level_modules: BTreeSet<String>,
}

impl ProjectSources {
    pub(crate) fn open(directory: LibraryDirectory) -> Result<Self, CommandError> {
        let top_level_modules = if directory.path().join(PROJECT_FILE).is_file() {
            top_level_modules(&read_top_level(&directory)?, &read_modules(&directory)?)
        } else {
            BTreeSet::new()
        };
        Ok(ProjectSources {
            directory,
            top_level_modules,
        })
    }

    /// Returns the names of the libraries.
    pub(crate) fn libraries(&self) -> Result<Vec<String>, CommandError> {
        let mut names = self.directory.libraries()?;
        names.retain(|name| !self.is_module(name));
        Ok(names)
    }

    /// Whether the file at this path, if there is one, is a module.
    pub(crate) fn is_module(&self, path: &str) -> bool {
        is_in_folder(path) || self.top_level_modules.contains(path)
    }
}

impl LibrarySources for ProjectSources {
    fn source(&self, name: &str, version: Option<u64>) -> Result<Bytes, Failure> {
        if version.is_none() && self.is_module(name) {
            let problem = format!(
                "{name} is a module, not a library, because another file requires it and it has \
                 no \"---@procedure\" annotation; load it with require in the test"
            );
            return Err(Failure::new(Reason::LibraryNotFound, problem).with("library", name));
        }
        self.directory.source(name, version)
    }

    fn project_file(&self, path: &str) -> Result<ProjectFile, Failure> {
        match read(&self.directory, path)? {
            Some(source) if self.is_module(path) => Ok(ProjectFile::Module(source)),
            Some(_) => Ok(ProjectFile::Library),
            None => Err(file_not_found(path)),
        }
    }
}

/// Reads the files at a directory's top, except for the tests.
pub(crate) fn read_top_level(
    directory: &LibraryDirectory,
) -> Result<Vec<SourceFile>, CommandError> {
    let mut files = Vec::new();
    for name in directory.libraries()? {
        let source = directory
            .source(&name, None)
            .map_err(|failure| failure.message)?;
        files.push(SourceFile { name, source });
    }
    Ok(files)
}

/// Reads the files in a directory's folders that its libraries and tests reach.
pub(crate) fn read_modules(directory: &LibraryDirectory) -> Result<Vec<LuaModule>, CommandError> {
    let mut modules = Vec::new();
    for path in paths_in_folders(directory) {
        // A missing file is reported with the file that requires it, once that is loaded.
        if let Some(source) = read(directory, &path).map_err(|failure| failure.message)? {
            modules.push(LuaModule { path, source });
        }
    }
    Ok(modules)
}

/// Returns the folders in which a directory's libraries and tests look for modules. They need not
/// exist.
pub(crate) fn module_folders(directory: &LibraryDirectory) -> BTreeSet<PathBuf> {
    paths_in_folders(directory)
        .iter()
        .filter_map(|path| path.rsplit_once('/'))
        .map(|(folder, _name)| directory.path().join(folder))
        .collect()
}

/// Returns the paths in folders that the files at the top require, directly or indirectly. A file
/// that cannot be read requires nothing. Whoever needs its source reports that.
fn paths_in_folders(directory: &LibraryDirectory) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut unvisited = directory.stems().unwrap_or_default();
    while let Some(file) = unvisited.pop() {
        let source = directory.source(&file, None).unwrap_or_default();
        for path in required_paths(&file, &source) {
            if is_in_folder(&path) && may_be_required(&path) && found.insert(path.clone()) {
                unvisited.push(path);
            }
        }
    }
    found
}

/// Returns the source at a path; `None` if there is none that may be required.
fn read(directory: &LibraryDirectory, path: &str) -> Result<Option<Bytes>, Failure> {
    if !may_be_required(path) {
        return Ok(None);
    }
    match directory.source(path, None) {
        Ok(source) => Ok(Some(source)),
        Err(failure) if failure.reason == Reason::LibraryNotFound => Ok(None),
        Err(failure) => Err(failure),
    }
}

fn is_in_folder(path: &str) -> bool {
    path.contains('/')
}

/// Hidden folders need no check, since no part of a path may contain a dot.
fn may_be_required(path: &str) -> bool {
    let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
    let is_package = folders.split('/').any(|folder| folder == "node_modules");
    !path.starts_with("schemas/") && !is_package && !is_test(name)
}
