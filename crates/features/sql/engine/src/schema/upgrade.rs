//! Runs the steps that take a database to a schema's version.

use std::cell::RefCell;

use cirrus_proto::internal::v1::withdrawn_version::WayBack;
use cirrus_proto::internal::v1::{SqlUpgradeStep, StoredSchema};
use cirrus_proto::sql_tokens::quoted;
use cirrus_proto::v1::{SqlMigration, SqlSchemaObject};
use cirrus_proto::{Failure, Reason};

use super::misreading::EarlierPragmas;
use super::versions::{Position, branch_point, find_withdrawn};
use super::{failure, journal, migration, search, seeds};
use crate::DatabaseId;
use crate::sqlite::authorizer::Mode;
use crate::sqlite::introspection;
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::session::Session;
use crate::text::ddl::{column_definitions, is_ordinary_table, normalized};

/// Returns the number of the migration as which a withdrawn version's undo runs. It is above those
/// of real migrations, and differs between versions, since random values depend on it.
fn undo_number(withdrawn_version: u64) -> u64 {
    u64::MAX - withdrawn_version
}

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
    /// `None` in a trial on an empty database.
    database: Option<&'u DatabaseId>,
    objects: &'u [SqlSchemaObject],
    pub(super) steps: &'u [SqlUpgradeStep],
    /// The names of the steps' objects that the database did not have as they are.
    pub(super) changed: RefCell<Vec<String>>,
    /// The numbers of the migrations that their tool has run.
    skipped: RefCell<Vec<u64>>,
    /// The full-text tables with external content that do not match this content yet.
    unfilled: RefCell<Vec<String>>,
    earlier_pragmas: EarlierPragmas,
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
            database: None,
            objects,
            steps,
            changed: RefCell::default(),
            skipped: RefCell::default(),
            unfilled: RefCell::default(),
            earlier_pragmas: EarlierPragmas::default(),
        }
    }

    /// Names the database, on which the random values in its migrations depend.
    pub(super) fn of_database(self, id: &'u DatabaseId) -> Self {
        Upgrade {
            database: Some(id),
            ..self
        }
    }

    /// Upgrades a database that has this version and last migration. Foreign keys are off, as
    /// SQLite recommends for schema changes, except in migrations whose tool has them on.
    pub(super) fn run(&self, version: u64, migrated: u64) -> Result<(), Failure> {
        let were_enforced = self.session.enforce_foreign_keys(false)?;
        let start = self.return_to_line(Position {
            version,
            last_migration: migrated,
        })?;

        let any_object = "SELECT 1 FROM sqlite_schema LIMIT 1";
        let is_empty = !self.session.finds_row(any_object, [])?;

        // Without DDL, creating a database runs all migrations. One that has a version has had some
        // of them, even if it is empty.
        let never_had_schema = start.version == 0;
        if is_empty && (never_had_schema || self.has_ddl()) {
            self.create()?;
        } else {
            self.catch_up(start.version, start.last_migration)?;
        }

        self.session.enforce_foreign_keys(were_enforced)?;
        Ok(())
    }

    /// If the database's version is withdrawn, takes its way back. Returns where the database is
    /// then.
    fn return_to_line(&self, position: Position) -> Result<Position, Failure> {
        let version = position.version;
        let Some(withdrawn) = find_withdrawn(self.schema, version) else {
            return Ok(position);
        };

        match &withdrawn.way_back {
            Some(WayBack::Step(step)) => {
                self.read_journal(position.last_migration)?;
                self.take(step, position.last_migration)?;

                // An imported database may have had later migrations than its version says.
                Ok(Position {
                    version: step.version,
                    last_migration: step.last_migration.max(position.last_migration),
                })
            }
            Some(WayBack::Undo(sql)) => {
                self.run_migration(&SqlMigration {
                    number: undo_number(version),
                    name: format!("to undo version {version}"),
                    sql: sql.clone(),
                    ..Default::default()
                })?;
                Ok(branch_point(self.schema, version))
            }
            None => {
                let dbname = &self.schema.dbname;
                Err(failure::of_withdrawn(self.schema.version, dbname, version))
            }
        }
    }

    /// Notes the migrations that their tool has run in this database. `migrated` is the number of
    /// its last migration by Cirrus's own record.
    fn read_journal(&self, migrated: u64) -> Result<(), Failure> {
        if self.has_ddl() {
            return Ok(());
        }
        let migrations = &self.schema.migrations;
        let failed = |cause: Failure| self.failed("the tool's journal", cause);

        let run_by_tool = journal::run_by_tool(self.session, migrations).map_err(failed)?;
        if migrated == 0 {
            journal::check_guess(self.session, migrations, run_by_tool.len()).map_err(failed)?;
        }
        self.skipped.replace(run_by_tool);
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
        self.read_journal(migrated)?;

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
        self.fill_search_indexes()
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

        // What the first try has created is rolled back.
        self.unfilled.borrow_mut().clear();
        self.take(step, migrated).map_err(|_| first_failure)
    }

    /// Runs the step to one schema version: its migrations, and its changes to tables and other
    /// objects. `migrated` is the number of the database's last migration.
    pub(super) fn take(&self, step: &SqlUpgradeStep, migrated: u64) -> Result<(), Failure> {
        // Whether a database can be upgraded must not depend on how many versions it has skipped.
        self.earlier_pragmas.forget();

        if step.tables_first {
            for table in step.objects.iter().filter(|object| object.kind == "table") {
                if !self.waits_for_migrations(table, step, migrated) {
                    self.ensure(table)?;
                }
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
        self.fill_search_indexes()
    }

    /// Whether a table only changes after the step's migrations, although tables come first. That
    /// is so for a search index that they do not use: if they change its content, the old triggers
    /// fire, and need the old index with its rows.
    fn waits_for_migrations(
        &self,
        table: &SqlSchemaObject,
        step: &SqlUpgradeStep,
        migrated: u64,
    ) -> bool {
        // The only tables that a step drops are search indexes.
        let is_search_index = table.sql.is_empty() || search::content_of(&table.sql).is_some();
        let uses_table = |migration: &SqlMigration| {
            let is_pending = migrated < migration.number && migration.number <= step.last_migration;
            is_pending && search::mentions(&migration.sql, &table.name)
        };
        is_search_index && !self.schema.migrations.iter().any(uses_table)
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

        self.leave_search_indexes_to(is_pending);
        self.migrate(|migration| is_pending(migration) && migration.number <= last_change)?;
        if last_change >= step.last_migration {
            return Ok(());
        }

        // The DDL's tables, views and triggers are created first, so that the initial rows fire the
        // triggers, as they do in a new database.
        for object in step.objects.iter().filter(|object| object.kind != "index") {
            self.ensure(object)?;
        }
        let adds_initial_rows =
            |migration: &SqlMigration| is_pending(migration) && migration.number > last_change;
        self.leave_search_indexes_to(adds_initial_rows);
        self.fill_search_indexes()?;
        self.migrate(adds_initial_rows)
    }

    /// Forgets the unfilled search indexes that one of the selected migrations is about to fill.
    /// Their author may want only some rows in them.
    fn leave_search_indexes_to(&self, is_selected: impl Fn(&SqlMigration) -> bool) {
        let migrations = &self.schema.migrations;
        self.unfilled.borrow_mut().retain(|index| {
            !migrations
                .iter()
                .any(|migration| is_selected(migration) && search::fills(&migration.sql, index))
        });
    }

    /// Notes the search indexes that must be filled because an object is new or has changed: the
    /// object itself, or those whose content depends on this view.
    fn note_unfilled(&self, changed: &SqlSchemaObject) -> Result<(), Failure> {
        if search::content_of(&changed.sql).is_some() {
            self.unfilled.borrow_mut().push(changed.name.clone());
        }
        if changed.kind != "view" {
            return Ok(());
        }

        let views = search::with_dependent_views(self.session, &changed.name)?;
        let all_tables = "SELECT name, sql FROM sqlite_schema WHERE type = 'table'";
        let tables: Vec<(String, String)> = self
            .session
            .rows(all_tables, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
        for (name, sql) in tables {
            let Some(content) = search::content_of(&sql) else {
                continue;
            };
            let reads_view = views.iter().any(|view| view.eq_ignore_ascii_case(&content));
            if reads_view && !self.unfilled.borrow().contains(&name) {
                self.unfilled.borrow_mut().push(name);
            }
        }
        Ok(())
    }

    /// Fills the unfilled search indexes from their contents.
    fn fill_search_indexes(&self) -> Result<(), Failure> {
        for name in self.unfilled.take() {
            // The step may have dropped the index since, or its content.
            let find = "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ?1";
            let sql: Option<String> = self.session.first_value(find, [&name])?;
            let Some(content) = sql.as_deref().and_then(search::content_of) else {
                continue;
            };
            if !introspection::has_table(self.session, &content)? {
                continue;
            }

            let index = quoted(&name);
            let rebuild = format!("INSERT INTO {index} ({index}) VALUES ('rebuild')");
            self.session
                .batch(&rebuild, Mode::Connection)
                .map_err(|cause| self.failed(&format!("table {name}"), cause))?;
        }
        Ok(())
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
        let found: Option<String> = self.session.first_value(find, [kind, name])?;

        // An object without a text is to be dropped.
        match found {
            None if sql.is_empty() => return Ok(()),
            None => self.define(object, sql)?,
            Some(present_sql) if is_defined_as(object, &present_sql) => return Ok(()),
            Some(present_sql) if kind == "table" && !is_replaceable(&present_sql, sql) => {
                self.add_columns(object)?;
                self.changed.borrow_mut().push(name.clone());
                return Ok(());
            }
            Some(_) => self.define(object, &format!("DROP {kind} {}; {sql}", quoted(name)))?,
        }
        self.changed.borrow_mut().push(name.clone());
        self.note_unfilled(object)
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

    /// Runs the selected migrations in order, except for those that their tool has run.
    fn migrate(&self, is_selected: impl Fn(&SqlMigration) -> bool) -> Result<(), Failure> {
        for candidate in &self.schema.migrations {
            if is_selected(candidate) && !self.skipped.borrow().contains(&candidate.number) {
                self.run_migration(candidate)?;
            }
        }
        Ok(())
    }

    fn run_migration(&self, candidate: &SqlMigration) -> Result<(), Failure> {
        let SqlMigration { number, name, .. } = candidate;
        let step = if name.is_empty() {
            format!("migration {number}")
        } else {
            format!("migration {name}")
        };
        let foreign_keys = self.schema.foreign_keys;
        let may_have_strings = self.schema.migration_may_have_strings(*number);
        let double_quotes = DoubleQuotes::with_strings_if(may_have_strings);
        let run = || {
            self.session.with_double_quotes(double_quotes, || {
                migration::run(self.session, candidate, foreign_keys, &self.earlier_pragmas)
            })
        };

        let outcome = match seeds::seed(self.schema, self.database, *number) {
            Some(seed) => self.session.with_random_seed(seed, run),
            None => run(),
        };
        outcome.map_err(|cause| self.failed(&step, cause))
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

/// Whether a table may be dropped in favour of a declared one, or of none if that text is empty.
/// That is only so for a search index with external content, which has no rows of its own.
fn is_replaceable(present_sql: &str, declared_sql: &str) -> bool {
    let can_be_derived = |sql: &str| search::content_of(sql).is_some();
    can_be_derived(present_sql) && (declared_sql.is_empty() || can_be_derived(declared_sql))
}
