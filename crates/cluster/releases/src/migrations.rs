//! Decides whether the schemas allow a rollback.
//!
//! A rollback leaves the schemas as they are, since databases may have run them. A version without
//! a migration keeps all tables, columns and rows. So only a migration can take away, or give
//! another meaning to, what the earlier libraries expect.

use cirrus_catalog::{releases, schemas};
use cirrus_proto::Failure;
use cirrus_proto::v1::{ReleaseCheck, SqlMigration};
use cirrus_sql::text::{Token, behind_comments, statements, tokens};

use crate::findings::Findings;
use crate::transition::Transition;

/// The first words of the statements that leave existing tables and rows as they are.
const HARMLESS_WORDS: &[&str] = &[
    "analyze",
    "begin",
    "commit",
    "create",
    "end",
    "pragma",
    "reindex",
    "release",
    "savepoint",
    "select",
    "vacuum",
];

/// `transition` must be that of a rollback.
pub(crate) fn check_rollback(
    transition: &Transition<'_>,
    findings: &mut Findings,
) -> Result<(), Failure> {
    let plan = transition.plan;
    let undone = releases::release(transition.after, &plan.project, plan.release_before)?;

    for earlier in undone.schemas {
        let dbname = &earlier.dbname;
        let current = schemas::current(transition.after, dbname)?.unwrap_or_default();
        if current.version <= earlier.version {
            continue;
        }
        findings.warn(format!(
            "schema {dbname} stays at version {}: a rollback changes no database",
            current.version
        ));

        // The earlier libraries expect nothing of a schema that did not exist.
        if earlier.version == 0 || !findings.wants(ReleaseCheck::Migrations) {
            continue;
        }
        for migration in &current.migrations {
            if migration.number > earlier.last_migration {
                check_migration(dbname, migration, findings);
            }
        }
    }
    Ok(())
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

/// Whether a statement is known to keep all tables, columns and rows.
fn only_adds(sql: &str) -> bool {
    let words: Vec<Token<'_>> = tokens(sql).collect();
    let has_pair = |first, second| {
        words
            .windows(2)
            .any(|pair| pair[0].is(first) && pair[1].is(second))
    };

    match words[..] {
        [] => true,
        [first, ..] if first.is("insert") => {
            !has_pair("or", "replace") && !has_pair("do", "update")
        }
        [first, _table, _name, action, ..] if first.is("alter") => action.is("add"),
        [first, kind, ..] if first.is("drop") => kind.is("index"),
        [first, ..] => first.is_any(HARMLESS_WORDS),
    }
}

#[cfg(test)]
mod tests {
    use super::only_adds;

    #[test]
    fn only_what_keeps_all_tables_columns_and_rows_allows_a_rollback() {
        for sql in [
            "-- a comment\nCREATE TABLE t (a)",
            "ALTER TABLE \"my table\" ADD COLUMN b",
            "INSERT INTO t SELECT replace(a, 'x', 'y') FROM u",
            "DROP INDEX i",
        ] {
            assert!(only_adds(sql), "{sql}");
        }
        for sql in [
            "ALTER TABLE t RENAME COLUMN a TO b",
            "ALTER TABLE t DROP COLUMN a",
            "DROP TABLE t",
            "UPDATE t SET cents = cents * 100",
            "INSERT OR REPLACE INTO t VALUES (1)",
            "INSERT INTO t VALUES (1) ON CONFLICT DO UPDATE SET a = 2",
            "WITH old AS (SELECT 1) DELETE FROM t",
        ] {
            assert!(!only_adds(sql), "{sql}");
        }
    }
}
