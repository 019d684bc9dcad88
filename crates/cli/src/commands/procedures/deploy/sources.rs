//! Collects the libraries to deploy from a directory. If they require libraries that are missing
//! there, fetches those from the cluster.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_client::{Client, ClientError, Failure, Reason};
use cirrus_lua::Requirement;
use cirrus_lua_tools::testing::TestSettings;
use cirrus_lua_tools::{LibrarySources, Linker};

use crate::failure::CommandError;
use crate::library_directory::LibraryDirectory;

/// The libraries to deploy.
pub(super) struct Local {
    pub(super) sources: Sources,
    /// The directory's libraries, each after those that it requires.
    pub(super) libraries: Vec<LocalLibrary>,
}

pub(super) struct LocalLibrary {
    pub(super) name: String,
    pub(super) source: Bytes,
    pub(super) requires: Vec<Requirement>,
}

/// Finds a library's source, either in the directory or among the sources that were fetched from
/// the cluster.
pub(super) struct Sources {
    directory: LibraryDirectory,
    fetched: BTreeMap<LibraryReference, Bytes>,
    /// Libraries that the directory lacks, and that have not been requested from the cluster yet.
    missing: RefCell<BTreeSet<LibraryReference>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LibraryReference {
    name: String,
    /// `None` if no particular version is required.
    version: Option<u64>,
}

impl LibrarySources for Sources {
    /// Looks in the directory, and then among the fetched sources. Notes a library that is in
    /// neither, so that it can be fetched for the next attempt.
    fn source(&self, name: &str, version: Option<u64>) -> Result<Bytes, Failure> {
        let not_found = match self.directory.source(name, version) {
            Err(failure) if failure.reason == Reason::LibraryNotFound => failure,
            outcome => return outcome,
        };

        let reference = LibraryReference {
            name: name.to_owned(),
            version,
        };
        if let Some(source) = self.fetched.get(&reference) {
            return Ok(source.clone());
        }
        self.missing.borrow_mut().insert(reference);
        Err(not_found)
    }
}

/// Reads and inspects the libraries in the directory, and sorts them so that each comes after those
/// that it requires.
pub(super) async fn read(
    directory: &LibraryDirectory,
    client: &Client,
) -> Result<Local, CommandError> {
    let names = directory.libraries()?;
    if names.is_empty() {
        let problem = format!(
            "{}: there are no libraries, which are *.lua or *.luau",
            directory.path().display()
        );
        return Err(CommandError::local(problem));
    }

    let mut sources = Sources {
        directory: directory.clone(),
        fetched: BTreeMap::new(),
        missing: RefCell::default(),
    };

    // The linker is synchronous, so it cannot fetch libraries from the cluster. Instead, run it,
    // fetch the libraries that it did not find, and repeat until no new one is missing.
    let mut requested: BTreeSet<LibraryReference> = BTreeSet::new();
    loop {
        let linked = link(&sources, &names);
        let mut missing = sources.missing.take();
        missing.retain(|reference| !requested.contains(reference));
        if missing.is_empty() {
            let libraries = linked.map_err(ClientError::from)?;
            return Ok(Local { sources, libraries });
        }

        for reference in missing {
            // Continue if the cluster lacks the library. The linker then reports that it is
            // missing, and names the library that requires it.
            if let Some(source) = fetch(client, &reference).await? {
                sources.fetched.insert(reference.clone(), source);
            }
            requested.insert(reference);
        }
    }
}

/// Returns a library's source from the cluster; `None` if the cluster lacks it.
async fn fetch(client: &Client, library: &LibraryReference) -> Result<Option<Bytes>, ClientError> {
    // Version 0 asks for the active one.
    let version = library.version.unwrap_or(0);
    match client.admin().get_library(&library.name, version).await {
        Ok(answer) => Ok(Some(answer.source)),
        Err(error) if error.reason_name() == Reason::LibraryNotFound.as_str() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the libraries, each after those that it requires.
fn link(sources: &Sources, names: &[String]) -> Result<Vec<LocalLibrary>, Failure> {
    let linker = Linker::new(sources, &TestSettings::default().limits);
    let mut libraries: Vec<LocalLibrary> = Vec::new();
    for name in names {
        let linked = linker.find(name, None)?;
        for library in linked.required.iter().chain([&linked.source]) {
            // Only the directory's own libraries are deployed. They have version 0, unlike a
            // library that is required with a version number.
            let is_local = library.version == 0 && names.contains(&library.name);
            let is_listed = libraries.iter().any(|listed| listed.name == library.name);
            if is_local && !is_listed {
                libraries.push(LocalLibrary {
                    name: library.name.clone(),
                    source: library.source.clone(),
                    requires: library.requires.clone(),
                });
            }
        }
    }
    Ok(libraries)
}
