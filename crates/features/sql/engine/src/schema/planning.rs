//! Derives the step to a schema's next version, by trying it on empty databases.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::internal::v1::{SqlUpgradePlan, SqlUpgradeStep, StoredSchema};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::sql_tokens::quoted;
use cirrus_proto::v1::{SqlMigration, SqlMigrationFormat, SqlPutSchemaRequest, SqlSchemaObject};
use cirrus_proto::{Failure, Reason};

use super::migration::begins_with_foreign_keys;
use super::upgrade::{Upgrade, declared_objects, last_migration};
use super::{journal, search, seeds};
use crate::limits::memory::Allowance;
use crate::sqlite::authorizer::Mode;
use crate::sqlite::connection::open_empty;
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::running::{Running, run};
use crate::sqlite::session::Session;
use crate::sqlite::{errors, introspection};
use crate::text::ddl::{column_definitions, is_ordinary_table, normalized};

const NAME_BYTES_MAX: usize = 255;

type Objects = Vec<SqlSchemaObject>;

/// Returns the version that follows `before`, with its plan. Versions are counted from 1.
///
/// # Errors
/// `INVALID_FIELD`, `SQL_TOO_LARGE`; `SCHEMA_INVALID` if a statement fails, or if an upgraded
/// database would differ from a new one. Its metadata `step` is, for example, "ddl", "migration 3"
/// or "column addrbook.phone".
pub fn next_version(
    before: Option<&StoredSchema>,
    request: &SqlPutSchemaRequest,
    version: u64,
    limits: &SqlLimits,
) -> Result<StoredSchema, Failure> {
    check_fields(request, version, limits)?;
    let requested = requested_schema(before, request, version);
    let strings_up_to = if request.double_quoted_strings {
        // The numbers beyond the last one belong to the migrations of later versions.
        let asked_number = request.last_migration_with_strings.unwrap_or(u64::MAX);
        Some(asked_number.min(last_migration(&requested)))
    } else {
        before.and_then(StoredSchema::double_quoted_strings_up_to)
    };
    let mut next = with_first_plan(requested, strings_up_to, limits)?;
    next.plan.get_or_insert_default().random_salt = seeds::salt_after(before);

    // This also checks that a new database can be created at all.
    let new_database = objects_of_new_database(&next, limits)?;
    let creation_varies = seeds::creation_varies(&next, limits).map_err(as_invalid)?;
    next.plan.get_or_insert_default().creation_varies = creation_varies;
    let Some(before) = before else {
        return Ok(next);
    };

    let before = with_plan(before.clone(), limits)?;
    check_earlier_migrations(&before, &next.migrations, request.amend, limits)?;
    check_new_migrations_come_last(&before, &next.migrations)?;

    let planner = Planner {
        before: &before,
        next: &next,
        new: &new_database,
        limits,
    };
    let TriedStep { step, upgraded } = planner.find_step()?;
    planner.check_with_rows(&step)?;
    search::check_old_rows_are_indexed(&before, &next, &step)?;

    let plan = next.plan.get_or_insert_default();
    adopt_column_order(&mut plan.objects, &upgraded);
    plan.reorders_columns = column_order_difference(&upgraded, &new_database).is_some();
    plan.steps = before.plan.unwrap_or_default().steps;
    plan.steps.push(step);
    Ok(next)
}

/// Returns the step that takes a database from a withdrawn version to `next`. Fails with
/// `SCHEMA_INVALID` if there is none.
pub(super) fn step_from_withdrawn(
    withdrawn: &StoredSchema,
    next: &StoredSchema,
    limits: &SqlLimits,
) -> Result<SqlUpgradeStep, Failure> {
    let new_database = objects_of_new_database(next, limits)?;
    let planner = Planner {
        before: withdrawn,
        next,
        new: &new_database,
        limits,
    };
    let TriedStep { step, upgraded } = planner.find_step()?;
    planner.check_with_rows(&step)?;
    search::check_old_rows_are_indexed(withdrawn, next, &step)?;

    match column_order_difference(&upgraded, &new_database) {
        Some(problem) => Err(invalid("ddl", problem)),
        None => Ok(step),
    }
}

