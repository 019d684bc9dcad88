//! A shard whose databases share a schema, with all its versions.

use std::ops::ControlFlow;

use cirrus_proto::Failure;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{SqlMigration, SqlPutSchemaRequest};
use cirrus_sql::{
    Cell, DatabaseId, Import, NewVersion, Request, Schema, SchemaVersions, Statement,
};

use crate::shard::{AMPLE, Shard};

pub(crate) type Rows = Vec<Vec<Cell>>;

pub(crate) struct Versioned {
    pub(crate) shard: Shard,
    pub(crate) versions: SchemaVersions,
}

pub(crate) fn database_of(user: &str) -> DatabaseId {
    DatabaseId::new(0, user.to_owned(), "d")
}

/// Returns a request with this DDL, and with migrations that are numbered from 1.
pub(crate) fn schema_request(ddl: &str, migrations: &[impl AsRef<str>]) -> SqlPutSchemaRequest {
    let numbered = (1..).zip(migrations).map(|(number, sql)| SqlMigration {
        number,
        sql: sql.as_ref().to_owned(),
        ..Default::default()
    });
    SqlPutSchemaRequest {
        dbname: "d".to_owned(),
        ddl: ddl.to_owned(),
        migrations: numbered.collect(),
        ..Default::default()
    }
}

impl Versioned {
    pub(crate) fn new() -> Versioned {
        Versioned::with_limits(AMPLE)
    }

    pub(crate) fn with_limits(limits: SqlLimits) -> Versioned {
        Versioned {
            shard: Shard::with_limits(limits),
            versions: SchemaVersions::default(),
        }
    }

    fn new_version(&self) -> NewVersion {
        NewVersion {
            number: self.versions.last_number() + 1,
            created_at_ms: 0,
        }
    }

    /// Stores a version, and returns its number.
    pub(crate) fn store(&mut self, ddl: &str, migrations: &[&str]) -> Result<u64, Failure> {
        self.store_request(&schema_request(ddl, migrations))
    }

    pub(crate) fn store_request(&mut self, request: &SqlPutSchemaRequest) -> Result<u64, Failure> {
        let new = self.new_version();
        self.versions.store(request, new, &AMPLE)?;
        Ok(new.number)
    }

    pub(crate) fn withdraw(&mut self, version: u64) -> Result<Vec<u64>, Failure> {
        self.versions.withdraw(version, 0, &AMPLE)
    }

    pub(crate) fn store_undo(&mut self, version: u64, undo: &str) -> Result<(), Failure> {
        let new = self.new_version();
        self.versions.store_undo(version, undo, new, &AMPLE)
    }

    pub(crate) fn schema(&self) -> Schema {
        Schema::load(self.versions.current().clone(), &AMPLE).unwrap()
    }

    /// Upgrades a user's database, and runs a script. Returns the rows of its first statement.
    pub(crate) fn execute(&mut self, user: &str, script: &str) -> Result<Rows, Failure> {
        let id = database_of(user);
        let statements = [Statement::script(script)];
        let schema = self.schema();
        let request = Request {
            schema: Some(&schema),
            ..Request::new(&id, &statements)
        };
        let mut executed = self
            .shard
            .commit(|databases, transaction| databases.execute(transaction, request))?;
        Ok(executed.results.remove(0).rows)
    }

    /// Runs a query that stores nothing, like a stale read.
    pub(crate) fn query(&mut self, user: &str, sql: &str) -> Rows {
        let id = database_of(user);
        let statements = [Statement::new(sql)];
        let schema = self.schema();
        let request = Request {
            schema: Some(&schema),
            ..Request::new(&id, &statements)
        };
        let Shard { memory, databases } = &mut self.shard;
        let mut results = databases.query(&memory.view, 0, request).unwrap();
        results.remove(0).rows
    }

    /// Returns the file of a user's database.
    pub(crate) fn export(&self, user: &str) -> Vec<u8> {
        let mut file = Vec::new();
        let mut append = |page: &[u8]| {
            file.extend_from_slice(page);
            ControlFlow::Continue(())
        };
        let view = &self.shard.memory.view;
        cirrus_sql::export(view, &database_of(user), &AMPLE, &mut append).unwrap();
        file
    }

    /// Stores a file that has had the migrations up to this number as a user's database.
    pub(crate) fn import(&mut self, user: &str, file: &[u8], migration: u64) {
        let id = database_of(user);
        let import = Import::prepare(file, self.shard.databases.limits()).unwrap();
        for mut part in import.parts(file.len()) {
            part.migration = migration;
            self.shard
                .commit(|databases, transaction| databases.import(transaction, &id, &part))
                .unwrap();
        }
    }

    /// Returns the one integer that a statement gives.
    pub(crate) fn number(&mut self, user: &str, sql: &str) -> i64 {
        let rows = self.execute(user, sql).unwrap();
        let Cell::Integer(number) = rows[0][0] else {
            panic!("{sql} gave {rows:?}");
        };
        number
    }
}
