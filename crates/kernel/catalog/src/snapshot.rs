//! The catalog at one index of its log.
//!
//! All shards of a node share the snapshot. It decodes each part when that is first needed. Since
//! its entries never change, nothing is ever invalidated: the next log entry gets a new snapshot.

use std::any::Any;
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwap;
use cirrus_auth::Policy;
use cirrus_kv::View;
use cirrus_proto::Failure;
use cirrus_proto::feature_level::ClusterLevel;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::LibraryActivation;
use cirrus_replication::Shard;
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use parking_lot::{Mutex, RwLock};

use crate::erasure_times::ErasureTimes;
use crate::reads::{Committed, Reads};
use crate::runnable::{Found, Runnable};
use crate::schema_engine::{CompiledSchema, SchemaEngine};
use crate::terms::Terms;
use crate::view::not_ready;
use crate::{access, cluster, libraries, releases};

/// Maximum total size of the decoded sources, in bytes. A required library counts once for each
/// library that requires it.
const SOURCE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum number of decoded versions of libraries.
const VERSIONS_MAX: usize = 1024;

/// Maximum number of remembered dbnames, including those without a schema.
const DBNAMES_MAX: usize = 4096;

/// The catalog at one index of its log. Each method that may read fails like [`Self::read`].
pub struct CatalogSnapshot {
    pub(crate) replica: Weak<Shard>,
    /// See [`Shard::lend_snapshot`].
    pub(crate) state: Weak<dyn View + Send + Sync>,
    /// It has exactly the entries below this index.
    pub applied_next: u64,
    /// Whether this node has had a newer one. A replica that is being rebuilt passes through
    /// earlier states.
    pub is_behind: bool,
    pub(crate) schema_engine: Arc<dyn SchemaEngine>,
    pub(crate) decoded: Decoded,
}

/// The parts of a snapshot that have been needed.
#[derive(Default)]
pub(crate) struct Decoded {
    /// A call that finds its library takes no lock. One that adds it replaces this with a copy.
    libraries: ArcSwap<Libraries>,
    /// Held while `libraries` is replaced, so that a library is decoded only once.
    adding_library: Mutex<()>,
    /// By dbname. `None` records that it has no schema.
    schemas: Mutex<HashMap<String, Option<CompiledSchema>>>,
    policy: OnceLock<Arc<Policy>>,
    erasure_times: OnceLock<ErasureTimes>,
    release_count: OnceLock<u64>,
    /// See [`CatalogSnapshot::part`].
    of_features: RwLock<Vec<Arc<dyn Any + Send + Sync>>>,
}

impl CatalogSnapshot {
    /// Calls `read` with the snapshot's entries.
    ///
    /// # Errors
    /// Those of `read`; NOT_READY if the replica has taken the snapshot back, or if `read` has met
    /// a damaged block that another node can repair. Both say nothing about the request.
    pub fn read<T>(
        &self,
        read: impl FnOnce(&Committed<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Some(state) = self.state.upgrade() else {
            return Err(not_ready(
                "this node's catalog was replaced during the request; retry the request",
            ));
        };
        read(&Committed(&*state)).map_err(|failure| self.explain_damage(failure))
    }

    #[cold]
    fn explain_damage(&self, failure: Failure) -> Failure {
        match self.replica.upgrade() {
            Some(replica) if replica.is_repairable_damage(&failure) => not_ready(
                "this node's catalog has a damaged block, and has not been rebuilt yet; retry on \
                 another node",
            ),
            _ => failure,
        }
    }

    /// Returns a part, after decoding it if this is the first time. No thread waits for another's
    /// decoding, and a failure is not remembered.
    #[inline]
    fn get_or_decode<'p, T>(
        &self,
        part: &'p OnceLock<T>,
        decode: impl FnOnce(&Committed<'_>) -> Result<T, Failure>,
    ) -> Result<&'p T, Failure> {
        if let Some(decoded) = part.get() {
            return Ok(decoded);
        }
        let decoded = self.read(decode)?;
        Ok(part.get_or_init(|| decoded))
    }

    /// Returns the rights. If they have the version of `known`, they are not compiled again.
    #[inline]
    pub fn policy(&self, known: &Arc<Policy>) -> Result<Arc<Policy>, Failure> {
        let policy = self.get_or_decode(&self.decoded.policy, |reads| {
            let stored = access(reads)?;
            if stored.version == known.stored().version {
                return Ok(known.clone());
            }
            Policy::new(stored).map(Arc::new)
        })?;
        Ok(policy.clone())
    }