/// Checks that a database of a withdrawn version equals a new one after its upgrade to `next`,
/// which has an undo for it.
pub(super) fn check_undo(
    withdrawn: &StoredSchema,
    next: &StoredSchema,
    limits: &SqlLimits,
) -> Result<(), Failure> {
    let new_database = objects_of_new_database(next, limits)?;
    let undone = on_empty_database(limits, |session| {
        Upgrade::new(session, withdrawn).create()?;
        Upgrade::new(session, next).run(withdrawn.version, last_migration(withdrawn))?;
        objects(session)
    })?;

    let after_undo = Labeled::new("a database after the undo", &undone);
    let new = Labeled::new("a new database", &new_database);
    let problem =
        difference(after_undo, new).or_else(|| column_order_difference(&undone, &new_database));
    match problem {
        Some(problem) => Err(invalid("undo", problem)),
        None => Ok(()),
    }
}

fn objects_of_new_database(schema: &StoredSchema, limits: &SqlLimits) -> Result<Objects, Failure> {
    on_empty_database(limits, |session| {
        Upgrade::new(session, schema).create()?;
        objects(session)
    })
}

/// Describes the first table whose columns have another order than in a new database. Statements
/// without a list of columns would mean something else there.
fn column_order_difference(upgraded: &Objects, new: &Objects) -> Option<String> {
    let column_list = |table: &SqlSchemaObject| {
        let columns = column_definitions(&table.sql).unwrap_or_default();
        let names: Vec<String> = columns.into_iter().map(|column| column.name).collect();
        names.join(", ").to_ascii_lowercase()
    };

    for table in new.iter().filter(|object| is_ordinary_table(&object.sql)) {
        let wanted = column_list(table);
        let actual = find(upgraded, table).map(column_list).unwrap_or_default();
        if actual != wanted {
            return Some(format!(
                "table {} would have its columns in the order ({actual}), but a new database has \
                 ({wanted})",
                table.name
            ));
        }
    }
    None
}

/// Returns the schema that a request describes, still without a plan.
fn requested_schema(
    before: Option<&StoredSchema>,
    request: &SqlPutSchemaRequest,
    version: u64,
) -> StoredSchema {
    let migrations = match before {
        Some(before) => in_stored_order(before, &request.migrations),
        None => request.migrations.clone(),
    };
    let had_foreign_keys = before.is_some_and(|before| before.foreign_keys);

    StoredSchema {
        dbname: request.dbname.clone(),
        version,
        ddl: request.ddl.clone(),
        migrations,
        foreign_keys: request.foreign_keys.unwrap_or(had_foreign_keys),
        ..Default::default()
    }
}

/// Gives the DDL's tables the texts that they have in an upgraded database. SQLite adds a column at
/// the end, wherever the DDL has it. New databases get that order, too.
fn adopt_column_order(declared: &mut [SqlSchemaObject], upgraded: &Objects) {
    for object in declared {
        if !is_ordinary_table(&object.sql) {
            continue;
        }
        if let Some(upgraded_table) = find(upgraded, object)
            && normalized(&upgraded_table.sql) == normalized(&object.sql)
        {
            *object = upgraded_table.clone();
        }
    }
}

/// Returns the given migrations with the numbers and the order in which they would be stored: known
/// ones keep their numbers, and new ones follow. A merge of branches may put a new one before those
/// that databases have run. Most tools then run it last, and so does Cirrus.
pub fn in_stored_order(before: &StoredSchema, given: &[SqlMigration]) -> Vec<SqlMigration> {
    let mut ordered = given.to_vec();

    // Only its name can show that a migration with another number is the same.
    let mut all_migrations = given.iter().chain(&before.migrations);
    if all_migrations.any(|migration| migration.name.is_empty()) {
        return ordered;
    }

    let stored_numbers: BTreeMap<&String, u64> = before
        .migrations
        .iter()
        .map(|migration| (&migration.name, migration.number))
        .collect();
    let mut last_number = last_migration(before);
    for migration in &mut ordered {
        if let Some(&number) = stored_numbers.get(&migration.name) {
            migration.number = number;
        } else {
            last_number = last_number.saturating_add(1).max(migration.number);
            migration.number = last_number;
        }
    }

    ordered.sort_by_key(|migration| migration.number);
    ordered
}

/// If Cirrus 0.2 has stored a schema, and it therefore has no plan, gives it one.
pub(super) fn with_plan(schema: StoredSchema, limits: &SqlLimits) -> Result<StoredSchema, Failure> {
    if schema.plan.is_some() {
        return Ok(schema);
    }
    let strings_up_to = schema.double_quoted_strings_up_to();
    with_first_plan(schema, strings_up_to, limits)
}

