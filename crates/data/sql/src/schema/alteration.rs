//! The two ways in which ORMs alter a column, and for which SQLite needs help.

use cirrus_proto::{Failure, Reason};

use crate::sqlite::authorizer::Mode;
use crate::sqlite::introspection::{self, TableColumn};
use crate::sqlite::session::Session;
use crate::text::ddl::{is_ordinary_table, quoted, table_body};
use crate::text::{Token, Tokens, statements, tokens};

/// The name of a table while it is rebuilt.
const OLD: &str = "cirrus_before_alter_column";

/// Alembic names its copy of a table with this prefix, and cuts the name to this many characters.
const ALEMBIC_PREFIX: &str = "_alembic_tmp_";
const ALEMBIC_NAME_CHARACTERS: usize = 50;

/// A row of `sqlite_schema`.
struct StoredObject {
    name: String,
    sql: String,
}

/// libSQL's `ALTER TABLE table ALTER COLUMN column TO definition`, which Drizzle Kit generates for
/// the dialect `turso`.
struct AlterColumn<'s> {
    table: &'s str,
    column: &'s str,
    definition: &'s str,
}

pub(crate) fn alters_column(sql: &str) -> bool {
    AlterColumn::parse(sql).is_some()
}

/// Runs the two statements of ORMs that need special handling: libSQL's ALTER COLUMN, and the DROP
/// TABLE of a table that Alembic has copied. Returns false, and runs nothing, for any other.
pub(crate) fn run(session: &Session<'_>, sql: &str) -> Result<bool, Failure> {
    if let Some(alteration) = AlterColumn::parse(sql) {
        without_foreign_keys(session, || alteration.run(session))?;
        return Ok(true);
    }

    // Alembic copies a table and drops the original, which must not delete the rows that refer to
    // it. Its users switch foreign keys off for that, but libSQL's driver for Python takes a new
    // connection after the pragma.
    if drops_table_copied_by_alembic(session, sql)? {
        without_foreign_keys(session, || session.batch(sql, Mode::Connection))?;
        return Ok(true);
    }
    Ok(false)
}

/// Whether the text is a single `DROP TABLE`, of whose table Alembic has made a copy.
fn drops_table_copied_by_alembic(session: &Session<'_>, sql: &str) -> Result<bool, Failure> {
    let mut words = tokens(sql);
    let is_drop = words.next().is_some_and(|word| word.is("drop"));
    if !is_drop {
        return Ok(false);
    }
    // The name follows the word TABLE.
    let Some(table) = words.nth(1).and_then(Token::name) else {
        return Ok(false);
    };
    if statements(sql).len() != 1 {
        return Ok(false);
    }

    let full_name = ALEMBIC_PREFIX.chars().chain(table.chars());
    let copy: String = full_name.take(ALEMBIC_NAME_CHARACTERS).collect();
    introspection::has_table(session, &copy)
}

/// Runs `work` with foreign keys off. The setting is restored even if `work` fails.
pub(super) fn without_foreign_keys(
    session: &Session<'_>,
    work: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let were_enforced = session.enforce_foreign_keys(false)?;
    let outcome = work();
    session.enforce_foreign_keys(were_enforced)?;
    outcome
}

impl<'s> AlterColumn<'s> {
    /// Returns `None` unless the text is exactly one such statement.
    fn parse(sql: &'s str) -> Option<Self> {
        let mut words = tokens(sql);
        let table = altered_name(&mut words, "table")?;
        let column = altered_name(&mut words, "column")?;
        if !words.next()?.is("to") {
            return None;
        }

        // The definition ends with its last token, before any comment or semicolon.
        let from_definition = words.rest;
        let mut definition_bytes = 0;
        while let Some(word) = words.next()
            && word != Token::Symbol(b';')
        {
            definition_bytes = from_definition.len() - words.rest.len();
        }
        if words.next().is_some() {
            return None;
        }

        Some(AlterColumn {
            table,
            column,
            definition: &from_definition[..definition_bytes],
        })
    }

    /// Rebuilds the table, or leaves it as it was. libSQL only changes the table's text, and leaves
    /// rows and indexes that contradict it.
    fn run(&self, session: &Session<'_>) -> Result<(), Failure> {
        let script = self.script(session)?;
        let mut values: Vec<i64> =
            session.rows("PRAGMA legacy_alter_table", [], |row| row.get(0))?;
        let legacy_before = values.pop().unwrap_or(0);

        // With this pragma, views and other tables go on referring to the table's own name.
        session.internal(&format!("SAVEPOINT {OLD}; PRAGMA legacy_alter_table = 1"))?;
        let outcome = session.batch(&script, Mode::Connection);

        let undo = if outcome.is_err() {
            format!("ROLLBACK TO {OLD};")
        } else {
            String::new()
        };
        let cleanup = session.internal(&format!(
            "PRAGMA legacy_alter_table = {legacy_before}; {undo} RELEASE {OLD}"
        ));
        outcome.and(cleanup)
    }

