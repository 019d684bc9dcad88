//! Derives the step to a schema's next version, by trying it on empty databases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_proto::internal::v1::{SqlUpgradePlan, SqlUpgradeStep, StoredSchema};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{SqlMigration, SqlPutSchemaRequest, SqlSchemaObject};
use cirrus_proto::{Failure, Reason};
use rusqlite::config::DbConfig;

use super::upgrade::{Upgrade, last_migration};
use crate::limits::budget::Budget;
use crate::limits::memory::Allowance;
use crate::sqlite::authorizer::Mode;
use crate::sqlite::connection::open_empty;
use crate::sqlite::running::{Running, run};
use crate::sqlite::session::Session;
use crate::sqlite::{errors, introspection};
use crate::text::ddl::{column_definitions, is_ordinary_table, normalized, quoted};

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
    let SqlPutSchemaRequest {
        dbname,
        ddl,
        migrations,
        foreign_keys,
        amend,
        ..
    } = request.clone();
    let migrations = before
        .map(|before| in_stored_order(before, &migrations))
        .unwrap_or(migrations);
    let foreign_keys = foreign_keys
        .or(before.map(|before| before.foreign_keys))
        .unwrap_or(false);
    let mut next = with_plan(
        StoredSchema {
            dbname,
            version,
            ddl,
            migrations,
            foreign_keys,
            ..Default::default()
        },
        limits,
    )?;
    let new = on_empty_database(limits, |session| {
        Upgrade::new(session, &next)
            .create()
            .and_then(|()| objects(session))
    })?;
    let Some(before) = before else {
        return Ok(next);
    };
    let before = with_plan(before.clone(), limits)?;
    check_earlier_migrations(&before, &next.migrations, amend, limits)?;
    let planner = Planner {
        before: &before,
        next: &next,
        new: &new,
        limits,
    };
    let either_order = |is_strict| {
        planner.try_step(false, is_strict).or_else(|failure| {
            // If the migrations need the new columns, the second failure says more.
            planner.try_step(true, is_strict).map_err(|second| {
                if failure.message.contains("no such ") {
                    second
                } else {
                    failure
                }
            })
        })
    };
    let (step, upgraded) = either_order(true).or_else(|_| either_order(false))?;
    planner.check_with_rows(&step)?;
    let plan = next.plan.get_or_insert_default();
    // SQLite adds a column at the end, wherever the DDL has it. New databases get that order, too.
    for table in plan
        .objects
        .iter_mut()
        .filter(|object| is_ordinary_table(&object.sql))
    {
        if let Some(found) =
            find(&upgraded, table).filter(|found| normalized(&found.sql) == normalized(&table.sql))
        {
            *table = found.clone();
        }
    }
    plan.steps = before
        .plan
        .into_iter()
        .flat_map(|plan| plan.steps)
        .chain([step])
        .collect();
    Ok(next)
}

/// Returns migrations as they would be stored. A merge of branches may put a new one before those
/// that databases have run. ORMs then run it last, and so does Cirrus.
pub fn in_stored_order(before: &StoredSchema, given: &[SqlMigration]) -> Vec<SqlMigration> {
    let mut ordered = given.to_vec();
    if given
        .iter()
        .chain(&before.migrations)
        .all(|one| !one.name.is_empty())
    {
        let numbers: BTreeMap<_, _> = before
            .migrations
            .iter()
            .map(|one| (&one.name, one.number))
            .collect();
        let mut new = (1..).map(|count| last_migration(before).saturating_add(count));
        for one in &mut ordered {
            one.number = numbers
                .get(&one.name)
                .copied()
                .or_else(|| new.next())
                .unwrap_or_default();
        }
        ordered.sort_by_key(|one| one.number);
    }
    ordered
}

/// Gives a schema that has no plan that of a first version.
pub(super) fn with_plan(
    mut schema: StoredSchema,
    limits: &SqlLimits,
) -> Result<StoredSchema, Failure> {
    if schema.plan.is_none() {
        let objects = on_empty_database(limits, |session| {
            session
                .transaction(|| session.batch(&schema.ddl, Mode::Ddl))
                .and_then(|()| objects(session))
        })?;
        let version = schema.version;
        let last_migration = last_migration(&schema);
        let steps = vec![SqlUpgradeStep {
            version,
            last_migration,
            objects: objects.clone(),
            tables_first: false,
        }];
        schema.plan = Some(SqlUpgradePlan { objects, steps });
    }
    Ok(schema)
}

struct Planner<'p> {
    before: &'p StoredSchema,
    next: &'p StoredSchema,
    /// What a new database of the next version has.
    new: &'p Objects,
    limits: &'p SqlLimits,
}