/// Gives a schema the plan of a first version: one step that creates the whole DDL.
fn with_first_plan(
    mut schema: StoredSchema,
    double_quoted_strings_up_to: Option<u64>,
    limits: &SqlLimits,
) -> Result<StoredSchema, Failure> {
    let double_quotes = DoubleQuotes::with_strings_if(double_quoted_strings_up_to.is_some());
    let objects = on_empty_database(limits, |session| {
        session.with_double_quotes(double_quotes, || {
            session.transaction(|| session.batch(&schema.ddl, Mode::Ddl))
        })?;
        objects(session)
    })?;
    let steps = vec![SqlUpgradeStep {
        version: schema.version,
        last_migration: last_migration(&schema),
        objects: objects.clone(),
        tables_first: false,
    }];
    // Without a secret, even the random values in initial rows differ each time.
    let creation_varies = schema.migrations.iter().any(|migration| migration.on_new);
    schema.plan = Some(SqlUpgradePlan {
        objects,
        steps,
        creation_varies,
        double_quoted_strings_up_to,
        ..Default::default()
    });
    Ok(schema)
}

/// What a step does first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    MigrationsFirst,
    /// The DDL's new tables and columns.
    TablesFirst,
}

/// A step that has worked on an empty database.
struct TriedStep {
    step: SqlUpgradeStep,
    /// What the database has after it.
    upgraded: Objects,
}

/// Finds the step from one version to the next.
struct Planner<'p> {
    before: &'p StoredSchema,
    next: &'p StoredSchema,
    /// What a new database of the next version has.
    new: &'p Objects,
    limits: &'p SqlLimits,
}

impl Planner<'_> {
    /// Returns a step after which an upgraded database equals a new one.
    fn find_step(&self) -> Result<TriedStep, Failure> {
        let first_failure = match self.try_step(Order::MigrationsFirst) {
            Ok(tried) => return Ok(tried),
            Err(failure) => failure,
        };
        let second_failure = match self.try_step(Order::TablesFirst) {
            Ok(tried) => return Ok(tried),
            Err(failure) => failure,
        };

        // If the migrations need the new columns, the second failure says more.
        if first_failure.message.contains("no such ") {
            Err(second_failure)
        } else {
            Err(first_failure)
        }
    }

    /// Upgrades an empty database of the version before. Fails unless it then equals a new one.
    fn try_step(&self, order: Order) -> Result<TriedStep, Failure> {
        let mut step = SqlUpgradeStep {
            version: self.next.version,
            last_migration: last_migration(self.next),
            objects: self.candidate_objects(),
            tables_first: order == Order::TablesFirst,
        };

        on_empty_database(self.limits, |session| {
            Upgrade::new(session, self.before).create()?;

            // The step keeps only the objects that it has had to change.
            let upgrade = Upgrade::new(session, self.next);
            upgrade.take(&step, last_migration(self.before))?;
            step.objects
                .retain(|object| upgrade.changed.borrow().contains(&object.name));

            let upgraded = objects(session)?;
            self.check_equals_new(&upgraded)?;
            Ok(TriedStep { step, upgraded })
        })
    }

    /// Returns all that the step may have to change: what the next version no longer has, except
    /// for tables with rows of their own, and then the whole DDL.
    fn candidate_objects(&self) -> Objects {
        let mut candidates = Vec::new();
        for old in declared_objects(self.before) {
            let has_own_rows = old.kind == "table" && search::content_of(&old.sql).is_none();
            if !has_own_rows && find(self.new, old).is_none() {
                // An object without a text is dropped.
                candidates.push(SqlSchemaObject {
                    sql: String::new(),
                    ..old.clone()
                });
            }
        }
        candidates.extend_from_slice(declared_objects(self.next));
        candidates
    }

    fn check_equals_new(&self, upgraded: &Objects) -> Result<(), Failure> {
        let upgraded = Labeled::new("an upgraded database", upgraded);
        let new = Labeled::new("a new database", self.new);
        let Some(problem) = difference(upgraded, new) else {
            return Ok(());
        };
        Err(invalid(
            "ddl",
            format!("{problem}; only a migration can drop or change a table or a column"),
        ))
    }

    /// Tries the step on a database with made-up rows, to refuse new columns that SQLite can only
    /// add to an empty table.
    fn check_with_rows(&self, step: &SqlUpgradeStep) -> Result<(), Failure> {
        on_empty_database(self.limits, |session| {
            Upgrade::new(session, self.before).create()?;
            insert_made_up_rows(session)?;

            // Other failures are ignored: what a migration does to made-up rows proves nothing.
            match Upgrade::new(session, self.next).take(step, last_migration(self.before)) {
                Err(mut failure) if is_about_column(&failure) => {
                    if failure.message.contains("Cannot add a NOT NULL column") {
                        failure
                            .message
                            .push_str("; add a DEFAULT for the existing rows");
                    }
                    Err(failure)
                }
                _ => Ok(()),
            }
        })
    }
}