    /// Returns the statements that rename the table, create it anew, copy its rows, drop the old
    /// one, and create its indexes and triggers again.
    fn script(&self, session: &Session<'_>) -> Result<String, Failure> {
        let no_such_table = || invalid(format!("no such table: {}", self.table));
        let objects = objects_of_table(session, self.table)?;
        let (stored_table, dependents) = objects.split_first().ok_or_else(no_such_table)?;
        if !is_ordinary_table(&stored_table.sql) {
            return Err(no_such_table());
        }
        let mut body = table_body(&stored_table.sql).ok_or_else(no_such_table)?;

        let columns = introspection::columns(session, &stored_table.name)?;
        self.replace_definition(&columns, &mut body.definitions)?;

        let table = quoted(&stored_table.name);
        let definitions = body.definitions.join(",");
        let options = body.options;
        let copied = copied_columns(&columns, options);
        let mut script = format!(
            "ALTER TABLE main.{table} RENAME TO {OLD}; \
             CREATE TABLE {table} ({definitions}){options};
             INSERT OR ABORT INTO main.{table} ({copied}) SELECT {copied} FROM main.{OLD};"
        );

        // The new table takes over the old one's counter, which may be above all remaining rows.
        if has_keyword(&definitions, "autoincrement") {
            let is_table = format!("name = '{}'", stored_table.name.replace('\'', "''"));
            script += &format!(
                "DELETE FROM sqlite_sequence WHERE {is_table}; UPDATE sqlite_sequence SET \
                 {is_table} WHERE name = '{OLD}';"
            );
        }

        script += &format!(" DROP TABLE main.{OLD};");
        for dependent in dependents {
            // The line break ends a comment with which the text may end.
            script += &dependent.sql;
            script += "\n;";
        }
        Ok(script)
    }

    /// Replaces the column's text among a table's definitions, which begin with its `columns`.
    fn replace_definition(
        &self,
        columns: &[TableColumn],
        definitions: &mut [String],
    ) -> Result<(), Failure> {
        let index = columns
            .iter()
            .position(|column| column.name.eq_ignore_ascii_case(self.column));
        let Some(definition) = index.and_then(|index| definitions.get_mut(index)) else {
            return Err(invalid(format!("no such column: {}", self.column)));
        };

        let new_name = tokens(self.definition).next();
        let keeps_name = new_name.is_some_and(|name| name.names(self.column));
        let keeps_primary_key =
            has_keyword(definition, "primary") == has_keyword(self.definition, "primary");
        if !keeps_name || !keeps_primary_key {
            return Err(invalid(
                "ALTER COLUMN can change neither a name nor the primary key".to_owned(),
            ));
        }

        self.definition.clone_into(definition);
        Ok(())
    }
}

/// Reads `ALTER keyword name`, and returns the name.
fn altered_name<'s>(words: &mut Tokens<'s>, keyword: &str) -> Option<&'s str> {
    if !words.next()?.is("alter") {
        return None;
    }
    if !words.next()?.is(keyword) {
        return None;
    }
    words.next()?.name()
}

/// Returns a table, and then its indexes and triggers, except for those without a text.
fn objects_of_table(session: &Session<'_>, table: &str) -> Result<Vec<StoredObject>, Failure> {
    let sql = "SELECT name, sql FROM sqlite_schema WHERE tbl_name = ?1 COLLATE NOCASE AND sql NOT \
               NULL ORDER BY type <> 'table', rowid";
    session.rows(sql, [table], |row| {
        Ok(StoredObject {
            name: row.get(0)?,
            sql: row.get(1)?,
        })
    })
}

/// Returns the list of the columns whose values a rebuilt table takes over, including the rowid.
fn copied_columns(columns: &[TableColumn], table_options: &str) -> String {
    let mut names: Vec<String> = columns
        .iter()
        .filter(|column| !column.is_hidden)
        .map(|column| quoted(&column.name))
        .collect();

    let is_without_rowid = has_keyword(table_options, "rowid");
    if !is_without_rowid {
        names.push("_rowid_".to_owned());
    }
    names.join(", ")
}

fn has_keyword(text: &str, keyword: &str) -> bool {
    tokens(text).any(|word| word.is(keyword))
}

fn invalid(problem: String) -> Failure {
    Failure::new(Reason::SqlInvalid, problem)
}
