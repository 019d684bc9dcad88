//! Makes the search indexes that a DDL adds cover the rows that a database already has.
//!
//! SQLite fills an ordinary index when it is created, but not a virtual table. A full-text table
//! with external content is filled from that content, so it is treated like an index. Only the
//! schema's author knows what belongs into any other virtual table.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{SqlUpgradeStep, StoredSchema};
use cirrus_proto::v1::SqlSchemaObject;

use super::planning::invalid;
use super::upgrade::{declared_objects, last_migration};
use crate::sqlite::session::Session;
use crate::text::{Token, statements, tokens};

/// The modules that have the option `content`, and the command `rebuild`.
const FULL_TEXT_MODULES: &[&str] = &["fts4", "fts5"];

/// Whether the statement, as SQLite stores it, creates a virtual table.
fn is_virtual_table(sql: &str) -> bool {
    sql.starts_with("CREATE VIRTUAL TABLE")
}

/// If a statement creates a full-text table with external content, returns the name of the table or
/// view that has this content.
pub(super) fn content_of(sql: &str) -> Option<String> {
    if !is_virtual_table(sql) {
        return None;
    }
    let mut after_using = tokens(sql).skip_while(|token| !token.is("using")).skip(1);
    let module = after_using.next()?;
    if !FULL_TEXT_MODULES.iter().any(|name| module.names(name)) {
        return None;
    }

    let arguments: Vec<Token<'_>> = after_using.collect();
    let name = arguments.windows(3).find_map(|window| match *window {
        [option, Token::Symbol(b'='), value] if option.is("content") => value.name(),
        _ => None,
    })?;
    // With an empty name, the table is contentless.
    (!name.is_empty()).then(|| name.to_owned())
}

/// Whether statements have a name anywhere, even if it stands for something else there.
pub(super) fn mentions(sql: &str, name: &str) -> bool {
    tokens(sql).any(|token| token.names(name))
}

/// Returns the name of a view, and those of the database's views that may read it, directly or
/// through others.
pub(super) fn with_dependent_views(
    session: &Session<'_>,
    view: &str,
) -> Result<Vec<String>, Failure> {
    let other_views = "SELECT name, sql FROM sqlite_schema WHERE type = 'view' AND name <> ?1";
    let mut remaining: Vec<(String, String)> =
        session.rows(other_views, [view], |row| Ok((row.get(0)?, row.get(1)?)))?;

    let mut found = Vec::new();
    let mut pending = vec![view.to_owned()];
    while let Some(name) = pending.pop() {
        // A user may have added any number of views.
        session.check_time()?;
        for (reader, _) in remaining.extract_if(.., |(_, sql)| mentions(sql, &name)) {
            pending.push(reader);
        }
        found.push(name);
    }
    Ok(found)
}

/// Whether a migration copies existing rows into a table, with INSERT … SELECT. An INSERT with
/// VALUES only adds an initial row or a setting, and one in a trigger does not run yet.
pub(super) fn fills(migration_sql: &str, table: &str) -> bool {
    statements(migration_sql).into_iter().any(|statement| {
        let first_token = tokens(statement).next();
        let defines_object = first_token.is_some_and(|token| token.is("create"));
        let selects = tokens(statement).any(|token| token.is("select"));
        !defines_object && selects && inserts_into(statement, table)
    })
}

/// Whether statements have an INSERT into a table.
fn inserts_into(sql: &str, table: &str) -> bool {
    let all_tokens: Vec<Token<'_>> = tokens(sql).collect();
    let mut after_into = all_tokens.split(|token| token.is("into")).skip(1);
    after_into.any(|rest| match rest {
        [_, Token::Symbol(b'.'), name, ..] | [name, ..] => name.names(table),
        [] => false,
    })
}

/// Refuses a step that adds a virtual table which a trigger fills from an existing table, unless
/// the old rows get there, too: from its external content, or by one of the step's migrations.
pub(super) fn check_old_rows_are_indexed(
    before: &StoredSchema,
    next: &StoredSchema,
    step: &SqlUpgradeStep,
) -> Result<(), Failure> {
    let migrated = last_migration(before);
    for added in &step.objects {
        if !is_virtual_table(&added.sql) || content_of(&added.sql).is_some() {
            continue;
        }
        let Some(trigger) = feeding_trigger(added, before, next) else {
            continue;
        };

        let is_filled = next
            .migrations
            .iter()
            .any(|migration| migration.number > migrated && fills(&migration.sql, &added.name));
        if !is_filled {
            let name = &added.name;
            let problem = format!(
                "trigger {} fills this table from table {}, but existing rows would be missing; \
                 add a migration that copies the rows with INSERT INTO {name} … SELECT",
                trigger.name, trigger.table
            );
            return Err(invalid(&format!("table {name}"), problem));
        }
    }
    Ok(())
}

/// Returns a trigger that inserts into `target` when a table changes that may already have rows.
fn feeding_trigger<'s>(
    target: &SqlSchemaObject,
    before: &StoredSchema,
    next: &'s StoredSchema,
) -> Option<&'s SqlSchemaObject> {
    let old_objects = declared_objects(before);
    // Without DDL, it is not known which tables the version before had.
    let may_have_rows = |table: &str| {
        old_objects.is_empty()
            || old_objects
                .iter()
                .any(|old| old.name.eq_ignore_ascii_case(table))
    };

    declared_objects(next).iter().find(|object| {
        object.kind == "trigger"
            && may_have_rows(&object.table)
            && inserts_into(&object.sql, &target.name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_text_table_with_a_named_content_has_one() {
        for (arguments, expected) in [
            ("fts5(body, content=t, content_rowid=id)", Some("t")),
            ("FTS4(CONTENT = \"my notes\", body)", Some("my notes")),
            ("fts5(content, content='t')", Some("t")),
            ("fts5(body, content='')", None),
            ("fts5(content)", None),
            ("fts3(body, content=t)", None),
        ] {
            let sql = format!("CREATE VIRTUAL TABLE s USING {arguments}");
            assert_eq!(content_of(&sql).as_deref(), expected, "{arguments}");
        }
    }
}
