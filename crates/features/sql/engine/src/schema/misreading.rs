//! Refuses the statements of a migration that would spoil rows if Cirrus has misread its author.
//!
//! A folder does not always show how its tool is set up. Mostly that makes no difference, so Cirrus
//! assumes the usual, and only asks where it does. These checks look at tables, never at rows, so
//! they fail when a version is stored, and not in some databases later.

use std::cell::Cell;

use cirrus_proto::v1::{SqlMigration, SqlMigrationFormat as Format};
use cirrus_proto::{Failure, Reason};
use rusqlite::config::DbConfig;

use crate::migration_folder::SETTINGS_FILE;
use crate::sqlite::authorizer::{Mode, WriteCounts};
use crate::sqlite::introspection;
use crate::sqlite::session::Session;
use crate::text::{Token, Tokens, behind_comments, tokens};

/// In SQLite's grammar, each statement that changes rows begins with one of these, apart from DROP.
const MODIFYING_KEYWORDS: [&str; 5] = ["delete", "insert", "replace", "update", "with"];

/// What the migrations so far would have left on their tool's connection, if it ran them all at
/// once.
#[derive(Default)]
pub(super) struct EarlierPragmas {
    have_left_foreign_keys_off: Cell<bool>,
}

/// Follows the statements of a migration, and refuses those that need to know whether its tool
/// would have foreign keys on, if that is in doubt.
pub(super) struct MisreadingCheck<'c, 's> {
    session: &'c Session<'s>,
    migration: &'c SqlMigration,
    earlier_pragmas: &'c EarlierPragmas,
    /// What the last `PRAGMA foreign_keys` has asked for, even if a transaction made it do nothing.
    wanted_foreign_keys: Option<bool>,
    /// Whether any such pragma so far has asked for them to be off.
    has_wanted_them_off: bool,
}

/// Why a tool might run a statement with another setting of foreign keys than Cirrus.
#[derive(Clone, Copy)]
enum Doubt {
    /// The folder does not say how the tool's connection begins.
    Connection,
    /// A pragma has done nothing, in a transaction that only the guessed tool would have begun.
    Transaction,
    /// An earlier migration has left them off.
    EarlierPragma,
}

/// Where an `INSERT … SELECT` puts its rows.
struct InsertTarget<'s> {
    table: &'s str,
    /// Empty if the statement lists none.
    columns: Vec<&'s str>,
}

impl EarlierPragmas {
    /// Goes on as if the tool were started again.
    pub(super) fn forget(&self) {
        self.have_left_foreign_keys_off.set(false);
    }
}

impl<'c, 's> MisreadingCheck<'c, 's> {
    pub(super) fn new(
        session: &'c Session<'s>,
        migration: &'c SqlMigration,
        earlier_pragmas: &'c EarlierPragmas,
    ) -> Self {
        MisreadingCheck {
            session,
            migration,
            earlier_pragmas,
            wanted_foreign_keys: None,
            has_wanted_them_off: false,
        }
    }

    /// Fails if the next statement would do something else under the tool's possible other setting.
    pub(super) fn before_statement(&mut self, sql: &str) -> Result<(), Failure> {
        // A plain file has no tool that could do otherwise.
        if self.migration.format() == Format::Unspecified {
            return Ok(());
        }
        if let Some(wanted) = foreign_keys_setting(sql) {
            self.note_pragma(wanted);
            return Ok(());
        }

        match tokens(sql).next() {
            Some(word) if word.is("drop") => self.check_drop(sql),
            Some(word) if word.is_any(&MODIFYING_KEYWORDS) => self.check_modification(sql),
            _ => Ok(()),
        }
    }

    fn note_pragma(&mut self, wanted: bool) {
        self.wanted_foreign_keys = Some(wanted);
        self.has_wanted_them_off |= !wanted;

        let takes_effect = self.session.connection().is_autocommit();
        if takes_effect {
            self.note_switch(wanted);
        }
    }

    /// Notes that a pragma has really switched foreign keys.
    pub(super) fn note_switch(&self, enforced: bool) {
        self.earlier_pragmas
            .have_left_foreign_keys_off
            .set(!enforced);
    }

    /// With foreign keys, the usual rebuild of a table loses the rows that refer to it.
    fn check_drop(&self, sql: &str) -> Result<(), Failure> {
        if !self.are_foreign_keys_on()? {
            return Ok(());
        }
        let Some(doubt) = self.doubt_about_drop() else {
            return Ok(());
        };
        let Some(table) = self.session.table_dropped_by(sql)? else {
            return Ok(());
        };

        match other_table_that_refers_to(self.session, &table)? {
            Some(child) => Err(doubt.refusal(&format!("DROP TABLE {table}"), &child)),
            None => Ok(()),
        }
    }

    fn check_modification(&self, sql: &str) -> Result<(), Failure> {
        let Some(doubt) = self.doubt_about_modification(self.are_foreign_keys_on()?) else {
            return Ok(());
        };
        match table_reached_by_cascade(self.session, sql)? {
            Some(child) => Err(doubt.refusal(&format!("`{}`", excerpt(sql)), &child)),
            None => Ok(()),
        }
    }