impl Planner<'_> {
    /// Returns the step, and what a database has after it. Unless `is_strict`, SQLite takes a
    /// missing `"column"` for a string.
    fn try_step(
        &self,
        tables_first: bool,
        is_strict: bool,
    ) -> Result<(SqlUpgradeStep, Objects), Failure> {
        let declared = |schema: &StoredSchema| {
            schema
                .plan
                .as_ref()
                .map(|plan| plan.objects.clone())
                .unwrap_or_default()
        };
        let dropped = declared(self.before)
            .into_iter()
            .filter(|old| old.kind != "table" && find(self.new, old).is_none());
        let wanted = dropped
            .map(|old| SqlSchemaObject {
                sql: String::new(),
                ..old
            })
            .chain(declared(self.next))
            .collect();
        let version = self.next.version;
        let last = last_migration(self.next);
        let mut step = SqlUpgradeStep {
            version,
            last_migration: last,
            objects: wanted,
            tables_first,
        };
        on_empty_database(self.limits, |session| {
            Upgrade::new(session, self.before).create()?;
            session
                .connection()
                .set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, !is_strict)
                .map_err(|error| session.failure(&error))?;
            let upgrade = Upgrade::new(session, self.next);
            upgrade.take(&step, last_migration(self.before))?;
            step.objects
                .retain(|object| upgrade.changed.borrow().contains(&object.name));
            let upgraded = objects(session)?;
            match difference(
                ("an upgraded database", &upgraded),
                ("a new database", self.new),
            ) {
                Some(problem) => Err(invalid(
                    "ddl",
                    format!("{problem}; only a migration can drop or change a table or a column"),
                )),
                None => Ok((step, upgraded)),
            }
        })
    }

    /// Finds the DDL's columns that SQLite can only add to an empty table. What a migration does to
    /// made-up rows proves nothing.
    fn check_with_rows(&self, step: &SqlUpgradeStep) -> Result<(), Failure> {
        on_empty_database(self.limits, |session| {
            Upgrade::new(session, self.before).create()?;
            session.internal("PRAGMA ignore_check_constraints = ON")?;
            for table in introspection::tables(session, &["table"])? {
                let count = introspection::columns(session, &table)?
                    .iter()
                    .filter(|(_, is_hidden)| !is_hidden)
                    .count();
                // A trigger or a strict type may refuse this row. The table is then checked without
                // one.
                let _ = session.internal(&format!(
                    "INSERT INTO {} VALUES ({})",
                    quoted(&table),
                    vec!["1"; count].join(", ")
                ));
            }
            match Upgrade::new(session, self.next).take(step, last_migration(self.before)) {
                Err(failure)
                    if failure
                        .metadata
                        .get("step")
                        .is_some_and(|step| step.starts_with("column ")) =>
                {
                    Err(failure)
                }
                _ => Ok(()),
            }
        })
    }
}

fn check_fields(
    request: &SqlPutSchemaRequest,
    version: u64,
    limits: &SqlLimits,
) -> Result<(), Failure> {
    if version == 0 {
        return Err(Failure::invalid_field("version", "must be at least 1"));
    }
    let check_size = |field: &str, text: &str| match text.len() {
        actual if actual > limits.sql_bytes => Err(Failure::too_large(
            Reason::SqlTooLarge,
            field,
            actual,
            limits.sql_bytes,
        )),
        _ => Ok(()),
    };
    let mut last = 0;
    let mut names = BTreeSet::new();
    for SqlMigration {
        number, sql, name, ..
    } in &request.migrations
    {
        if name.len() > NAME_BYTES_MAX || !name.is_empty() && !names.insert(name) {
            let problem = format!(
                "the name of number {number} must be unique, and have at most {NAME_BYTES_MAX} \
                 bytes; it has {}",
                name.len()
            );
            return Err(Failure::invalid_field("migrations", problem));
        }
        if *number <= last {
            return Err(Failure::invalid_field(
                "migrations",
                format!("number {number} does not follow {last}"),
            ));
        }
        check_size(&format!("migration {number}"), sql)?;
        last = *number;
    }
    check_size("ddl", &request.ddl)
}

