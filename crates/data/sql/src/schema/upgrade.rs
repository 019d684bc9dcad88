//! Runs the steps that take a database to a schema's version.

use std::cell::RefCell;

use cirrus_proto::internal::v1::{SqlUpgradeStep, StoredSchema};
use cirrus_proto::v1::{SqlMigration, SqlSchemaObject};
use cirrus_proto::{Failure, Reason};

use super::{failure, journal, migration};
use crate::sqlite::authorizer::Mode;
use crate::sqlite::introspection;
use crate::sqlite::session::Session;
use crate::text::ddl::{column_definitions, is_ordinary_table, normalized, quoted};

/// Returns the number of the last migration; 0 if there is none.
pub(super) fn last_migration(schema: &StoredSchema) -> u64 {
    schema
        .migrations
        .last()
        .map_or(0, |migration| migration.number)
}

/// An upgrade of one database. All methods fail with `SCHEMA_UPGRADE_FAILED`, and may then leave it
/// half changed.
pub(super) struct Upgrade<'u, 's> {
    session: &'u Session<'s>,
    schema: &'u StoredSchema,
    objects: &'u [SqlSchemaObject],
    pub(super) steps: &'u [SqlUpgradeStep],
    /// The names of the steps' objects that the database did not have as they are.
    pub(super) changed: RefCell<Vec<String>>,
    /// The numbers of the migrations that an ORM has run.
    skipped: RefCell<Vec<u64>>,
}

impl<'u, 's> Upgrade<'u, 's> {
    pub(super) fn new(session: &'u Session<'s>, schema: &'u StoredSchema) -> Self {
        let (objects, steps) = schema
            .plan
            .as_ref()
            .map(|plan| (&plan.objects[..], &plan.steps[..]))
            .unwrap_or_default();
        Upgrade {
            session,
            schema,
            objects,
            steps,
            changed: RefCell::default(),
            skipped: RefCell::default(),
        }
    }

    /// Upgrades a database that has this version and last migration. Foreign keys are off, as
    /// SQLite recommends for schema changes.
    pub(super) fn run(&self, version: u64, migrated: u64) -> Result<(), Failure> {
        let enforced = self.session.enforce_foreign_keys(false)?;
        let is_empty = self
            .session
            .rows("SELECT 1 FROM sqlite_schema LIMIT 1", [], |_| Ok(()))?
            .is_empty();
        if is_empty && (version == 0 || !self.objects.is_empty()) {
            self.create()
        } else {
            self.catch_up(version, migrated)
        }?;
        self.session.enforce_foreign_keys(enforced).map(drop)
    }

    /// Fills an empty database.
    pub(super) fn create(&self) -> Result<(), Failure> {
        self.session.transaction(|| {
            self.objects
                .iter()
                .try_for_each(|object| self.define(object, &object.sql))
        })?;
        self.migrate(|migration| migration.on_new || self.objects.is_empty())
    }

    fn catch_up(&self, version: u64, mut migrated: u64) -> Result<(), Failure> {
        if self.objects.is_empty() {
            let found = journal::run_by_orm(self.session, &self.schema.migrations);
            self.skipped
                .replace(found.map_err(|cause| self.failed("the ORM's journal", cause))?);
        }
        for (index, step) in self.steps.iter().enumerate() {
            if step.version > version && step.last_migration >= migrated {
                if index == 0 {
                    self.take_first(step, migrated)
                } else {
                    self.take(step, migrated)
                }?;
                migrated = step.last_migration;
            }
        }
        self.objects
            .iter()
            .try_for_each(|object| self.ensure(object))
    }

    /// Nothing is known about a database from before the first version, so both orders are tried.
    fn take_first(&self, step: &SqlUpgradeStep, migrated: u64) -> Result<(), Failure> {
        if step.objects.is_empty() || step.last_migration == migrated {
            return self.take(step, migrated);
        }
        let tables_first = SqlUpgradeStep {
            tables_first: true,
            ..step.clone()
        };
        let tried = self
            .session
            .transaction(|| self.take(&tables_first, migrated));
        tried.or_else(|failure| self.take(step, migrated).map_err(|_| failure))
    }

