//! Finds libraries that have not been uploaded yet, and inspects them as an upload does.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use cirrus_lua::modules::{FindFile, ProjectFile, Required, file_not_found};
use cirrus_lua::sandbox::library_invalid;
use cirrus_lua::{Inspected, LibrarySource, inspect_in_project};
use cirrus_lua_extensions::EXTENSIONS;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{LuaModule, ProcedureDeclaration};
use cirrus_proto::{Failure, Reason};

/// A place where libraries can be found, for example a directory.
pub trait LibrarySources {
    /// Returns the source of a library. `version` is set if a specific version was requested.
    ///
    /// Fails with [`Reason::LibraryNotFound`] if it does not exist.
    fn source(&self, name: &str, version: Option<u64>) -> Result<Bytes, Failure>;

    /// Returns what the project has at a path.
    ///
    /// Fails with [`Reason::LibraryNotFound`] if it has nothing there.
    fn project_file(&self, path: &str) -> Result<ProjectFile, Failure> {
        Err(file_not_found(path))
    }

    /// If [`source`](Self::source) has taken a library from a cluster, returns the modules that the
    /// library carries. It cannot require those of the project.
    fn carried_modules(&self, _name: &str, _version: Option<u64>) -> Option<Vec<LuaModule>> {
        None
    }
}

/// Finds libraries and everything that they require. Inspects each library only once.
pub struct Linker<'a> {
    sources: &'a dyn LibrarySources,
    limits: Limits,
    known: RefCell<BTreeMap<Name, Result<Rc<Linked>, Failure>>>,
    /// The libraries that are currently being resolved. Each is required by the one before it.
    resolving: RefCell<Vec<Name>>,
}

/// A library as an upload would store it, with everything that it requires.
#[derive(Clone, Debug)]
pub struct Linked {
    /// The library itself. Its version is the requested one, or 0 if none was requested; uploads
    /// never use 0.
    pub source: LibrarySource,
    /// All libraries that it requires, directly or indirectly. Each comes after those that it
    /// requires itself.
    pub required: Vec<LibrarySource>,
    /// The results of inspecting the library's source.
    pub inspected: Inspected,
}

impl Linked {
    /// Returns the libraries that this one requires, and then this one.
    pub(crate) fn in_load_order(&self) -> impl Iterator<Item = &LibrarySource> {
        self.required.iter().chain([&self.source])
    }

    /// Fails with FUNCTION_NOT_FOUND unless the function can be called.
    pub(crate) fn check_callable(&self, function: &str) -> Result<(), Failure> {
        let procedures = self.inspected.procedures();
        cirrus_lua::check_callable(
            &self.source.name,
            function,
            &procedures,
            &self.inspected.declarations,
        )
    }

    /// Returns the declaration of one of the library's functions, if it has one.
    pub(crate) fn declaration(&self, function: &str) -> Option<&ProcedureDeclaration> {
        let declarations = &self.inspected.declarations;
        declarations
            .iter()
            .find(|declaration| declaration.name == function)
    }
}

/// Stands for a test file, where the name of a library is needed.
const TEST: &str = "test";

/// A library's name, and its version if one was requested.
type Name = (String, Option<u64>);

impl<'a> Linker<'a> {
    /// Creates a linker that searches these sources, and applies the limits of an upload.
    pub fn new(sources: &'a dyn LibrarySources, limits: &Limits) -> Self {
        Linker {
            sources,
            limits: *limits,
            known: RefCell::default(),
            resolving: RefCell::default(),
        }
    }

    /// Returns the library with everything that it requires.
    ///
    /// Fails for the same reasons as an upload and the sources. If libraries require each other in
    /// a cycle, fails with [`Reason::LibraryInvalid`].
    pub fn find(&self, name: &str, version: Option<u64>) -> Result<Rc<Linked>, Failure> {
        let wanted = (name.to_owned(), version);
        if let Some(known) = self.known.borrow().get(&wanted) {
            return known.clone();
        }
        self.check_no_cycle(&wanted)?;

        self.resolving.borrow_mut().push(wanted.clone());
        let linked = self.link(name, version);
        self.resolving.borrow_mut().pop();

        self.known.borrow_mut().insert(wanted, linked.clone());
        linked
    }

    /// Finds out what a test file means by an argument of `require`.
    pub(crate) fn required_by_test(&self, written: &str) -> Result<Required, Failure> {
        Required::find(TEST, written, &|path| self.sources.project_file(path))
    }

    /// Returns a library that only requires the module at this path, and so has all that the module
    /// needs.
    pub(crate) fn link_module(&self, path: &str) -> Result<Rc<Linked>, Failure> {
        // A library must export a function.
        let text = format!("require('./{path}') function f() end");
        let find_file = |path: &str| self.sources.project_file(path);
        self.link_source(TEST, None, text.into(), &find_file)
    }