/// Some databases have run the earlier migrations, and others have yet to. All must end up alike.
fn check_earlier_migrations(
    before: &StoredSchema,
    next: &[SqlMigration],
    amend: bool,
    limits: &SqlLimits,
) -> Result<(), Failure> {
    let mut is_amended = false;
    for (index, SqlMigration { number, sql, .. }) in before.migrations.iter().enumerate() {
        let problem = match next.get(index).filter(|next| next.number <= *number) {
            None => format!("number {number} of the version before is missing"),
            Some(next) if next.number < *number => {
                format!(
                    "number {} is new, and must come after {}",
                    next.number,
                    last_migration(before)
                )
            }
            Some(next) if next.sql.trim().lines().eq(sql.trim().lines()) => continue,
            Some(_) if amend => {
                is_amended = true;
                continue;
            }
            Some(_) => {
                format!(
                    "number {number} has changed, and databases may have run it: add another one, \
                     or use `amend`"
                )
            }
        };
        return Err(Failure::invalid_field("migrations", problem));
    }
    if !is_amended {
        return Ok(());
    }
    let amended = history(
        &StoredSchema {
            migrations: next.to_vec(),
            ..before.clone()
        },
        limits,
    )?;
    let differs = |(old, new): (Objects, &Objects)| {
        difference(("the original", &old), ("the amended version", new))
    };
    history(before, limits)?
        .into_iter()
        .zip(&amended)
        .find_map(differs)
        .map_or(Ok(()), |problem| Err(invalid("migrations", problem)))
}

/// Returns what a database has at each version.
fn history(schema: &StoredSchema, limits: &SqlLimits) -> Result<Vec<Objects>, Failure> {
    on_empty_database(limits, |session| {
        let upgrade = Upgrade::new(session, schema);
        // The first DDL includes the results of its migrations.
        let mut migrated = upgrade
            .steps
            .first()
            .filter(|first| !first.objects.is_empty())
            .map_or(0, |first| first.last_migration);
        let take = |step: &SqlUpgradeStep| {
            upgrade
                .take(step, std::mem::replace(&mut migrated, step.last_migration))
                .and_then(|()| objects(session))
        };
        upgrade.steps.iter().map(take).collect()
    })
}

fn find<'o>(objects: &'o Objects, wanted: &SqlSchemaObject) -> Option<&'o SqlSchemaObject> {
    objects
        .iter()
        .find(|object| object.kind == wanted.kind && object.name.eq_ignore_ascii_case(&wanted.name))
}

/// Describes the first thing that only one of two named databases has.
fn difference(one: (&str, &Objects), other: (&str, &Objects)) -> Option<String> {
    [(one, other), (other, one)]
        .into_iter()
        .find_map(|((has, objects), (lacks, others))| {
            objects.iter().find_map(
                |object @ SqlSchemaObject {
                     kind, name, sql, ..
                 }| {
                    let Some(other) = find(others, object) else {
                        return Some(format!("{has} would have {kind} {name}, unlike {lacks}"));
                    };
                    let other = normalized(&other.sql);
                    let part = normalized(sql)
                        .into_iter()
                        .find(|part| !other.contains(part))?;
                    Some(format!(
                        "{has} would have `{part}` in {kind} {name}, unlike {lacks}"
                    ))
                },
            )
        })
}

fn invalid(step: &str, problem: String) -> Failure {
    Failure::new(Reason::SchemaInvalid, format!("{step}: {problem}")).with("step", step)
}

/// Any failure becomes `SCHEMA_INVALID`.
fn on_empty_database<R>(
    limits: &SqlLimits,
    work: impl FnOnce(&Session<'_>) -> Result<R, Failure>,
) -> Result<R, Failure> {
    crate::initialize()?;
    let killed = AtomicBool::new(false);
    let running = Running::without_shard(
        Vec::new(),
        Budget::new(Duration::from_millis(limits.upgrade_cpu_ms), &killed),
    );
    let _allowance = Allowance::begin(limits.memory_bytes);
    let outcome = run(&running, || {
        let connection =
            open_empty(limits).map_err(|error| errors::failure(&error, &running, limits))?;
        work(&Session::new(&connection, &running, limits))
    });
    outcome.map_err(|failure| {
        match (
            failure.reason,
            failure.metadata.get("step"),
            failure.message.split_once(" failed: "),
        ) {
            (Reason::SchemaInvalid, ..) => failure,
            (Reason::SchemaUpgradeFailed, Some(step), Some((_, problem))) => {
                invalid(step, problem.to_owned())
            }
            _ => invalid("ddl", failure.message),
        }
    })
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
    for SqlSchemaObject { name, sql, .. } in objects
        .iter()
        .filter(|object| is_ordinary_table(&object.sql))
    {
        if column_definitions(sql).unwrap_or_default().len()
            != introspection::columns(session, name)?.len()
        {
            return Err(invalid(
                "ddl",
                format!("the columns of table {name} cannot be told apart in its text"),
            ));
        }
    }
    Ok(objects)
}