    /// Takes one step. `migrated` is the number of the database's last migration.
    pub(super) fn take(&self, step: &SqlUpgradeStep, migrated: u64) -> Result<(), Failure> {
        let mut early = step
            .objects
            .iter()
            .filter(|object| step.tables_first && object.kind == "table");
        early.try_for_each(|table| self.ensure(table))?;
        let is_due =
            |one: &SqlMigration| migrated < one.number && one.number <= step.last_migration;
        let last_change = self
            .schema
            .migrations
            .iter()
            .rfind(|one| is_due(one) && !one.on_new)
            .map_or(migrated, |one| one.number);
        self.migrate(|one| is_due(one) && one.number <= last_change)?;
        if last_change < step.last_migration {
            // Initial rows meet the DDL's triggers, as they do in a new database.
            step.objects
                .iter()
                .filter(|object| object.kind != "index")
                .try_for_each(|object| self.ensure(object))?;
            self.migrate(|one| is_due(one) && one.number > last_change)?;
        }
        let is_constraint = |failure: &Failure| {
            failure
                .metadata
                .get("cause")
                .is_some_and(|cause| cause == Reason::SqlConstraint.as_str())
        };
        step.objects
            .iter()
            .try_for_each(|object| match self.ensure(object) {
                // A later version may remove the duplicates, or the index. It is tried again at the
                // end.
                Err(failure)
                    if object.kind == "index"
                        && step.version < self.schema.version
                        && is_constraint(&failure) =>
                {
                    Ok(())
                }
                outcome => outcome,
            })
    }

    /// Creates, extends, replaces or drops an object, unless the database has it as it is.
    fn ensure(&self, object: &SqlSchemaObject) -> Result<(), Failure> {
        let SqlSchemaObject {
            kind, name, sql, ..
        } = object;
        let find = "SELECT sql FROM sqlite_schema WHERE type = ?1 AND name = ?2 COLLATE NOCASE";
        match self
            .session
            .rows(find, [kind, name], |row| row.get::<_, String>(0))?
            .pop()
        {
            None if sql.is_empty() => return Ok(()),
            None => self.define(object, sql)?,
            // In a view, the spelling gives the columns their names.
            Some(present)
                if present == *sql || kind != "view" && normalized(&present) == normalized(sql) =>
            {
                return Ok(());
            }
            Some(_) if kind == "table" => self.add_columns(object)?,
            Some(_) => self.define(object, &format!("DROP {kind} {}; {sql}", quoted(name)))?,
        }
        self.changed.borrow_mut().push(name.clone());
        Ok(())
    }

    fn add_columns(&self, table: &SqlSchemaObject) -> Result<(), Failure> {
        let present = introspection::columns(self.session, &table.name)?;
        for column in column_definitions(&table.sql)
            .filter(|_| is_ordinary_table(&table.sql))
            .unwrap_or_default()
        {
            if !present
                .iter()
                .any(|(present, _)| present.eq_ignore_ascii_case(&column.name))
            {
                let sql = format!(
                    "ALTER TABLE {} ADD COLUMN {}",
                    quoted(&table.name),
                    column.text
                );
                let step = format!("column {}.{}", table.name, column.name);
                self.session
                    .batch(&sql, Mode::Connection)
                    .map_err(|cause| self.failed(&step, cause))?;
            }
        }
        Ok(())
    }

    fn define(&self, object: &SqlSchemaObject, sql: &str) -> Result<(), Failure> {
        let failed = |cause| self.failed(&format!("{} {}", object.kind, object.name), cause);
        self.session.batch(sql, Mode::Connection).map_err(failed)
    }

    fn migrate(&self, is_due: impl Fn(&SqlMigration) -> bool) -> Result<(), Failure> {
        let mut due = self
            .schema
            .migrations
            .iter()
            .filter(|one| is_due(one) && !self.skipped.borrow().contains(&one.number));
        due.try_for_each(
            |SqlMigration {
                 number, sql, name, ..
             }| {
                let step = if name.is_empty() {
                    format!("migration {number}")
                } else {
                    format!("migration {name}")
                };
                migration::run(self.session, sql).map_err(|cause| self.failed(&step, cause))
            },
        )
    }

    fn failed(&self, step: &str, cause: Failure) -> Failure {
        failure::of_step(self.schema.version, step, cause)
    }
}
