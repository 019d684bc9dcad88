//! Caches recently called libraries in decoded form. One cache serves all shards of a node, since
//! all read the same catalog.
//!
//! The cache is emptied when this node's catalog applies another log entry, since that may have
//! changed the libraries. Such entries are rare compared with calls. So a call that finds its
//! library takes no lock, and one that adds a library replaces the cache with a copy.

use std::collections::HashMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use cirrus_lua::{LibrarySource, check_callable};
use cirrus_proto::Failure;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{LibraryActivation, ProcedureDeclaration};
use cirrus_sql::DoubleQuotes;
use parking_lot::Mutex;

use super::libraries::{self, Versioned};
use super::reads::Reads;
use super::releases::{ReleaseEpoch, Stamped};
use super::terms::Terms;
use super::view::Found;

/// Maximum total size of cached sources, in bytes. A required library counts once for each library
/// that requires it.
const SOURCE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum number of cached versions.
const VERSIONS_MAX: usize = 1024;

/// A version of a library that is ready to be called.
#[derive(Debug)]
pub struct Runnable {
    /// The version itself.
    pub source: LibrarySource,
    /// The libraries that this version requires, each after its own requirements.
    pub required: Vec<LibrarySource>,
    /// What double quotes may stand for in the SQL of its calls.
    pub double_quotes: DoubleQuotes,
    /// Whether a call fails if its function returns several values.
    pub strict_returns: bool,
    /// Sorted by name.
    declarations: Vec<ProcedureDeclaration>,
    /// Names of the functions that can be called, sorted.
    functions: Vec<String>,
}

impl Runnable {
    pub(crate) fn new(reads: &dyn Reads, versioned: Versioned) -> Result<Arc<Self>, Failure> {
        let declarations = versioned.header.declarations.clone();
        let functions = versioned.header.functions.clone();
        let double_quotes = DoubleQuotes::with_strings_if(!versioned.header.strict_quotes);
        let strict_returns = versioned.header.strict_returns;
        let source = versioned.into_source();
        let required = libraries::required(reads, &source)?;
        Ok(Arc::new(Runnable {
            source,
            required,
            double_quotes,
            strict_returns,
            declarations,
            functions,
        }))
    }

    /// Returns the library's declaration of a function.
    pub fn declaration(&self, function: &str) -> Option<&ProcedureDeclaration> {
        let index = self
            .declarations
            .binary_search_by(|declaration| declaration.name.as_str().cmp(function))
            .ok()?;
        Some(&self.declarations[index])
    }

    /// Whether the library declares any function.
    pub fn has_declarations(&self) -> bool {
        !self.declarations.is_empty()
    }

    /// Fails with FUNCTION_NOT_FOUND unless the function can be called.
    pub fn check_callable(&self, function: &str) -> Result<(), Failure> {
        check_callable(
            &self.source.name,
            function,
            &self.functions,
            &self.declarations,
        )
    }

    /// Whether the library has a function with this name that can be called.
    pub fn exports(&self, function: &str) -> bool {
        self.functions
            .binary_search_by(|listed| listed.as_str().cmp(function))
            .is_ok()
    }

    /// Returns the size of this version's source, and of all that it requires.
    fn source_bytes(&self) -> usize {
        let mut bytes = self.source.source.len();
        for library in &self.required {
            bytes += library.source.len();
        }
        bytes
    }
}

#[derive(Default)]
pub(crate) struct LibraryCache {
    cached: ArcSwap<CachedLibraries>,
    /// Held while `cached` is replaced, so that a library is decoded only once.
    updating: Mutex<()>,
}

#[derive(Clone, Default)]
struct CachedLibraries {
    /// `libraries` is valid as long as this is the index of the next log entry that the catalog
    /// will apply.
    applied_next: u64,
    libraries: HashMap<Arc<str>, Arc<Library>>,
    versions: usize,
    source_bytes: usize,
}

#[derive(Clone, Default)]
struct Library {
    settings: Option<LibrarySettings>,
    versions: HashMap<u64, Arc<Runnable>>,
}

/// What applies to all versions of a library.
#[derive(Clone)]
struct LibrarySettings {
    /// Determines the version for calls that do not name one.
    activation: LibraryActivation,
    terms: Terms,
    epoch: ReleaseEpoch,
}

impl LibrarySettings {
    #[inline]
    fn found(&self, runnable: Arc<Runnable>) -> Found {
        Found {
            runnable,
            canary_version: self.activation.canary_version,
            terms: self.terms,
            epoch: self.epoch,
        }
    }
}

impl LibraryCache {
    /// Returns the library version that runs when this procedure is called with this key, and the
    /// library's limits. The caller must read `applied_next` before it creates `reads`, so that the
    /// data is at least as new as that index.
    ///
    /// # Errors
    /// LIBRARY_NOT_FOUND; INTERNAL if the stored data is unreadable.
    pub(crate) fn runnable(
        &self,
        reads: &dyn Reads,
        applied_next: u64,
        procedure: &ProcedureName<'_>,
        key: &[u8],
    ) -> Result<Found, Failure> {
        if let Some(found) = self.cached.load().find(applied_next, procedure, key) {
            return Ok(found);
        }

        let _updating = self.updating.lock();
        let mut cached = CachedLibraries::clone(&self.cached.load());
        let found = cached.find_or_load(reads, applied_next, procedure, key)?;
        self.cached.store(Arc::new(cached));
        Ok(found)
    }
}

/// Returns the version that the procedure names, or else the one that is active for this key.
#[inline]
fn version_to_run(
    procedure: &ProcedureName<'_>,
    activation: &LibraryActivation,
    key: &[u8],
) -> u64 {
    match procedure.version {
        Some(version) => version,
        None => libraries::version_for(procedure.library, activation, key),
    }
}

