//! Compiles the libraries' constant statements on new databases with the release's schemas.
//!
//! A library that the release leaves alone only stops it with a statement that has compiled before.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_catalog::{Reads, schemas};
use cirrus_kv::MemoryView;
use cirrus_proto::v1::{DefinitionKind, ReleaseCheck, SqlConnection};
use cirrus_proto::{Failure, counted};
use cirrus_sql::text::{is_creation, only_uses_rows};
use cirrus_sql::{DatabaseId, PrivateCopy, Schema, Statement};

use crate::findings::Findings;
use crate::transition::Transition;

/// The summary names no more places of unchecked statements than these.
const NAMED_PLACES_MAX: usize = 10;

/// A constant statement, and where a library uses it.
struct Use {
    sql: Rc<str>,
    /// "file:line".
    place: String,
    /// Whether the release activates the code.
    is_activated: bool,
}

pub(crate) fn check(transition: &Transition<'_>, findings: &mut Findings) -> Result<(), Failure> {
    let has_schemas = transition
        .plan
        .changes
        .iter()
        .any(|change| change.kind() == DefinitionKind::Schema && change.version_after != 0);

    let mut checked_count: usize = 0;
    let mut unchecked_places = Vec::new();
    for (dbname, uses) in uses_by_dbname(transition, &mut unchecked_places)? {
        let mut activated = uses
            .iter()
            .filter(|statement| statement.is_activated)
            .peekable();

        // Without a schema, nothing is known about a dbname's tables.
        let Some(mut after) = Scratch::create(transition, transition.after, &dbname, &uses)? else {
            if has_schemas && let Some(first) = activated.peek() {
                let place = &first.place;
                findings.warn(format!("{place}: the dbname {dbname:?} has no schema"));
            }
            unchecked_places.extend(activated.map(|statement| statement.place.clone()));
            continue;
        };
        let skipped = activated.filter(|statement| !only_uses_rows(&statement.sql));
        unchecked_places.extend(skipped.map(|statement| statement.place.clone()));

        let mut failures = Vec::new();
        for statement in uses
            .iter()
            .filter(|statement| only_uses_rows(&statement.sql))
        {
            transition.check_may_continue()?;
            checked_count += 1;
            if let Err(failure) = after.compile(&statement.sql) {
                failures.push((statement, failure));
            }
        }
        if failures.is_empty() {
            continue;
        }

        let mut before = Scratch::create(transition, transition.before, &dbname, &uses)?;
        let mut has_compiled = |sql| before.as_mut().is_some_and(|old| old.compile(sql).is_ok());
        for (statement, failure) in failures {
            if statement.is_activated || has_compiled(&statement.sql) {
                findings.refuse_for(ReleaseCheck::Sql, &statement.place, &failure);
            }
        }
    }

    // A project without schemas does not expect its statements to be checked.
    if checked_count > 0 || (has_schemas && !unchecked_places.is_empty()) {
        findings.summarize(summary(checked_count, unchecked_places));
    }
    Ok(())
}

/// `places` has the place of each statement that was not checked.
fn summary(checked_count: usize, mut places: Vec<String>) -> String {
    let checked = counted(checked_count, "SQL statement");
    let unchecked_count = places.len();
    if unchecked_count == 0 {
        return format!("{checked} checked");
    }

    places.dedup();
    if places.len() > NAMED_PLACES_MAX {
        places.truncate(NAMED_PLACES_MAX);
        places.push("…".to_owned());
    }
    let places = places.join(", ");
    format!("{checked} checked, {unchecked_count} not checked ({places})")
}

/// Returns the statements of the code that the release activates, and those that other code runs on
/// a schema that it changes. Also returns all that create something in these databases. Adds the
/// activated code's other statements to `unchecked_places`.
fn uses_by_dbname(
    transition: &Transition<'_>,
    unchecked_places: &mut Vec<String>,
) -> Result<BTreeMap<Rc<str>, Vec<Use>>, Failure> {
    let altered = transition.plan.altered(DefinitionKind::Schema);
    let altered_dbnames: Vec<&str> = altered.map(|change| change.name.as_str()).collect();

    let mut dbnames: BTreeSet<Rc<str>> = altered_dbnames
        .iter()
        .map(|&dbname| dbname.into())
        .collect();
    transition.visit_running_code(&[], &mut |code| {
        dbnames.extend(
            code.constants
                .statements
                .into_iter()
                .map(|statement| statement.dbname),
        );
        Ok(())
    })?;
    let with_schema = schemas::all(transition.after)?;
    let mut words: Vec<&str> = with_schema
        .iter()
        .map(|schema| schema.dbname.as_str())
        .collect();
    words.retain(|dbname| dbnames.contains(*dbname));

    let mut uses: BTreeMap<Rc<str>, Vec<Use>> = BTreeMap::new();
    transition.visit_running_code(&words, &mut |code| {
        let place_of = |line: u32| format!("{}:{line}", code.path);
        if code.is_activated {
            let lines = code.constants.dynamic_statement_lines.iter().copied();
            unchecked_places.extend(lines.map(place_of));
        }

        for statement in code.constants.statements {
            let is_affected = code.is_activated || altered_dbnames.contains(&&*statement.dbname);
            // A version that was uploaded to Cirrus 0.2 may mean strings by these.
            let is_ambiguous = !code.header.strict_quotes && statement.sql.contains('"');
            if (is_affected || is_creation(&statement.sql)) && !is_ambiguous {
                uses.entry(statement.dbname).or_default().push(Use {
                    sql: statement.sql,
                    place: place_of(statement.line),
                    is_activated: code.is_activated,
                });
            } else if code.is_activated {
                unchecked_places.push(place_of(statement.line));
            }
        }
        Ok(())
    })?;
    Ok(uses)
}

/// A new database in memory.
struct Scratch<'a> {
    database: PrivateCopy,
    cancelled: &'a AtomicBool,
}

impl<'a> Scratch<'a> {
    /// Creates a database with the schema in this catalog, and with the tables that the libraries
    /// create themselves. Returns `None` if the dbname has no schema.
    fn create(
        transition: &Transition<'a>,
        catalog: &dyn Reads,
        dbname: &str,
        uses: &[Use],
    ) -> Result<Option<Self>, Failure> {
        let Some(stored) = schemas::current(catalog, dbname)? else {
            return Ok(None);
        };
        let limits = *transition.sql_limits;
        let now_ms = stored.created_at_ms;
        let schema = Schema::load(stored, &limits)?;

        let id = DatabaseId::new(0, "user", dbname.to_owned());
        let mut database = PrivateCopy::open(Arc::new(MemoryView::default()), id, limits, now_ms)?;
        database.upgrade(&schema)?;
        database.resume(&SqlConnection::default(), Some(&schema), None)?;

        let cancelled = transition.cancelled;
        for creation in uses.iter().filter(|statement| is_creation(&statement.sql)) {
            transition.check_may_continue()?;
            // The object may exist already. If it is still missing, the statements that use it
            // fail.
            let read_only = false;
            let _ = database.run(&Statement::new(&*creation.sql), read_only, cancelled);
        }
        Ok(Some(Scratch {
            database,
            cancelled,
        }))
    }

    fn compile(&mut self, sql: &str) -> Result<(), Failure> {
        self.database.describe(sql, self.cancelled).map(drop)
    }
}