/// Tries to insert a row of ones into each table.
fn insert_made_up_rows(session: &Session<'_>) -> Result<(), Failure> {
    session.internal("PRAGMA ignore_check_constraints = ON")?;
    for table in introspection::tables(session, &["table"])? {
        let columns = introspection::columns(session, &table)?;
        let value_count = columns.iter().filter(|column| !column.is_hidden).count();
        let values = vec!["1"; value_count].join(", ");

        // A trigger or a strict type may refuse this row. The table is then checked without one.
        let insert = format!("INSERT INTO {} VALUES ({values})", quoted(&table));
        let _ = session.internal(&insert);
    }
    Ok(())
}

/// Whether an upgrade has failed to add a column.
fn is_about_column(failure: &Failure) -> bool {
    let step = failure.metadata.get("step");
    step.is_some_and(|step| step.starts_with("column "))
}

/// Checks what can be checked without SQLite: numbers, names and sizes.
fn check_fields(
    request: &SqlPutSchemaRequest,
    version: u64,
    limits: &SqlLimits,
) -> Result<(), Failure> {
    if version == 0 {
        return Err(Failure::invalid_field("version", "must be at least 1"));
    }

    let mut previous_number = 0;
    let mut names = BTreeSet::new();
    for migration in &request.migrations {
        let SqlMigration {
            number, sql, name, ..
        } = migration;

        // A name is optional, so only the empty one may repeat.
        let is_first_use = names.insert(name);
        let is_duplicate = !is_first_use && !name.is_empty();
        if is_duplicate || name.len() > NAME_BYTES_MAX {
            let problem = format!(
                "the name of migration number {number} must be unique and have at most \
                 {NAME_BYTES_MAX} bytes; the name has {} bytes",
                name.len()
            );
            return Err(Failure::invalid_field("migrations", problem));
        }

        if *number <= previous_number {
            let problem = format!(
                "migration numbers must increase, but number {number} follows {previous_number}"
            );
            return Err(Failure::invalid_field("migrations", problem));
        }
        previous_number = *number;

        if SqlMigrationFormat::try_from(migration.format).is_err() {
            let problem = format!(
                "migration number {number} has the unknown format {}",
                migration.format
            );
            return Err(Failure::invalid_field("migrations", problem));
        }

        check_size(&format!("migration {number}"), sql, limits)?;
    }
    check_size("ddl", &request.ddl, limits)
}

pub(super) fn check_size(field: &str, sql: &str, limits: &SqlLimits) -> Result<(), Failure> {
    Failure::check_size(Reason::SqlTooLarge, field, sql.len(), limits.sql_bytes)
}

