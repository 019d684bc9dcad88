//! Caches recently used schemas, compiled for upgrades. One cache serves all shards and queries of a node.
//!
//! When this node's catalog applies another log entry, the current versions are looked up again. A compiled version stays valid forever.

use std::collections::HashMap;
use std::sync::Arc;

use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::Schema;
use parking_lot::Mutex;

use super::reads::Reads;
use super::{rollouts, schemas};

/// Maximum number of cached dbnames, including those without a schema.
const DBNAMES_KEPT: usize = 4096;

#[derive(Default)]
pub(crate) struct SchemaCache(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    /// `current` is valid as long as this is the index of the next log entry that the catalog will apply.
    applied_next: u64,
    current: HashMap<String, Option<Arc<Schema>>>,
    /// The last compiled schema of each dbname.
    declared: HashMap<String, Arc<Schema>>,
}

impl SchemaCache {
    /// Returns the schema of a dbname, if it has one. The caller must read `applied_next` before it creates `reads`, so that the data is at
    /// least as new as that index.
    ///
    /// # Errors
    /// SCHEMA_INVALID if the schema exceeds this node's limits; INTERNAL if the stored data is unreadable.
    pub(crate) fn schema(
        &self,
        reads: &dyn Reads,
        applied_next: u64,
        dbname: &str,
        limits: &SqlLimits,
    ) -> Result<Option<Arc<Schema>>, Failure> {
        let mut kept = self.0.lock();
        if kept.applied_next < applied_next || kept.current.len() >= DBNAMES_KEPT {
            kept.applied_next = kept.applied_next.max(applied_next);
            kept.current.clear();
        }
        if let Some(known) = kept.current.get(dbname) {
            return Ok(known.clone());
        }
        let Some(stored) = schemas::current(reads, dbname)? else {
            kept.current.insert(dbname.to_owned(), None);
            return Ok(None);
        };
        let declared = kept.declared.get(dbname).filter(|declared| declared.version() == stored.version).cloned();
        let schema = match declared {
            Some(schema) => schema,
            None => {
                // Running the DDL may take a while, so release the lock while it runs.
                drop(kept);
                let schema = Arc::new(Schema::load(stored, limits)?);
                kept = self.0.lock();
                if kept.declared.len() >= DBNAMES_KEPT {
                    kept.declared.clear();
                }
                kept.declared.insert(dbname.to_owned(), schema.clone());
                schema
            }
        };
        let schema = match rollouts::stable(reads, dbname)? {
            Some(stable) => Arc::new(Schema::load(stable, limits)?.with_rollout(schema)),
            None => schema,
        };
        if kept.applied_next == applied_next {
            kept.current.insert(dbname.to_owned(), Some(schema.clone()));
        }
        Ok(Some(schema))
    }
}
