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

/// A library's name and, if a particular version is required, its number.
type LibraryReference = (String, Option<u64>);

impl LibrarySources for Sources {
    fn source(&self, name: &str, version: Option<u64>) -> Result<Bytes, Failure> {
        let wanted = (name.to_owned(), version);
        match self.directory.source(name, version) {
            Err(failure) if failure.reason == Reason::LibraryNotFound => {
                match self.fetched.get(&wanted) {
                    Some(source) => Ok(source.clone()),
                    None => {
                        self.missing.borrow_mut().insert(wanted);
                        Err(failure)
                    }
                }
            }
            other => other,
        }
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
    let mut asked = BTreeSet::new();
    loop {
        let linked = link(&sources, &names);
        let missing: Vec<LibraryReference> = sources
            .missing
            .take()
            .into_iter()
            .filter(|wanted| !asked.contains(wanted))
            .collect();
        if missing.is_empty() {
            let libraries = linked.map_err(ClientError::from)?;
            return Ok(Local { sources, libraries });
        }
        for wanted in missing {
            let (name, version) = &wanted;
            match client.admin().get_library(name, version.unwrap_or(0)).await {
                Ok(answer) => {
                    sources.fetched.insert(wanted.clone(), answer.source);
                }
                // Continue if the cluster lacks the library. The linker then reports that it is
                // missing, and names the library that requires it.
                Err(error) if error.reason_name() == Reason::LibraryNotFound.as_str() => {}
                Err(error) => return Err(error.into()),
            }
            asked.insert(wanted);
        }
    }
}

/// Returns the libraries, each after those that it requires.
fn link(sources: &Sources, names: &[String]) -> Result<Vec<LocalLibrary>, Failure> {
    let linker = Linker::new(sources, &TestSettings::default().limits);
    let mut libraries: Vec<LocalLibrary> = Vec::new();
    for name in names {
        let linked = linker.find(name, None)?;
        for library in linked.required.iter().chain([&linked.source]) {
            let is_local = library.version == 0 && names.contains(&library.name);
            if is_local && !libraries.iter().any(|known| known.name == library.name) {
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
