//! Runs the steps that take a database to a schema's version.

use std::cell::RefCell;

use cirrus_proto::internal::v1::{SqlUpgradeStep, StoredSchema};
use cirrus_proto::v1::{SqlMigration, SqlSchemaObject};
use cirrus_proto::{Failure, Reason};

use super::{failure, journal, migration};
use crate::sqlite::authorizer::Mode;
use crate::sqlite::introspection;
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::session::Session;
use crate::text::ddl::{column_definitions, is_ordinary_table, normalized, quoted};

/// Returns the number of the last migration; 0 if there is none.
pub(super) fn last_migration(schema: &StoredSchema) -> u64 {
    schema
        .migrations
        .last()
        .map_or(0, |migration| migration.number)
}

/// Returns the objects that the schema's DDL declares; none if it has no plan.
pub(super) fn declared_objects(schema: &StoredSchema) -> &[SqlSchemaObject] {
    match &schema.plan {
        Some(plan) => &plan.objects,
        None => &[],
    }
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
        let objects = declared_objects(schema);
        let steps: &[SqlUpgradeStep] = match &schema.plan {
            Some(plan) => &plan.steps,
            None => &[],
        };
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
        let were_enforced = self.session.enforce_foreign_keys(false)?;
        let any_object = "SELECT 1 FROM sqlite_schema LIMIT 1";
        let is_empty = self.session.rows(any_object, [], |_| Ok(()))?.is_empty();

        // Without DDL, creating a database runs all migrations. One that has a version has had some
        // of them, even if it is empty.
        let never_had_schema = version == 0;
        if is_empty && (never_had_schema || self.has_ddl()) {
            self.create()?;
        } else {
            self.catch_up(version, migrated)?;
        }

        self.session.enforce_foreign_keys(were_enforced)?;
        Ok(())
    }

    fn has_ddl(&self) -> bool {
        !self.objects.is_empty()
    }

    /// Fills an empty database: with the DDL and the migrations for new databases or, without DDL,
    /// with all migrations.
    pub(super) fn create(&self) -> Result<(), Failure> {
        self.session.transaction(|| {
            for object in self.objects {
                self.define(object, &object.sql)?;
            }
            Ok(())
        })?;
        self.migrate(|migration| migration.on_new || !self.has_ddl())
    }

    /// Upgrades an existing database by running the steps of all schema versions after `version`.
    /// `migrated` is the number of the database's last migration.
    fn catch_up(&self, version: u64, mut migrated: u64) -> Result<(), Failure> {
        if !self.has_ddl() {
            let run_by_orm = journal::run_by_orm(self.session, &self.schema.migrations)
                .map_err(|cause| self.failed("the ORM's journal", cause))?;
            self.skipped.replace(run_by_orm);
        }

        for (index, step) in self.steps.iter().enumerate() {
            // An imported database may have had later migrations than its version says.
            let is_past = step.version <= version || step.last_migration < migrated;
            if is_past {
                continue;
            }
            if index == 0 {
                self.take_first(step, migrated)?;
            } else {
                self.take(step, migrated)?;
            }
            migrated = step.last_migration;
        }

        // The database may still lack something of the DDL, such as an index that a step has put
        // off.
        for object in self.objects {
            self.ensure(object)?;
        }
        Ok(())
    }

    /// Takes the first version's step. Nothing is known about a database from before that version,
    /// so both orders are tried: the DDL's tables first, and then the migrations first.
    fn take_first(&self, step: &SqlUpgradeStep, migrated: u64) -> Result<(), Failure> {
        let has_migrations = step.last_migration != migrated;
        let order_matters = has_migrations && !step.objects.is_empty();
        if !order_matters {
            return self.take(step, migrated);
        }

        let tables_first = SqlUpgradeStep {
            tables_first: true,
            ..step.clone()
        };
        let first_try = self
            .session
            .transaction(|| self.take(&tables_first, migrated));
        let Err(first_failure) = first_try else {
            return Ok(());
        };
        self.take(step, migrated).map_err(|_| first_failure)
    }

    /// Runs the step to one schema version: its migrations, and its changes to tables and other
    /// objects. `migrated` is the number of the database's last migration.
    pub(super) fn take(&self, step: &SqlUpgradeStep, migrated: u64) -> Result<(), Failure> {
        if step.tables_first {
            for table in step.objects.iter().filter(|object| object.kind == "table") {
                self.ensure(table)?;
            }
        }

        self.run_migrations_of(step, migrated)?;

        for object in &step.objects {
            if let Err(failure) = self.ensure(object)
                && !self.may_put_off(step, object, &failure)
            {
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Runs the step's migrations after the number `migrated`. Those at the end that also run on
    /// new databases add initial rows, so they run after the DDL's changes.
    fn run_migrations_of(&self, step: &SqlUpgradeStep, migrated: u64) -> Result<(), Failure> {
        let is_pending = |migration: &SqlMigration| {
            migrated < migration.number && migration.number <= step.last_migration
        };
        let last_change = self
            .schema
            .migrations
            .iter()
            .rfind(|migration| is_pending(migration) && !migration.on_new)
            .map_or(migrated, |migration| migration.number);

        self.migrate(|migration| is_pending(migration) && migration.number <= last_change)?;
        if last_change >= step.last_migration {
            return Ok(());
        }

        // The DDL's tables, views and triggers are created first, so that the initial rows fire the
        // triggers, as they do in a new database.
        for object in step.objects.iter().filter(|object| object.kind != "index") {
            self.ensure(object)?;
        }
        self.migrate(|migration| is_pending(migration) && migration.number > last_change)
    }

    /// Whether the failure to create an object may be ignored for now: it is a unique index that
    /// existing rows violate, and this is not the last step. A later version may remove the
    /// duplicates, or the index. It is tried again at the end of the upgrade.
    fn may_put_off(
        &self,
        step: &SqlUpgradeStep,
        object: &SqlSchemaObject,
        failure: &Failure,
    ) -> bool {
        let cause = failure.metadata.get("cause");
        let violates_constraint =
            cause.is_some_and(|cause| cause == Reason::SqlConstraint.as_str());
        let has_later_version = step.version < self.schema.version;
        object.kind == "index" && violates_constraint && has_later_version
    }

    /// Makes a table, index, view or trigger match its declaration: creates, extends, replaces or
    /// drops it. Does nothing if it matches already.
    fn ensure(&self, object: &SqlSchemaObject) -> Result<(), Failure> {
        let SqlSchemaObject {
            kind, name, sql, ..
        } = object;
        let find = "SELECT sql FROM sqlite_schema WHERE type = ?1 AND name = ?2 COLLATE NOCASE";
        let mut found: Vec<String> = self.session.rows(find, [kind, name], |row| row.get(0))?;

        // An object without a text is to be dropped.
        match found.pop() {
            None if sql.is_empty() => return Ok(()),
            None => self.define(object, sql)?,
            Some(present_sql) if is_defined_as(object, &present_sql) => return Ok(()),
            Some(_) if kind == "table" => self.add_columns(object)?,
            Some(_) => self.define(object, &format!("DROP {kind} {}; {sql}", quoted(name)))?,
        }
        self.changed.borrow_mut().push(name.clone());
        Ok(())
    }

    /// Adds the columns that the database's table lacks. A virtual table is left as it is.
    fn add_columns(&self, table: &SqlSchemaObject) -> Result<(), Failure> {
        let present_columns = introspection::columns(self.session, &table.name)?;
        if !is_ordinary_table(&table.sql) {
            return Ok(());
        }

        for column in column_definitions(&table.sql).unwrap_or_default() {
            let is_present = present_columns
                .iter()
                .any(|present| present.name.eq_ignore_ascii_case(&column.name));
            if is_present {
                continue;
            }

            let sql = format!(
                "ALTER TABLE {} ADD COLUMN {}",
                quoted(&table.name),
                column.text
            );
            let step = format!("column {}.{}", table.name, column.name);
            self.run_ddl(&sql)
                .map_err(|cause| self.failed(&step, cause))?;
        }
        Ok(())
    }

    /// Runs statements that define an object. A failure names the object as its step.
    fn define(&self, object: &SqlSchemaObject, sql: &str) -> Result<(), Failure> {
        let failed = |cause| self.failed(&format!("{} {}", object.kind, object.name), cause);
        self.run_ddl(sql).map_err(failed)
    }

    /// Runs statements that are derived from the schema's DDL.
    fn run_ddl(&self, sql: &str) -> Result<(), Failure> {
        let double_quotes = DoubleQuotes::with_strings_if(self.schema.ddl_may_have_strings());
        self.session
            .with_double_quotes(double_quotes, || self.session.batch(sql, Mode::Connection))
    }

    /// Runs the selected migrations in order, except for those that an ORM has run.
    fn migrate(&self, is_selected: impl Fn(&SqlMigration) -> bool) -> Result<(), Failure> {
        for candidate in &self.schema.migrations {
            let SqlMigration {
                number, sql, name, ..
            } = candidate;
            if !is_selected(candidate) || self.skipped.borrow().contains(number) {
                continue;
            }

            let step = if name.is_empty() {
                format!("migration {number}")
            } else {
                format!("migration {name}")
            };
            let may_have_strings = self.schema.migration_may_have_strings(*number);
            let double_quotes = DoubleQuotes::with_strings_if(may_have_strings);
            self.session
                .with_double_quotes(double_quotes, || migration::run(self.session, sql))
                .map_err(|cause| self.failed(&step, cause))?;
        }
        Ok(())
    }

    fn failed(&self, step: &str, cause: Failure) -> Failure {
        failure::of_step(self.schema.version, step, cause)
    }
}

/// Whether a CREATE statement means the same as the object's own.
fn is_defined_as(object: &SqlSchemaObject, sql: &str) -> bool {
    if sql == object.sql {
        return true;
    }
    // In a view, the spelling gives the columns their names.
    object.kind != "view" && normalized(sql) == normalized(&object.sql)
}
