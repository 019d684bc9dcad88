//! Caches recently used schemas, compiled for upgrades. One cache serves all shards and queries of
//! a node.
//!
//! When this node's catalog applies another log entry, the current versions are looked up again. A
//! compiled version stays valid forever.

use std::collections::HashMap;
use std::sync::Arc;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredSchema;
use cirrus_proto::limits::SqlLimits;
use cirrus_quarantine::{Quarantine, Suspect};
use cirrus_sql::Schema;
use parking_lot::Mutex;

use super::reads::Reads;
use super::releases::Stamped;
use super::{rollouts, schemas};

/// Maximum number of cached dbnames, including those without a schema.
const DBNAMES_MAX: usize = 4096;

pub(crate) struct SchemaCache {
    cached: Mutex<CachedSchemas>,
    quarantine: Arc<Quarantine>,
}

#[derive(Default)]
struct CachedSchemas {
    /// `current` is valid as long as this is the index of the next log entry that the catalog will
    /// apply.
    applied_next: u64,
    /// The schema for requests, by dbname. `None` records that the dbname has none.
    current: HashMap<String, Stamped<Option<Arc<Schema>>>>,
    /// The last compiled schema of each dbname.
    declared: HashMap<String, Arc<Schema>>,
}

impl SchemaCache {
    pub(crate) fn new(quarantine: Arc<Quarantine>) -> Self {
        SchemaCache {
            cached: Mutex::default(),
            quarantine,
        }
    }

    /// Returns the schema of a dbname, if it has one. The caller must read `applied_next` before it
    /// creates `reads`, so that the data is at least as new as that index.
    ///
    /// # Errors
    /// SCHEMA_INVALID if the schema exceeds this node's limits; QUARANTINED; INTERNAL if the stored
    /// data is unreadable.
    pub(crate) fn schema(
        &self,
        reads: &dyn Reads,
        applied_next: u64,
        dbname: &str,
        limits: &SqlLimits,
    ) -> Result<Stamped<Option<Arc<Schema>>>, Failure> {
        let mut cached = self.cached.lock();
        if cached.applied_next < applied_next || cached.current.len() >= DBNAMES_MAX {
            cached.applied_next = cached.applied_next.max(applied_next);
            cached.current.clear();
        }

        if let Some(known) = cached.current.get(dbname) {
            return Ok(known.clone());
        }
        // Running DDL may take a while, and an abort would leave the lock locked.
        drop(cached);

        let current = Stamped::read(reads, || self.read_current(reads, dbname, limits))?;

        // If the cache has moved on to a later index, what was read here may be outdated.
        let mut cached = self.cached.lock();
        if cached.applied_next == applied_next {
            cached.current.insert(dbname.to_owned(), current.clone());
        }
        Ok(current)
    }

    /// Returns the schema for requests, as the catalog has it.
    fn read_current(
        &self,
        reads: &dyn Reads,
        dbname: &str,
        limits: &SqlLimits,
    ) -> Result<Option<Arc<Schema>>, Failure> {
        let Some(stored) = schemas::current(reads, dbname)? else {
            return Ok(None);
        };

        // The newest version need not be compiled again just because the catalog has moved on.
        let compiled = self.cached.lock().declared.get(dbname).cloned();
        let declared = match compiled {
            Some(declared) if declared.version() == stored.version => declared,
            _ => self.load_and_cache(dbname, stored, limits)?,
        };

        // During a rollout, requests get the stable version, which carries the newest one.
        Ok(Some(match rollouts::stable(reads, dbname)? {
            Some(stable) => Arc::new(self.load(stable, limits)?.with_rollout(declared)),
            None => declared,
        }))
    }

    fn load_and_cache(
        &self,
        dbname: &str,
        stored: StoredSchema,
        limits: &SqlLimits,
    ) -> Result<Arc<Schema>, Failure> {
        let schema = Arc::new(self.load(stored, limits)?);

        let mut cached = self.cached.lock();
        if cached.declared.len() >= DBNAMES_MAX {
            cached.declared.clear();
        }
        cached.declared.insert(dbname.to_owned(), schema.clone());
        Ok(schema)
    }

    /// Compiles a stored schema.
    fn load(&self, stored: StoredSchema, limits: &SqlLimits) -> Result<Schema, Failure> {
        if stored.plan.is_some() {
            return Schema::load(stored, limits);
        }

        // A schema that version 0.2 has stored has no plan, so loading it runs its DDL. That is
        // users' code, which must be quarantined if it crashes.
        let ddl = stored.ddl.clone();
        let suspect = Suspect::definition(ddl.as_bytes());
        self.quarantine
            .run(&suspect, || Schema::load(stored, limits))?
    }
}
