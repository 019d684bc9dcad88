//! The schema that all databases with the same dbname share. After the schema has changed, each database is upgraded when it is next used.
//!
//! A schema consists of a version, the DDL for new databases, and numbered migrations. A database's entry records its version. If the
//! database has an older version, the next request upgrades it first. The upgrade takes effect together with the request's own changes. Its
//! steps are:
//!
//! ```text
//! a new database:       the DDL, then the migrations that are declared for new databases too
//! an outdated database: missing tables ─► missing columns ─► migrations not yet run ─► missing indexes, views, triggers
//! ```
//!
//! Only migrations change or drop existing columns and tables. Indexes are created last, so that a migration can first remove duplicates
//! that a new unique index would refuse. Triggers are also created last, so that migrations do not fire them.

mod ddl;
mod upgrade;

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};

use crate::limits::budget::Budget;
use crate::sqlite::authorizer::Mode;
use crate::sqlite::connection::open_empty;
use crate::sqlite::errors;
use crate::sqlite::running::{Running, run};
use crate::sqlite::session::Session;
use ddl::{ColumnDefinition, column_definitions};
pub(crate) use ddl::{first_word, quoted, type_as_written};

/// A numbered step of an upgrade that DDL cannot express.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    /// The migration's number, counted from 1. A database runs all migrations with higher numbers than its last one, in order.
    pub number: u64,
    /// The migration's text, which may contain several statements.
    pub sql: String,
    /// Whether the migration also runs on new databases, after the DDL, for example to insert initial rows. Other migrations are skipped
    /// there, since the DDL already includes their results.
    pub on_new: bool,
}

/// A version of a dbname's schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    version: u64,
    tables: Vec<Table>,
    /// The indexes, views and triggers, in the order in which the DDL creates them.
    others: Vec<Object>,
    migrations: Vec<Migration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Table {
    name: String,
    sql: String,
    /// The columns. Empty for a virtual table, whose columns are never changed.
    columns: Vec<ColumnDefinition>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Object {
    /// The kind of the object: "index", "view" or "trigger".
    kind: String,
    name: String,
    sql: String,
}

impl Schema {
    /// Checks a schema by creating an empty database from it. The DDL may only create tables, indexes, views and triggers. Migrations that
    /// are meant for new databases run after the DDL. Versions are counted from 1.
    ///
    /// Fails with `INVALID_FIELD`, or with `SCHEMA_INVALID`, whose metadata field `step` is "ddl" or "migration N".
    pub fn declare(version: u64, ddl: &str, migrations: Vec<Migration>, limits: &SqlLimits) -> Result<Schema, Failure> {
        crate::initialize()?;
        if version == 0 {
            return Err(Failure::invalid_field("version", "must be at least 1"));
        }
        if ddl.len() > limits.sql_bytes {
            return Err(Failure::too_large(Reason::SqlTooLarge, "ddl", ddl.len(), limits.sql_bytes));
        }
        let mut last = 0;
        for migration in &migrations {
            let (number, actual, limit) = (migration.number, migration.sql.len(), limits.sql_bytes);
            if number <= last {
                return Err(Failure::invalid_field("migrations", format!("number {number} does not follow {last}")));
            }
            if actual > limit {
                let field = format!("migration {number}");
                return Err(Failure::too_large(Reason::SqlTooLarge, &field, actual, limit));
            }
            last = number;
        }
        on_empty_database(limits, |session| {
            let (tables, others) = session
                .transaction(|| {
                    session.batch(ddl, Mode::Ddl)?;
                    Ok((tables(session)?, others(session)?))
                })
                .map_err(|failure| invalid("ddl", failure))?;
            let schema = Schema { version, tables, others, migrations };
            for migration in schema.migrations.iter().filter(|migration| migration.on_new) {
                session
                    .transaction(|| session.batch(&migration.sql, Mode::Migration))
                    .map_err(|failure| invalid(&migration.step(), failure))?;
            }
            Ok(schema)
        })
    }

    /// Tests the upgrade from an earlier version on a small database. Each table contains a row in which every value is 1, unless a
    /// constraint refuses that row. A column that SQLite cannot add therefore causes an error now, not later in every database.
    ///
    /// Fails with `SCHEMA_INVALID`.
    pub fn check_upgrade_from(&self, earlier: &Schema, limits: &SqlLimits) -> Result<(), Failure> {
        on_empty_database(limits, |session| {
            session.transaction(|| earlier.create(session))?;
            for table in &earlier.tables {
                let ones = vec!["1"; table.columns.len().max(1)].join(", ");
                // Continue if this fails, since a constraint may refuse this row.
                let _ = session.transaction(|| {
                    session.batch(&format!("INSERT INTO {} VALUES ({ones})", quoted(&table.name)), Mode::Internal)
                });
            }
            let from = earlier.last_migration();
            session.transaction(|| self.bring(session, from)).map_err(|failure| {
                let step = failure.metadata.get("step").cloned().unwrap_or_default();
                invalid(&step, failure)
            })
        })
    }

    /// Returns the schema's version.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the number of the last migration; 0 if there is none.
    pub fn last_migration(&self) -> u64 {
        self.migrations.last().map_or(0, |migration| migration.number)
    }

    /// Returns the names of the tables, in the order in which the DDL creates them.
    pub fn tables(&self) -> impl Iterator<Item = &str> {
        self.tables.iter().map(|table| &table.name[..])
    }
}

impl Migration {
    fn step(&self) -> String {
        format!("migration {}", self.number)
    }
}

fn invalid(step: &str, failure: Failure) -> Failure {
    Failure { reason: Reason::SchemaInvalid, message: format!("{step}: {}", failure.message), ..failure }
        .with("step", step)
}

fn on_empty_database<R>(
    limits: &SqlLimits,
    work: impl FnOnce(&Session<'_>) -> Result<R, Failure>,
) -> Result<R, Failure> {
    let killed = AtomicBool::new(false);
    let running =
        Running::without_shard(Vec::new(), Budget::new(Duration::from_millis(limits.upgrade_cpu_ms), &killed));
    run(&running, || {
        let connection = open_empty(limits).map_err(|error| errors::failure(&error, &running, limits))?;
        work(&Session::new(&connection, &running, limits))
    })
}

fn tables(session: &Session<'_>) -> Result<Vec<Table>, Failure> {
    let sql = "SELECT name, sql, (SELECT count(*) FROM pragma_table_xinfo(s.name)) FROM sqlite_schema s \
               WHERE type = 'table' AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' \
                 AND name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow') \
               ORDER BY rowid";
    let found = session.rows(sql, [], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
    let table = |(name, sql, column_count): (String, String, u32)| {
        if sql.get(..14).is_some_and(|begin| begin.eq_ignore_ascii_case("CREATE VIRTUAL")) {
            return Ok(Table { name, sql, columns: Vec::new() });
        }
        let columns = column_definitions(&sql).unwrap_or_default();
        if columns.len() != column_count as usize {
            let problem = format!("the columns of table {name} cannot be told apart in its text");
            return Err(Failure::new(Reason::SchemaInvalid, problem));
        }
        Ok(Table { name, sql, columns })
    };
    found.into_iter().map(table).collect()
}

fn others(session: &Session<'_>) -> Result<Vec<Object>, Failure> {
    let sql = "SELECT type, name, sql FROM sqlite_schema WHERE type <> 'table' AND sql IS NOT NULL ORDER BY rowid";
    session.rows(sql, [], |row| Ok(Object { kind: row.get(0)?, name: row.get(1)?, sql: row.get(2)? }))
}