    /// Returns the doubt about a DROP that would run with foreign keys, if there is one.
    fn doubt_about_drop(&self) -> Option<Doubt> {
        // Drizzle Kit switches them on again after its first rebuild, and does not mean the others
        // to delete rows.
        if self.wanted_foreign_keys == Some(true) && !self.has_wanted_them_off {
            return None;
        }

        if self.earlier_pragmas.have_left_foreign_keys_off.get() {
            Some(Doubt::EarlierPragma)
        } else if self.migration.foreign_keys.is_none() {
            Some(Doubt::Connection)
        } else if self.migration.format_is_guessed && self.has_wanted_them_off {
            Some(Doubt::Transaction)
        } else {
            None
        }
    }

    /// Returns the doubt about a statement that changes rows, if there is one.
    fn doubt_about_modification(&self, are_foreign_keys_on: bool) -> Option<Doubt> {
        if self.wanted_foreign_keys == Some(are_foreign_keys_on) {
            return None;
        }
        if are_foreign_keys_on && self.earlier_pragmas.have_left_foreign_keys_off.get() {
            return Some(Doubt::EarlierPragma);
        }

        // From here on, a pragma that there was has done nothing.
        let has_lost_pragma = self.wanted_foreign_keys.is_some();
        let is_guessed = self.migration.format_is_guessed;
        if self.migration.foreign_keys.is_some() {
            return (is_guessed && has_lost_pragma).then_some(Doubt::Transaction);
        }

        let is_unclear = if are_foreign_keys_on {
            // Only for sqlx are they on by a guess. For the other tools, the schema asks for them.
            has_lost_pragma || (is_guessed && self.migration.format() == Format::Sqlx)
        } else {
            // The files of golang-migrate may be those of sqlx, which has them on.
            is_guessed
        };
        is_unclear.then_some(Doubt::Connection)
    }

    fn are_foreign_keys_on(&self) -> Result<bool, Failure> {
        let setting = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
        self.session
            .translate(self.session.connection().db_config(setting))
    }
}

impl Doubt {
    /// Returns the failure of a statement whose effect on the table `child` is in doubt.
    fn refusal(self, statement: &str, child: &str) -> Failure {
        let question = match self {
            Doubt::Connection => format!(
                "the migration tool enforces foreign keys; set `foreign_keys = true` or `false` in \
                 the folder's {SETTINGS_FILE}"
            ),
            Doubt::Transaction => format!(
                "the migration tool begins a transaction, in which PRAGMA foreign_keys does \
                 nothing; set `format` in the folder's {SETTINGS_FILE}"
            ),
            Doubt::EarlierPragma => {
                "an earlier migration, which leaves foreign keys off, runs on the same connection; \
                 set PRAGMA foreign_keys explicitly in this migration"
                    .to_owned()
            }
        };
        let problem =
            format!("what {statement} does to the rows of {child} depends on whether {question}");
        Failure::new(Reason::SqlInvalid, problem)
    }
}

fn other_table_that_refers_to(
    session: &Session<'_>,
    parent: &str,
) -> Result<Option<String>, Failure> {
    for child in introspection::tables(session, &["table"])? {
        let columns = introspection::key_columns(session, &child)?;
        let refers = columns
            .iter()
            .any(|column| column.parent_table.eq_ignore_ascii_case(parent));
        if refers && !child.eq_ignore_ascii_case(parent) {
            return Ok(Some(child));
        }
    }
    Ok(None)
}

/// Returns a table that the action of a foreign key, such as CASCADE or SET NULL, may change if
/// this statement runs with foreign keys.
///
/// SQLite compiles these actions into the statement, also those behind a trigger or a REPLACE. So
/// they are the writes that it only has with foreign keys.
fn table_reached_by_cascade(session: &Session<'_>, sql: &str) -> Result<Option<String>, Failure> {
    // This order matters: the first use of a virtual table compiles that table's own writes, too.
    let were_enforced = session.enforce_foreign_keys(false)?;
    let without_keys = session.writes_of(sql);
    session.enforce_foreign_keys(true)?;
    let with_keys = session.writes_of(sql);
    session.enforce_foreign_keys(were_enforced)?;

    let without_keys: WriteCounts = without_keys?;
    let with_keys: WriteCounts = match with_keys {
        Ok(counts) => counts,
        // If a key does not fit its parent, for example, no tool could run this with foreign keys.
        Err(failure) if failure.reason == Reason::SqlInvalid => return Ok(None),
        Err(failure) => return Err(failure),
    };

    for (table, count) in with_keys {
        if count > without_keys.get(&table).copied().unwrap_or(0) {
            return Ok(Some(table));
        }
    }
    Ok(None)
}

/// Returns the beginning of a statement on one line, for a message.
fn excerpt(sql: &str) -> String {
    const CHARACTERS_MAX: usize = 40;

    let beginning: String = behind_comments(sql).chars().take(CHARACTERS_MAX).collect();
    let words: Vec<&str> = beginning.split_whitespace().collect();
    words.join(" ")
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
        "{}. The migration format was guessed from the file names to be {}; if that is wrong, set \
         `format` in {SETTINGS_FILE}",
        failure.message,
        migration.format().name()
    );
    Failure { message, ..failure }
}

/// Returns the value of `PRAGMA foreign_keys = value`. `None` for any other statement.
pub(super) fn foreign_keys_setting(sql: &str) -> Option<bool> {
    let mut words = tokens(sql);
    if !words.next()?.is("pragma") || !name_without_database(&mut words)?.names("foreign_keys") {
        return None;
    }
    let value = words.find(|word| word.name().is_some())?;
    Some(["1", "on", "true", "yes"].iter().any(|on| value.names(on)))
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