impl CachedLibraries {
    /// Like [`LibraryCache::runnable`], if all that it needs is here.
    #[inline]
    fn find(&self, applied_next: u64, procedure: &ProcedureName<'_>, key: &[u8]) -> Option<Found> {
        if self.applied_next < applied_next {
            return None;
        }

        let library = self.libraries.get(procedure.library)?;
        let settings = library.settings.as_ref()?;
        let version = version_to_run(procedure, &settings.activation, key);
        let runnable = library.versions.get(&version)?;
        Some(settings.found(runnable.clone()))
    }

    /// Like [`LibraryCache::runnable`], with the same errors. Adds what is missing.
    fn find_or_load(
        &mut self,
        reads: &dyn Reads,
        applied_next: u64,
        procedure: &ProcedureName<'_>,
        key: &[u8],
    ) -> Result<Found, Failure> {
        if self.applied_next < applied_next || self.is_full() {
            *self = CachedLibraries {
                applied_next,
                ..CachedLibraries::default()
            };
        }

        let name = procedure.library;
        if let Some(library) = self.libraries.get(name)
            && let Some(settings) = library.settings.clone()
        {
            let version = version_to_run(procedure, &settings.activation, key);
            return Ok(settings.found(self.get_or_load(reads, name, version)?));
        }

        let Stamped {
            value: active,
            epoch,
        } = Stamped::read(reads, || libraries::usable(reads, name))?;
        let version = version_to_run(procedure, &active.activation, key);
        let settings = LibrarySettings {
            terms: Terms::of(&active.activation, active.limits()),
            activation: active.activation,
            epoch,
        };
        self.library(name).settings = Some(settings.clone());

        // The library's entry includes the active version, which thus need not be read again.
        let runnable = if version == active.versioned.header.version {
            self.insert(Runnable::new(reads, active.versioned)?)
        } else {
            self.get_or_load(reads, name, version)?
        };
        Ok(settings.found(runnable))
    }

    fn is_full(&self) -> bool {
        self.source_bytes > SOURCE_BYTES_MAX || self.versions > VERSIONS_MAX
    }

    fn library(&mut self, name: &str) -> &mut Library {
        Arc::make_mut(self.libraries.entry(name.into()).or_default())
    }

    /// Returns a version from the cache, or else reads and caches it.
    #[inline]
    fn get_or_load(
        &mut self,
        reads: &dyn Reads,
        name: &str,
        version: u64,
    ) -> Result<Arc<Runnable>, Failure> {
        if let Some(library) = self.libraries.get(name)
            && let Some(runnable) = library.versions.get(&version)
        {
            return Ok(runnable.clone());
        }

        let versioned = libraries::version(reads, name, version)?;
        let runnable = Runnable::new(reads, versioned)?;
        Ok(self.insert(runnable))
    }

    /// Caches a version, and returns it.
    fn insert(&mut self, runnable: Arc<Runnable>) -> Arc<Runnable> {
        self.source_bytes += runnable.source_bytes();
        self.versions += 1;
        let LibrarySource { name, version, .. } = &runnable.source;
        self.library(name)
            .versions
            .insert(*version, runnable.clone());
        runnable
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_kv::MemoryShard;
    use cirrus_proto::v1::{ActivateLibraryRequest, UploadLibraryRequest};

    use super::super::library_changes;
    use super::super::reads::Committed;
    use super::*;

    fn upload(shard: &mut MemoryShard, source: &'static str) {
        shard.run(|transaction| {
            let request = UploadLibraryRequest {
                name: "l".into(),
                source: source.into(),
                ..Default::default()
            };
            library_changes::upload(&request, transaction).unwrap();
        });
    }

    #[test]
    fn what_is_kept_goes_when_the_catalog_moves() {
        let mut shard = MemoryShard::default();
        let cache = LibraryCache::default();
        let version = |shard: &MemoryShard, applied_next, procedure| {
            let procedure = ProcedureName::parse(procedure).unwrap();
            let runnable = cache.runnable(&Committed(&shard.view), applied_next, &procedure, b"k");
            runnable
                .map(|found| found.runnable.source.version)
                .map_err(|failure| failure.reason)
        };
        assert!(version(&shard, 1, "l.f").is_err());
        upload(
            &mut shard,
            "---@procedure f\n---@read_only\nfunction f() end",
        );
        assert_eq!(version(&shard, 2, "l.f"), Ok(1));
        upload(&mut shard, "function f() end");
        assert_eq!(
            version(&shard, 2, "l.f"),
            Ok(1),
            "as long as the index stays"
        );
        assert_eq!(version(&shard, 3, "l.f"), Ok(2));
        assert_eq!(version(&shard, 3, "l@1.f"), Ok(1));
        assert_eq!(
            version(&shard, 2, "l.f"),
            Ok(2),
            "an executor that looked earlier gets no older version"
        );
        shard.run(|transaction| {
            let canary_percent = 50;
            let request = ActivateLibraryRequest {
                name: "l".into(),
                version: 1,
                canary_percent,
                ..Default::default()
            };
            library_changes::activate(&request, transaction).unwrap();
        });
        let procedure = ProcedureName::parse("l.f").unwrap();
        let mut seen = [0; 3];
        for key in 0..100u8 {
            let Found { runnable, .. } = cache
                .runnable(&Committed(&shard.view), 4, &procedure, &[key])
                .unwrap();
            seen[runnable.source.version as usize] += 1;
            let declared = runnable
                .declaration("f")
                .is_some_and(|declaration| declaration.read_only);
            assert_eq!(declared, runnable.source.version == 1);
        }
        assert!(seen[1] > 20 && seen[2] > 20, "{seen:?}");
    }
}
