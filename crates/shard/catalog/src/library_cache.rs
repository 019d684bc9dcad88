//! Caches recently called libraries in decoded form. One cache serves all shards of a node, since
//! all read the same catalog.
//!
//! The cache is emptied when this node's catalog applies another log entry, since that may have
//! changed the libraries. Such entries are rare compared with calls.

use std::collections::HashMap;
use std::sync::Arc;

use cirrus_lua::LibrarySource;
use cirrus_proto::Failure;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{LibraryActivation, ProcedureDeclaration};
use parking_lot::Mutex;

use super::libraries::{self, Versioned};
use super::reads::Reads;
use super::terms::Terms;

/// Maximum total size of cached sources, in bytes. A required library counts once for each library
/// that requires it.
const SOURCE_BYTES_KEPT: usize = 64 * 1024 * 1024;

/// Maximum number of cached versions.
const VERSIONS_KEPT: usize = 1024;

/// A version of a library that is ready to be called.
#[derive(Debug)]
pub struct Runnable {
    pub source: LibrarySource,
    /// The libraries that this version requires, each after its own requirements.
    pub required: Vec<LibrarySource>,
    declarations: Vec<ProcedureDeclaration>,
    /// Names of the exported functions, sorted.
    functions: Vec<String>,
}

impl Runnable {
    fn new(reads: &dyn Reads, versioned: Versioned) -> Result<Arc<Self>, Failure> {
        let declarations = versioned.header.declarations.clone();
        let functions = versioned.header.functions.clone();
        let source = versioned.into_source();
        let required = libraries::required(reads, &source)?;
        Ok(Arc::new(Runnable {
            source,
            required,
            declarations,
            functions,
        }))
    }

    /// Returns the library's declaration of a function.
    pub fn declaration(&self, function: &str) -> Option<&ProcedureDeclaration> {
        let place = self
            .declarations
            .binary_search_by(|declaration| declaration.name.as_str().cmp(function));
        place.ok().map(|place| &self.declarations[place])
    }

    /// Whether the library exports a function with this name.
    pub fn exports(&self, function: &str) -> bool {
        self.functions
            .binary_search_by(|listed| listed.as_str().cmp(function))
            .is_ok()
    }

    fn source_bytes(&self) -> usize {
        self.source.source.len()
            + self
                .required
                .iter()
                .map(|library| library.source.len())
                .sum::<usize>()
    }
}

#[derive(Default)]
pub(crate) struct LibraryCache(Mutex<CachedLibraries>);

#[derive(Default)]
struct CachedLibraries {
    /// `libraries` is valid as long as this is the index of the next log entry that the catalog
    /// will apply.
    applied_next: u64,
    libraries: HashMap<String, Library>,
    versions: usize,
    source_bytes: usize,
}

#[derive(Default)]
struct Library {
    /// The activation, which determines the version for calls that do not name one, and the limits
    /// on all calls.
    entry: Option<(LibraryActivation, Terms)>,
    versions: HashMap<u64, Arc<Runnable>>,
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
    ) -> Result<(Arc<Runnable>, Terms), Failure> {
        let mut cached = self.0.lock();
        if cached.applied_next < applied_next || cached.is_full() {
            *cached = CachedLibraries {
                applied_next,
                ..CachedLibraries::default()
            };
        }
        let name = procedure.library;
        let chosen = |activation: &LibraryActivation| {
            procedure
                .version
                .unwrap_or_else(|| libraries::version_for(name, activation, key))
        };
        let (version, terms) = match cached
            .libraries
            .get(name)
            .and_then(|known| known.entry.as_ref())
        {
            Some((activation, terms)) => (chosen(activation), *terms),
            None => {
                let active = libraries::active(reads, name)?;
                let terms = Terms::of(&active.activation, active.limits());
                let version = chosen(&active.activation);
                cached.library(name).entry = Some((active.activation, terms));
                if version == active.versioned.header.version {
                    return Ok((cached.keep(Runnable::new(reads, active.versioned)?), terms));
                }
                (version, terms)
            }
        };
        let runnable = match cached
            .libraries
            .get(name)
            .and_then(|known| known.versions.get(&version))
        {
            Some(runnable) => runnable.clone(),
            None => cached.keep(Runnable::new(
                reads,
                libraries::version(reads, name, version)?,
            )?),
        };
        Ok((runnable, terms))
    }
}

impl CachedLibraries {
    fn is_full(&self) -> bool {
        self.source_bytes > SOURCE_BYTES_KEPT || self.versions > VERSIONS_KEPT
    }

    fn library(&mut self, name: &str) -> &mut Library {
        self.libraries.entry(name.to_owned()).or_default()
    }

    fn keep(&mut self, runnable: Arc<Runnable>) -> Arc<Runnable> {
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
                .map(|(runnable, _)| runnable.source.version)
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
            let (runnable, _) = cache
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