    /// Returns the cluster's feature level. Fails with INTERNAL if the catalog is unreadable.
    pub fn feature_level(&self) -> Result<ClusterLevel, Failure> {
        self.read(|reads| cluster::level(reads))
    }

    /// Returns a feature's part of the catalog, which is known by its type. Calls `decode` unless
    /// an earlier call has succeeded.
    pub fn part<T: Any + Send + Sync>(
        &self,
        decode: impl FnOnce(&Committed<'_>) -> Result<T, Failure>,
    ) -> Result<Arc<T>, Failure> {
        for part in self.decoded.of_features.read().iter() {
            if let Ok(part) = part.clone().downcast() {
                return Ok(part);
            }
        }

        let part = Arc::new(self.read(decode)?);
        self.decoded.of_features.write().push(part.clone());
        Ok(part)
    }

    /// Returns when users were erased.
    pub fn erasure_times(&self) -> Result<&ErasureTimes, Failure> {
        self.get_or_decode(&self.decoded.erasure_times, ErasureTimes::read)
    }

    /// Whether any project has been deployed.
    #[inline]
    pub fn has_releases(&self) -> Result<bool, Failure> {
        let count =
            self.get_or_decode(&self.decoded.release_count, |reads| releases::count(reads))?;
        Ok(*count > 0)
    }

    /// Returns the schema of a dbname, if it has one. Also fails like [`SchemaEngine::compile`].
    pub fn schema(&self, dbname: &str) -> Result<Option<CompiledSchema>, Failure> {
        if let Some(known) = self.decoded.schemas.lock().get(dbname) {
            return Ok(known.clone());
        }

        // Running DDL may take a while, and an abort would leave the lock locked.
        let schema = self.read(|reads| self.schema_engine.compile(reads, dbname))?;

        let mut schemas = self.decoded.schemas.lock();
        if schemas.len() >= DBNAMES_MAX {
            schemas.clear();
        }
        schemas.insert(dbname.to_owned(), schema.clone());
        Ok(schema)
    }

    /// Returns the library version that runs when this procedure is called with this key. Also
    /// fails with LIBRARY_NOT_FOUND.
    pub fn runnable(
        self: Arc<Self>,
        procedure: &ProcedureName<'_>,
        key: &[u8],
    ) -> Result<Found, Failure> {
        let libraries = self.decoded.libraries.load();
        if let Some(library) = libraries.by_name.get(procedure.library)
            && let Some(runnable) = library.versions.get(&library.version_for(procedure, key))
        {
            return Ok(library.found(runnable.clone(), self));
        }

        let _one_at_a_time = self.decoded.adding_library.lock();
        let mut libraries = Libraries::clone(&self.decoded.libraries.load());
        let runnable = self.read(|reads| libraries.add(reads, procedure, key))?;
        let found = libraries.by_name[procedure.library].found(runnable, self.clone());
        self.decoded.libraries.store(Arc::new(libraries));
        Ok(found)
    }
}

#[derive(Clone, Default)]
struct Libraries {
    by_name: HashMap<Arc<str>, Arc<Library>>,
    version_count: usize,
    source_bytes: usize,
}

impl Libraries {
    /// Adds the version that a call runs unless it is there, and returns it.
    fn add(
        &mut self,
        reads: &dyn Reads,
        procedure: &ProcedureName<'_>,
        key: &[u8],
    ) -> Result<Arc<Runnable>, Failure> {
        if self.source_bytes > SOURCE_BYTES_MAX || self.version_count > VERSIONS_MAX {
            *self = Libraries::default();
        }

        let name = procedure.library;
        let mut active_version = None;
        let library = match self.by_name.entry(name.into()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(missing) => {
                let active = libraries::usable(reads, name)?;
                let terms = Terms::of(&active.activation, active.limits());
                active_version = Some(active.versioned);
                missing.insert(Arc::new(Library {
                    activation: active.activation,
                    terms,
                    versions: HashMap::new(),
                }))
            }
        };

        let version = library.version_for(procedure, key);
        if let Some(runnable) = library.versions.get(&version) {
            return Ok(runnable.clone());
        }

        // The library's entry includes the active version, which thus need not be read again.
        let versioned = match active_version {
            Some(active) if active.header.version == version => active,
            _ => libraries::version(reads, name, version)?,
        };
        let runnable = Runnable::new(reads, versioned)?;
        Arc::make_mut(library)
            .versions
            .insert(version, runnable.clone());
        self.source_bytes += runnable.source_bytes();
        self.version_count += 1;
        Ok(runnable)
    }
}

#[derive(Clone)]
struct Library {
    activation: LibraryActivation,
    terms: Terms,
    versions: HashMap<u64, Arc<Runnable>>,
}

impl Library {
    /// Returns the version that the procedure names, or else the one that is active for this key.
    #[inline]
    fn version_for(&self, procedure: &ProcedureName<'_>, key: &[u8]) -> u64 {
        match procedure.version {
            Some(version) => version,
            None => libraries::version_for(procedure.library, &self.activation, key),
        }
    }