/// Checks that the `next` migrations begin with those of the version before. Some databases have
/// run these, and others have yet to, and all must end up alike. With `amend`, a text may change if
/// its results do not.
fn check_earlier_migrations(
    before: &StoredSchema,
    next: &[SqlMigration],
    amend: bool,
    limits: &SqlLimits,
) -> Result<(), Failure> {
    let refuse = |problem: String| Err(Failure::invalid_field("migrations", problem));

    let mut is_amended = false;
    for (index, earlier) in before.migrations.iter().enumerate() {
        let label = label(earlier);
        let given = match next.get(index) {
            Some(given) if given.number == earlier.number => given,
            Some(given) if given.number < earlier.number => {
                return refuse(format!(
                    "migration number {} is new, and must come after {}; give the migration a \
                     higher number",
                    given.number,
                    last_migration(before)
                ));
            }
            _ => {
                return refuse(format!(
                    "{label} is missing, but is part of the stored schema; put the migration back, \
                     or withdraw its version with `cirrus sql schema withdraw`"
                ));
            }
        };

        // Line endings, and white space around the text, may differ.
        let has_same_text = given.sql.trim().lines().eq(earlier.sql.trim().lines());
        if has_same_text && runs_alike(before, earlier, given) {
            continue;
        }
        if !amend && has_same_text {
            return refuse(format!(
                "{label} has changed its format ({}, now {}), transaction mode or foreign key \
                 setting, and databases may have run it; if the change is intended, use `cirrus \
                 sql schema set --amend`",
                earlier.format().name(),
                given.format().name()
            ));
        }
        if !amend {
            return refuse(format!(
                "{label} has changed, and databases may have run it; add a new migration instead, \
                 or use `cirrus sql schema set --amend`"
            ));
        }
        is_amended = true;
    }

    if is_amended {
        check_same_history(before, next, limits)?;
    }
    Ok(())
}

/// Returns the words by which messages refer to a migration.
fn label(migration: &SqlMigration) -> String {
    if migration.name.is_empty() {
        format!("number {}", migration.number)
    } else {
        format!("number {} ({})", migration.number, migration.name)
    }
}

/// Whether two migrations of a schema begin in the same state of their connection.
fn runs_alike(schema: &StoredSchema, one: &SqlMigration, other: &SqlMigration) -> bool {
    let foreign_keys = |migration| begins_with_foreign_keys(migration, schema.foreign_keys);
    one.format == other.format
        && one.in_transaction == other.in_transaction
        && foreign_keys(one) == foreign_keys(other)
}

/// Refuses a new migration with a lower version than a stored one, if its tool would not run it:
/// goose stops, and golang-migrate passes it over in all but new databases.
fn check_new_migrations_come_last(
    before: &StoredSchema,
    next: &[SqlMigration],
) -> Result<(), Failure> {
    for new in next.iter().skip(before.migrations.len()) {
        let format = new.format();
        if !matches!(
            format,
            SqlMigrationFormat::Goose | SqlMigrationFormat::GolangMigrate
        ) {
            continue;
        }

        let is_later = |stored: &&SqlMigration| {
            stored.format == new.format && journal::version_of(stored) > journal::version_of(new)
        };
        if let Some(stored) = before.migrations.iter().rfind(is_later) {
            let problem = format!(
                "{} is new, and {} would not run it after {}: give it a higher version",
                new.name,
                format.name(),
                stored.name
            );
            return Err(Failure::invalid_field("migrations", problem));
        }
    }
    Ok(())
}

/// Checks that the amended migrations give each earlier version the same objects as the original
/// ones.
fn check_same_history(
    before: &StoredSchema,
    amended_migrations: &[SqlMigration],
    limits: &SqlLimits,
) -> Result<(), Failure> {
    let amended_schema = StoredSchema {
        migrations: amended_migrations.to_vec(),
        ..before.clone()
    };
    let amended_history = history(&amended_schema, limits)?;
    let original_history = history(before, limits)?;

    for (original, amended) in original_history.iter().zip(&amended_history) {
        let original = Labeled::new("the original", original);
        let amended = Labeled::new("the amended version", amended);
        if let Some(problem) = difference(original, amended) {
            return Err(invalid("migrations", problem));
        }
    }
    Ok(())
}

/// Returns a database's objects after each version of the schema, by replaying the steps on an
/// empty one.
fn history(schema: &StoredSchema, limits: &SqlLimits) -> Result<Vec<Objects>, Failure> {
    on_empty_database(limits, |session| {
        let upgrade = Upgrade::new(session, schema);
        // The first DDL includes the results of its migrations.
        let mut migrated = match upgrade.steps.first() {
            Some(first) if !first.objects.is_empty() => first.last_migration,
            _ => 0,
        };

        let mut versions = Vec::new();
        for step in upgrade.steps {
            upgrade.take(step, migrated)?;
            migrated = step.last_migration;
            versions.push(objects(session)?);
        }
        Ok(versions)
    })
}

/// Returns the object with the same kind and name as `wanted`.
fn find<'o>(objects: &'o Objects, wanted: &SqlSchemaObject) -> Option<&'o SqlSchemaObject> {
    objects
        .iter()
        .find(|object| object.kind == wanted.kind && object.name.eq_ignore_ascii_case(&wanted.name))
}

