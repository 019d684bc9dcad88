//! Refuses the statements of a migration that would spoil rows if Cirrus has misread its author.
//!
//! A folder does not always show how its tool is set up. Mostly that makes no difference, so Cirrus
//! assumes the usual, and only asks where it does. These checks look at tables, never at rows, so
//! they fail when a version is stored, and not in some databases later.

use cirrus_proto::v1::{SqlMigration, SqlMigrationFormat as Format};
use cirrus_proto::{Failure, Reason};
use rusqlite::config::DbConfig;

use crate::migration_folder::SETTINGS_FILE;
use crate::sqlite::authorizer::Mode;
use crate::sqlite::introspection;
use crate::sqlite::session::Session;
use crate::text::{Token, Tokens, behind_comments, tokens};

/// Follows the statements of a migration for which it is only assumed whether foreign keys are on.
pub(super) struct MisreadingCheck<'c, 's> {
    session: &'c Session<'s>,
    migration: &'c SqlMigration,
    /// What the last `PRAGMA foreign_keys` has asked for, even if a transaction made it do nothing.
    wanted_foreign_keys: Option<bool>,
    /// Whether any such pragma so far has asked for them to be off.
    has_wanted_them_off: bool,
}

/// Where an `INSERT … SELECT` puts its rows.
struct InsertTarget<'s> {
    table: &'s str,
    /// Empty if the statement lists none.
    columns: Vec<&'s str>,
}

/// A foreign key to a certain table.
struct Reference {
    child: String,
    /// Whether deleting a row deletes or changes the rows that refer to it.
    has_action: bool,
}

impl<'c, 's> MisreadingCheck<'c, 's> {
    pub(super) fn new(session: &'c Session<'s>, migration: &'c SqlMigration) -> Self {
        MisreadingCheck {
            session,
            migration,
            wanted_foreign_keys: None,
            has_wanted_them_off: false,
        }
    }

    /// Fails if the next statement does harm under the assumed setting, but not under the other.
    pub(super) fn before_statement(&mut self, sql: &str) -> Result<(), Failure> {
        let is_known = self.migration.foreign_keys.is_some();
        if is_known || self.migration.format() == Format::Unspecified {
            return Ok(());
        }

        if let Some(wanted) = foreign_keys_setting(sql) {
            self.wanted_foreign_keys = Some(wanted);
            self.has_wanted_them_off |= !wanted;
        } else if let Some(table) = table_after(sql, &["drop", "table"]) {
            self.check_drop(table)?;
        } else if let Some(table) = table_after(sql, &["delete", "from"]) {
            self.check_delete(table)?;
        } else if let Some(table) = table_with_replaced_rows(sql) {
            self.check_replace(table)?;
        }
        Ok(())
    }

    /// With foreign keys, the usual rebuild of a table loses the rows that refer to it.
    fn check_drop(&self, table: &str) -> Result<(), Failure> {
        // Drizzle Kit switches them on again after its first rebuild, and does not mean the others
        // to delete rows.
        let wants_them_on = self.wanted_foreign_keys == Some(true) && !self.has_wanted_them_off;
        if !self.are_foreign_keys_on()? || wants_them_on {
            return Ok(());
        }

        let references = self.references_to(table)?;
        let is_other = |reference: &&Reference| !reference.child.eq_ignore_ascii_case(table);
        match references.iter().find(is_other) {
            Some(reference) => Err(unclear(&format!("DROP TABLE {table}"), &reference.child)),
            None => Ok(()),
        }
    }

    fn check_delete(&self, table: &str) -> Result<(), Failure> {
        let wants_them_off = self.wanted_foreign_keys == Some(false);
        let is_unclear = if self.are_foreign_keys_on()? {
            // The pragma has done nothing, in a transaction that its author may not have had.
            wants_them_off
        } else {
            // The files of golang-migrate may be those of sqlx, whose DELETE cascades.
            self.migration.format_is_guessed && !wants_them_off
        };
        if is_unclear {
            self.check_deletion_changes_no_child("DELETE FROM", table)?;
        }
        Ok(())
    }

    /// REPLACE deletes the rows that are in its way, and that cascades, too.
    fn check_replace(&self, table: &str) -> Result<(), Failure> {
        if self.wanted_foreign_keys == Some(false) && self.are_foreign_keys_on()? {
            self.check_deletion_changes_no_child("REPLACE INTO", table)?;
        }
        Ok(())
    }

    fn check_deletion_changes_no_child(&self, command: &str, table: &str) -> Result<(), Failure> {
        let references = self.references_to(table)?;
        match references.iter().find(|reference| reference.has_action) {
            Some(reference) => Err(unclear(&format!("{command} {table}"), &reference.child)),
            None => Ok(()),
        }
    }

    fn are_foreign_keys_on(&self) -> Result<bool, Failure> {
        let connection = self.session.connection();
        connection
            .db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY)
            .map_err(|error| self.session.failure(&error))
    }

    fn references_to(&self, parent: &str) -> Result<Vec<Reference>, Failure> {
        let mut references = Vec::new();
        if !introspection::has_table(self.session, parent)? {
            return Ok(references);
        }

        for child in introspection::tables(self.session, &["table"])? {
            for column in introspection::key_columns(self.session, &child)? {
                if column.parent_table.eq_ignore_ascii_case(parent) {
                    references.push(Reference {
                        child: child.clone(),
                        has_action: column.deletion_changes_child(),
                    });
                }
            }
        }
        Ok(references)
    }
}