    #[inline]
    fn found(&self, runnable: Arc<Runnable>, catalog: Arc<CatalogSnapshot>) -> Found {
        Found {
            runnable,
            catalog,
            canary_version: self.activation.canary_version,
            terms: self.terms,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_kv::MemoryShard;
    use cirrus_proto::Reason;
    use cirrus_proto::v1::UploadLibraryRequest;

    use super::*;
    use crate::WithoutSql;
    use crate::releases::single_files;

    /// A catalog in memory, which lends snapshots like a replica. Each has the next index.
    #[derive(Default)]
    pub(crate) struct Replica {
        shard: MemoryShard,
        lent: Vec<Arc<dyn View + Send + Sync>>,
    }

    impl Replica {
        pub(crate) fn snapshot(&mut self) -> Arc<CatalogSnapshot> {
            self.lent.push(Arc::new(self.shard.view.clone()));
            Arc::new(CatalogSnapshot {
                replica: Weak::new(),
                state: Arc::downgrade(self.lent.last().unwrap()),
                applied_next: self.lent.len() as u64,
                is_behind: false,
                schema_engine: Arc::new(WithoutSql),
                decoded: Decoded::default(),
            })
        }

        fn upload(&mut self, source: &'static str) -> Arc<CatalogSnapshot> {
            let request = UploadLibraryRequest {
                name: "l".into(),
                source: source.into(),
                ..Default::default()
            };
            self.shard
                .try_run(|transaction| single_files::upload(&request, transaction, &[]))
                .unwrap();
            self.snapshot()
        }
    }

    fn version(snapshot: &Arc<CatalogSnapshot>, procedure: &str) -> Result<u64, Reason> {
        let procedure = ProcedureName::parse(procedure).unwrap();
        let found = snapshot.clone().runnable(&procedure, b"k");
        found
            .map(|found| found.runnable.source.version)
            .map_err(|failure| failure.reason)
    }

    #[test]
    fn a_snapshot_sees_no_later_upload() {
        let mut replica = Replica::default();
        let empty = replica.snapshot();
        let first = replica.upload("function f() end");
        let second = replica.upload("function f() end");

        assert_eq!(version(&empty, "l.f"), Err(Reason::LibraryNotFound));
        assert_eq!(version(&first, "l.f"), Ok(1));
        assert_eq!(version(&second, "l.f"), Ok(2));
        assert_eq!(version(&second, "l@1.f"), Ok(1));
    }

    #[test]
    fn a_snapshot_that_was_taken_back_only_has_what_it_has_decoded() {
        let mut replica = Replica::default();
        let snapshot = replica.upload("function f() end");
        assert_eq!(version(&snapshot, "l.f"), Ok(1));

        drop(replica);
        assert_eq!(version(&snapshot, "l.f"), Ok(1));
        assert_eq!(version(&snapshot, "other.f"), Err(Reason::NotReady));
    }

    #[test]
    fn a_canary_gets_its_share_of_the_keys_with_its_own_declarations() {
        let mut replica = Replica::default();
        replica.upload("---@procedure f\n---@read_only\nfunction f() end");
        replica.upload("function f() end");
        let request = UploadLibraryRequest {
            name: "l".into(),
            version: 1,
            canary_percent: 50,
            ..Default::default()
        };
        replica
            .shard
            .try_run(|transaction| single_files::upload(&request, transaction, &[]))
            .unwrap();

        let snapshot = replica.snapshot();
        let procedure = ProcedureName::parse("l.f").unwrap();
        let mut seen = [0; 3];
        for key in 0..100u8 {
            let Found { runnable, .. } = snapshot.clone().runnable(&procedure, &[key]).unwrap();
            seen[runnable.source.version as usize] += 1;
            let declared = runnable
                .declaration("f")
                .is_some_and(|declaration| declaration.read_only);
            assert_eq!(declared, runnable.source.version == 1);
        }
        assert!(seen[1] > 20 && seen[2] > 20, "{seen:?}");
    }
}
