//! A shard in memory, with its databases. The tests do what its executor would do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_kv::{MemoryShard, Transaction};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{SqlChange, Table};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{SqlConnection, SqlMigration, SqlPutSchemaRequest};
use cirrus_sql::{
    Cell, DatabaseId, Databases, Executed, PrivateCopy, Request, ResultSet, Schema, SphivedbConfig,
    StagedChange, Statement, merge_delta, next_version,
};

pub(crate) struct Shard {
    pub(crate) memory: MemoryShard,
    pub(crate) databases: Databases,
}

/// Limits with enough time for any correct request, even on a slow and busy machine.
pub(crate) const AMPLE: SqlLimits = SqlLimits {
    cpu_ms: 60_000,
    upgrade_cpu_ms: 60_000,
    import_cpu_ms: 60_000,
    ..SqlLimits::DEFAULT
};

impl Shard {
    pub(crate) fn new() -> Shard {
        Shard::with_limits(AMPLE)
    }

    pub(crate) fn with_limits(limits: SqlLimits) -> Shard {
        Shard {
            memory: MemoryShard::default(),
            databases: Databases::new(limits).unwrap(),
        }
    }

    /// Evaluates `work`, and applies its effects if it succeeds.
    pub(crate) fn commit<R>(
        &mut self,
        work: impl FnOnce(&mut Databases, &mut Transaction<'_>) -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        self.memory
            .try_run(|transaction| work(&mut self.databases, transaction))
    }

    pub(crate) fn execute(
        &mut self,
        id: &DatabaseId,
        statements: &[Statement],
    ) -> Result<Executed, Failure> {
        self.commit(|databases, transaction| {
            databases.execute(transaction, Request::new(id, statements))
        })
    }

    /// Executes a statement without parameters.
    pub(crate) fn sql(&mut self, id: &DatabaseId, sql: &str) -> Result<ResultSet, Failure> {
        Ok(self.execute(id, &[Statement::new(sql)])?.results.remove(0))
    }

    pub(crate) fn query(&mut self, id: &DatabaseId, sql: &str) -> Result<ResultSet, Failure> {
        let statements = [Statement::new(sql)];
        Ok(self
            .databases
            .query(
                &self.memory.view,
                self.memory.head.clock_ms,
                Request::new(id, &statements),
            )?
            .remove(0))
    }

    /// Runs a statement of a client's connection, outside a transaction, and commits it.
    pub(crate) fn on_connection(
        &mut self,
        id: &DatabaseId,
        connection: &mut SqlConnection,
        statement: &Statement,
    ) -> Result<ResultSet, Failure> {
        let snapshot = Arc::new(self.memory.view.clone());
        let mut copy = PrivateCopy::open(snapshot, id.clone(), *self.databases.limits(), 0)?;
        copy.resume(connection, None, None)?;

        let read_only = false;
        let result = copy.run(statement, read_only, &AtomicBool::new(false))?;
        *connection = copy.state();

        let (change, _temporary_tables) = copy.finish();
        if let Some(change) = change {
            let message = change.into_message();
            self.commit(|databases, transaction| databases.commit(transaction, id, &message))?;
        }
        Ok(result)
    }

    /// Runs a statement on a private copy of the [`book`], and stages its pages unless they fit
    /// into a write set of this size.
    pub(crate) fn prepare(&mut self, sql: &str, write_set_bytes: usize) -> SqlChange {
        let snapshot = Arc::new(self.memory.view.clone());
        let mut copy = PrivateCopy::open(snapshot, book(), AMPLE, 0).unwrap();
        copy.run(&Statement::new(sql), false, &AtomicBool::new(false))
            .unwrap();
        let change = copy.finish().0.unwrap();
        if change.fits(write_set_bytes) {
            return change.into_message();
        }

        let contents = change.cheapest_staging(write_set_bytes);
        let mut change = StagedChange::new(change, contents).unwrap();
        let mut needs_merge = change.needs_merge();
        while needs_merge {
            let merged = self.commit(|_, transaction| merge_delta(transaction, &book()));
            needs_merge = merged.unwrap().more;
        }

        let set = rand::random();
        while let Some(part) = change.next_part(write_set_bytes).unwrap() {
            self.commit(|databases, transaction| {
                databases.stage(transaction, (&book(), set), &part)
            })
            .unwrap();
        }
        change.into_message(set)
    }

    pub(crate) fn commit_change(&mut self, change: &SqlChange) -> Result<(), Failure> {
        self.commit(|databases, transaction| databases.commit(transaction, &book(), change))
    }

    /// Runs statements on one private copy, which keeps temporary objects, and stores nothing.
    pub(crate) fn on_one_copy(&self, id: &DatabaseId, statements: &[&str]) -> Result<(), Failure> {
        let snapshot = Arc::new(self.memory.view.clone());
        let mut copy = PrivateCopy::open(snapshot, id.clone(), *self.databases.limits(), 0)?;
        copy.resume(&SqlConnection::default(), None, None)?;

        let read_only = false;
        for sql in statements {
            copy.run(&Statement::new(*sql), read_only, &AtomicBool::new(false))?;
        }
        Ok(())
    }

    pub(crate) fn stored_keys(&self) -> usize {
        self.memory.view.count(Table::Objects)
    }
}

/// Checks and returns a dbname's first schema.
pub(crate) fn declare_schema(
    version: u64,
    ddl: &str,
    migrations: Vec<SqlMigration>,
    limits: &SqlLimits,
) -> Result<Schema, Failure> {
    let request = SqlPutSchemaRequest {
        ddl: ddl.to_owned(),
        migrations,
        ..Default::default()
    };
    Schema::load(next_version(None, &request, version, limits)?, limits)
}

/// Returns the schemas in SPHiveDB's configuration by their dbnames, each in its first version.
pub(crate) fn schemas_of(config: &SphivedbConfig, limits: &SqlLimits) -> BTreeMap<String, Schema> {
    let mut schemas = BTreeMap::new();
    for request in config.schema_requests() {
        let stored = next_version(None, &request, 1, limits).unwrap();
        schemas.insert(request.dbname, Schema::load(stored, limits).unwrap());
    }
    schemas
}

pub(crate) fn book() -> DatabaseId {
    DatabaseId::new(0, "foobar", "addrbook")
}

pub(crate) fn text(text: &str) -> Cell {
    Cell::Text(text.to_owned())
}