/// Refuses `INSERT INTO new ("a") SELECT "a" FROM old` if `old` has no such column. Where double
/// quotes may be strings, as they must when this is called, it would fill the column with its own
/// name, which nobody means.
pub(super) fn check_copies_no_missing_column(
    session: &Session<'_>,
    sql: &str,
) -> Result<(), Failure> {
    let Some(target) = insert_target(sql) else {
        return Ok(());
    };
    let all_columns = introspection::columns(session, target.table)?;
    let mut names = target.columns;
    if names.is_empty() {
        names = all_columns.iter().map(|one| one.name.as_str()).collect();
    }

    // This only compiles the statement. A name in backticks is never a string, so these columns
    // must exist, while all other double quotes may still be strings.
    let explain = format!("EXPLAIN {}", with_backticks(sql, &names));
    let Err(failure) = session.batch(&explain, Mode::Connection) else {
        return Ok(());
    };

    // Any other mistake shows when the statement runs.
    if failure.reason != Reason::SqlInvalid || failure.message.contains("no such column") {
        return Err(failure);
    }
    Ok(())
}

/// Returns a statement in which these names have backticks instead of double quotes.
fn with_backticks(sql: &str, names: &[&str]) -> String {
    let mut rewritten = String::with_capacity(sql.len());
    let mut copied_bytes = 0;

    let mut words = tokens(sql);
    loop {
        let from_word = behind_comments(words.rest);
        let Some(word) = words.next() else {
            break;
        };
        if let Token::Quoted(text) = word
            && from_word.starts_with('"')
            && names.iter().any(|name| word.names(name))
        {
            let name = text.replace("\"\"", "\"").replace('`', "``");
            rewritten.push_str(&sql[copied_bytes..sql.len() - from_word.len()]);
            rewritten.push('`');
            rewritten.push_str(&name);
            rewritten.push('`');
            copied_bytes = sql.len() - words.rest.len();
        }
    }

    rewritten.push_str(&sql[copied_bytes..]);
    rewritten
}

/// If a migration's format is only guessed, says so in a failure that a wrong guess may explain.
pub(super) fn mention_guess(migration: &SqlMigration, failure: Failure) -> Failure {
    if !migration.format_is_guessed || failure.reason != Reason::SqlInvalid {
        return failure;
    }
    let message = format!(
        "{}. By the names of its files, the folder was taken for one of {}; {SETTINGS_FILE} can \
         name its format",
        failure.message,
        migration.format().name()
    );
    Failure { message, ..failure }
}

fn unclear(statement: &str, child: &str) -> Failure {
    let problem = format!(
        "what {statement} does to the rows of {child} depends on whether the tool's connection \
         enforces foreign keys: write `foreign_keys = true` or `false` into the folder's \
         {SETTINGS_FILE}"
    );
    Failure::new(Reason::SqlInvalid, problem)
}

/// Returns the value of `PRAGMA foreign_keys = value`. `None` for any other statement.
fn foreign_keys_setting(sql: &str) -> Option<bool> {
    let mut words = tokens(sql);
    if !words.next()?.is("pragma") || !name_without_database(&mut words)?.names("foreign_keys") {
        return None;
    }
    let value = words.find(|word| word.name().is_some())?;
    Some(["1", "on", "true", "yes"].iter().any(|on| value.names(on)))
}

/// Returns the table of a statement that begins with these keywords.
fn table_after<'s>(sql: &'s str, keywords: &[&str]) -> Option<&'s str> {
    let mut words = tokens(sql);
    for keyword in keywords {
        if !words.next()?.is(keyword) {
            return None;
        }
    }

    if tokens(words.rest).next()?.is("if") {
        // The other word is EXISTS.
        words.nth(1)?;
    }
    name_without_database(&mut words)?.name()
}

/// Returns the table of a REPLACE, in either of its spellings.
fn table_with_replaced_rows(sql: &str) -> Option<&str> {
    table_after(sql, &["replace", "into"])
        .or_else(|| table_after(sql, &["insert", "or", "replace", "into"]))
}

/// Reads `name` or `database.name`.
fn name_without_database<'s>(words: &mut Tokens<'s>) -> Option<Token<'s>> {
    let first = words.next()?;
    if tokens(words.rest).next() == Some(Token::Symbol(b'.')) {
        return words.nth(1);
    }
    Some(first)
}

/// Returns the target of an INSERT or REPLACE whose rows come from a query. `None` for any other
/// statement.
fn insert_target(sql: &str) -> Option<InsertTarget<'_>> {
    let mut words = tokens(sql);
    if !words.next()?.is_any(&["insert", "replace", "with"]) {
        return None;
    }
    words.find(|word| word.is("into"))?;
    let table = name_without_database(&mut words)?.name()?;

    let mut next_word = words.next()?;
    if next_word.is("as") {
        // This skips the table's alias.
        next_word = words.nth(1)?;
    }

    let mut columns = Vec::new();
    if next_word == Token::Symbol(b'(') {
        let list = words
            .by_ref()
            .take_while(|word| *word != Token::Symbol(b')'));
        columns.extend(list.filter_map(Token::name));
        next_word = words.next()?;
    }

    let has_query = next_word.is_any(&["select", "with"]);
    has_query.then_some(InsertTarget { table, columns })
}
