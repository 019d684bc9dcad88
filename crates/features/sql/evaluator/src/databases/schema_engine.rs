//! Checks and compiles the catalog's schemas with SQLite.

use std::collections::HashMap;
use std::sync::Arc;

use cirrus_catalog::{CatalogSnapshot, CompiledSchema, Reads, SchemaEngine, rollouts, schemas};
use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredSchema, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{SqlPutSchemaRequest, SqlWithdrawSchemaRequest};
use cirrus_quarantine::{Quarantine, Suspect};
use cirrus_sql::Schema;
use parking_lot::Mutex;

use super::schema_changes;

/// Maximum number of dbnames whose newest version is kept.
const DBNAMES_MAX: usize = 4096;

/// Returns the schema of a dbname, if it has one. If that is new to this node, its DDL may have to
/// run, which takes longer.
///
/// # Errors
/// SCHEMA_INVALID if the schema exceeds this node's limits; QUARANTINED; those of
/// [`CatalogSnapshot::read`].
pub fn schema_of(catalog: &CatalogSnapshot, dbname: &str) -> Result<Option<Arc<Schema>>, Failure> {
    let Some(compiled) = catalog.schema(dbname)? else {
        return Ok(None);
    };
    match compiled.downcast::<Schema>() {
        Ok(schema) => Ok(Some(schema)),
        Err(_) => Err(Failure::bug("another engine has compiled the schema")),
    }
}

/// The [`SchemaEngine`] of a node with SQL.
pub struct SqliteSchemas {
    limits: SqlLimits,
    quarantine: Arc<Quarantine>,
    /// The last compiled version of each dbname. A version never changes, so it need not be
    /// compiled again for each snapshot of the catalog.
    newest: Mutex<HashMap<String, Arc<Schema>>>,
}

impl SqliteSchemas {
    /// Creates the engine for a node with these limits.
    pub fn new(limits: SqlLimits, quarantine: Arc<Quarantine>) -> Self {
        SqliteSchemas {
            limits,
            quarantine,
            newest: Mutex::default(),
        }
    }

    /// Compiles a dbname's newest version, unless that has been done.
    fn load_newest(&self, dbname: &str, stored: StoredSchema) -> Result<Arc<Schema>, Failure> {
        if let Some(known) = self.newest.lock().get(dbname)
            && known.version() == stored.version
        {
            return Ok(known.clone());
        }

        // Running DDL may take a while, and an abort would leave the lock locked.
        let schema = Arc::new(self.load(stored)?);

        let mut newest = self.newest.lock();
        if newest.len() >= DBNAMES_MAX {
            newest.clear();
        }
        newest.insert(dbname.to_owned(), schema.clone());
        Ok(schema)
    }

    /// Compiles a stored schema.
    fn load(&self, stored: StoredSchema) -> Result<Schema, Failure> {
        if stored.plan.is_some() {
            return Schema::load(stored, &self.limits);
        }

        // A schema that version 0.2 has stored has no plan, so loading it runs its DDL. That is
        // users' code, which must be quarantined if it crashes.
        let ddl = stored.ddl.clone();
        let suspect = Suspect::definition(ddl.as_bytes());
        self.quarantine
            .run(&suspect, || Schema::load(stored, &self.limits))?
    }
}

impl SchemaEngine for SqliteSchemas {
    fn put(
        &self,
        request: &SqlPutSchemaRequest,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        schema_changes::put(request, transaction, &self.limits)
    }

    fn withdraw(
        &self,
        request: &SqlWithdrawSchemaRequest,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        schema_changes::withdraw(request, transaction, &self.limits)
    }

    fn compile(&self, reads: &dyn Reads, dbname: &str) -> Result<Option<CompiledSchema>, Failure> {
        let Some(stored) = schemas::current(reads, dbname)? else {
            return Ok(None);
        };
        let mut schema = self.load_newest(dbname, stored)?;

        // During a rollout, requests get the stable version, which carries the newest one.
        if let Some(stable) = rollouts::stable(reads, dbname)? {
            schema = Arc::new(self.load(stable)?.with_rollout(schema));
        }
        Ok(Some(schema))
    }
}
