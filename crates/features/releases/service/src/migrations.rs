//! Decides whether the schemas allow a rollback.
//!
//! A rollback leaves the schemas as they are, since databases may have run them. A version without
//! a migration keeps all tables, columns and rows. So only a migration can take away, or give
//! another meaning to, what the earlier libraries expect. A withdrawal can, too, and is warned of.

use cirrus_catalog::{releases, schemas};
use cirrus_proto::Failure;
use cirrus_proto::v1::{ReleaseCheck, SqlMigration};
use cirrus_sql::text::{behind_comments, only_adds, statements};

use crate::findings::Findings;
use crate::transition::Transition;

/// `transition` must be that of a rollback.
pub(crate) fn check_rollback(
    transition: &Transition<'_>,
    findings: &mut Findings,
) -> Result<(), Failure> {
    let plan = transition.plan;
    let undone = releases::release(transition.after, &plan.project, plan.release_before)?;

    for earlier in undone.schemas_before {
        let dbname = &earlier.dbname;
        let current = schemas::current(transition.after, dbname)?.unwrap_or_default();
        if current.find_withdrawn(earlier.version).is_some() {
            findings.warn(format!(
                "version {} of schema {dbname} stays withdrawn, so the earlier libraries may need \
                 tables or columns that are missing",
                earlier.version
            ));
        }
        if current.version <= earlier.version {
            continue;
        }
        findings.warn(format!(
            "schema {dbname} stays at version {}: a rollback does not undo migrations",
            current.version
        ));

        // Tables can be older than their first schema, but only if some library has used them.
        let is_expected = earlier.version > 0 || is_used(transition, dbname)?;
        if !is_expected || !findings.wants(ReleaseCheck::Migrations) {
            continue;
        }

        // The numbers of a withdrawn version's migrations may stand for other ones by now.
        let last_expected = match current.find_withdrawn(earlier.version) {
            Some(_) => current.last_migration_up_to(earlier.version),
            None => earlier.last_migration,
        };
        for migration in &current.migrations {
            if migration.number > last_expected {
                check_migration(dbname, migration, findings);
            }
        }
    }
    Ok(())
}

/// Whether any code that runs after the rollback has the dbname as a string.
fn is_used(transition: &Transition<'_>, dbname: &str) -> Result<bool, Failure> {
    let spellings = [format!("\"{dbname}\""), format!("'{dbname}'")];
    let mut is_used = false;
    transition.visit_running_code(&spellings.each_ref().map(String::as_str), &mut |code| {
        is_used |= code.has_word;
        Ok(())
    })?;
    Ok(is_used)
}

fn check_migration(dbname: &str, migration: &SqlMigration, findings: &mut Findings) {
    let Some(statement) = statements(&migration.sql)
        .into_iter()
        .find(|sql| !only_adds(sql))
    else {
        return;
    };
    let name = if migration.name.is_empty() {
        migration.number.to_string()
    } else {
        migration.name.clone()
    };

    let words: Vec<&str> = behind_comments(statement).split_whitespace().collect();
    let message = format!(
        "migration {name} changes what the earlier libraries expect: {:.200}",
        words.join(" ")
    );
    findings.refuse(
        ReleaseCheck::Migrations,
        format!("schema {dbname}"),
        message,
    );
}