    /// Fails if the library is being resolved already, which means that it requires itself.
    fn check_no_cycle(&self, wanted: &Name) -> Result<(), Failure> {
        let resolving = self.resolving.borrow();
        if !resolving.contains(wanted) {
            return Ok(());
        }

        let (name, _) = wanted;
        let chain: Vec<String> = resolving.iter().chain([wanted]).map(as_written).collect();
        let problem = format!(
            "{name} requires itself: {}; move the shared code to a separate library",
            chain.join(" → ")
        );
        Err(library_invalid(name, problem, None))
    }

    fn link(&self, name: &str, version: Option<u64>) -> Result<Rc<Linked>, Failure> {
        let text = self.sources.source(name, version)?;
        let carried = self.sources.carried_modules(name, version);
        let find_file = |path: &str| match &carried {
            Some(modules) => Ok(ProjectFile::in_version(modules, path)),
            None => self.sources.project_file(path),
        };
        self.link_source(name, version, text, &find_file)
    }

    /// Inspects a library, and collects everything that it requires meanwhile.
    fn link_source(
        &self,
        name: &str,
        version: Option<u64>,
        text: Bytes,
        find_file: &FindFile<'_>,
    ) -> Result<Rc<Linked>, Failure> {
        let required = RefCell::new(Vec::new());
        let resolve = |name: &str, version: Option<u64>| -> Result<Vec<LibrarySource>, Failure> {
            let dependency = self.find(name, version)?;
            let libraries: Vec<LibrarySource> = dependency.in_load_order().cloned().collect();
            add_missing(&mut required.borrow_mut(), &libraries);
            Ok(libraries)
        };
        let inspected =
            inspect_in_project(name, &text, &self.limits, EXTENSIONS, &resolve, find_file)?;

        let source = LibrarySource {
            name: name.to_owned(),
            version: version.unwrap_or(0),
            source: text,
            requires: inspected.requires.clone(),
            modules: inspected.modules.clone(),
        };
        Ok(Rc::new(Linked {
            source,
            required: required.into_inner(),
            inspected,
        }))
    }
}

/// Appends the libraries that the list does not have yet.
fn add_missing(list: &mut Vec<LibrarySource>, libraries: &[LibrarySource]) {
    for library in libraries {
        let is_listed = list
            .iter()
            .any(|listed| listed.name == library.name && listed.version == library.version);
        if !is_listed {
            list.push(library.clone());
        }
    }
}

/// Returns a name as `require` takes it: `name` or `name@version`.
fn as_written((name, version): &Name) -> String {
    match version {
        None => name.clone(),
        Some(version) => format!("{name}@{version}"),
    }
}

/// Sources in memory. Their keys are `name` or `name@version`.
impl LibrarySources for BTreeMap<String, Bytes> {
    fn source(&self, name: &str, version: Option<u64>) -> Result<Bytes, Failure> {
        let wanted = as_written(&(name.to_owned(), version));
        let missing = || {
            Failure::new(
                Reason::LibraryNotFound,
                format!("there is no library {wanted}"),
            )
        };
        self.get(&wanted).cloned().ok_or_else(missing)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn sources(libraries: &[(&str, &str)]) -> BTreeMap<String, Bytes> {
        libraries
            .iter()
            .map(|(name, source)| ((*name).to_owned(), Bytes::from((*source).to_owned())))
            .collect()
    }

    #[test]
    fn what_a_library_requires_stands_before_it_and_once() {
        let sources = sources(&[
            (
                "a",
                "local b, c = require('b'), require('c') function run() end",
            ),
            (
                "b",
                "local c, d = require('c'), require('d@3') function run() end",
            ),
            ("c", "function run() end"),
            ("d@3", "function run() end"),
        ]);
        let linker = Linker::new(&sources, &Limits::DEFAULT);
        let found = linker.find("a", None).unwrap();
        let names: Vec<_> = found
            .required
            .iter()
            .map(|library| (library.name.as_str(), library.version))
            .collect();
        assert_eq!(names, [("c", 0), ("d", 3), ("b", 0)]);
        assert_eq!(found.required[2].requires[1].written, "d@3");
        assert_eq!(
            (found.source.version, found.source.requires[0].version),
            (0, 0)
        );
    }

    #[test]
    fn circles_and_what_is_missing_are_named() {
        let sources = sources(&[
            ("a", "require('b') function run() end"),
            ("b", "require('a') function run() end"),
            ("c", "require('nowhere') function run() end"),
            ("d", "function run("),
        ]);
        let linker = Linker::new(&sources, &Limits::DEFAULT);
        for (name, message) in [
            (
                "a",
                "a requires \"b\": b requires \"a\": a requires itself: a → b → a; move the shared \
                 code to a separate library",
            ),
            ("c", "c requires \"nowhere\": there is no library nowhere"),
        ] {
            let failure = linker.find(name, None).unwrap_err();
            assert_eq!(
                (failure.reason, failure.message.as_str()),
                (Reason::LibraryInvalid, message)
            );
        }
        assert_eq!(
            linker.find("nowhere", None).unwrap_err().reason,
            Reason::LibraryNotFound
        );
        let failure = linker.find("d", None).unwrap_err();
        assert_eq!(failure.metadata["line"], "1", "{failure}");
    }
}