/// A database's objects, with the words by which messages refer to it.
#[derive(Clone, Copy)]
struct Labeled<'l> {
    label: &'l str,
    objects: &'l Objects,
}

impl<'l> Labeled<'l> {
    fn new(label: &'l str, objects: &'l Objects) -> Self {
        Labeled { label, objects }
    }
}

/// Describes the first thing that only one of two databases has.
fn difference(one: Labeled<'_>, other: Labeled<'_>) -> Option<String> {
    first_surplus(one, other).or_else(|| first_surplus(other, one))
}

/// Describes the first object, or part of one, that `one` has and `other` lacks.
fn first_surplus(one: Labeled<'_>, other: Labeled<'_>) -> Option<String> {
    let message = |surplus: String| {
        let text = format!("{} would have {surplus}, unlike {}", one.label, other.label);
        Some(text)
    };

    for object in one.objects {
        let SqlSchemaObject { kind, name, .. } = object;
        let Some(counterpart) = find(other.objects, object) else {
            return message(format!("{kind} {name}"));
        };

        let other_parts = normalized(&counterpart.sql);
        for part in normalized(&object.sql) {
            if !other_parts.contains(&part) {
                return message(format!("`{part}` in {kind} {name}"));
            }
        }
    }
    None
}

pub(super) fn invalid(step: &str, problem: String) -> Failure {
    Failure::new(Reason::SchemaInvalid, format!("{step}: {problem}")).with("step", step)
}

/// Runs `work` on a new database in memory, with the limits of an upgrade. Any failure becomes
/// `SCHEMA_INVALID`.
fn on_empty_database<R>(
    limits: &SqlLimits,
    work: impl FnOnce(&Session<'_>) -> Result<R, Failure>,
) -> Result<R, Failure> {
    crate::initialize()?;
    let running = Running::without_shard(Vec::new(), limits.upgrade_cpu_ms);
    let _allowance = Allowance::begin(limits.memory_bytes);

    let outcome = run(&running, || {
        let connection =
            open_empty(limits).map_err(|error| errors::failure(&error, &running, limits))?;
        work(&Session::new(&connection, &running, limits))
    });
    outcome.map_err(as_invalid)
}

/// Converts a failure on an empty database to `SCHEMA_INVALID`.
fn as_invalid(failure: Failure) -> Failure {
    if failure.reason == Reason::SchemaInvalid {
        return failure;
    }

    // An upgrade's message is "STEP of schema version N failed: PROBLEM".
    if failure.reason == Reason::SchemaUpgradeFailed
        && let Some(step) = failure.metadata.get("step")
        && let Some((_, problem)) = failure.message.split_once(" failed: ")
    {
        return invalid(step, problem.to_owned());
    }
    invalid("ddl", failure.message)
}

/// Returns the database's tables, and then its other objects, without those that SQLite creates by
/// itself.
fn objects(session: &Session<'_>) -> Result<Objects, Failure> {
    let shadows = introspection::tables(session, &["shadow"])?;
    let sql = "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' \
               ORDER BY type <> 'table', rowid";
    let mut objects = session.rows(sql, [], |row| {
        Ok(SqlSchemaObject {
            kind: row.get(0)?,
            name: row.get(1)?,
            table: row.get(2)?,
            sql: row.get(3)?,
        })
    })?;
    objects.retain(|object| !shadows.contains(&object.name));

    for object in &objects {
        if is_ordinary_table(&object.sql) {
            check_columns_are_parsed(session, object)?;
        }
    }
    Ok(objects)
}

/// Refuses a table in whose text we find another number of columns than SQLite does. An upgrade
/// needs each column's text to add it.
fn check_columns_are_parsed(session: &Session<'_>, table: &SqlSchemaObject) -> Result<(), Failure> {
    let name = &table.name;
    let parsed_count = column_definitions(&table.sql).unwrap_or_default().len();
    let actual_count = introspection::columns(session, name)?.len();
    if parsed_count != actual_count {
        let problem = format!(
            "cannot parse the column definitions in the CREATE TABLE statement of table {name}; \
             simplify the statement, and report this as a bug in Cirrus"
        );
        return Err(invalid("ddl", problem));
    }
    Ok(())
}
