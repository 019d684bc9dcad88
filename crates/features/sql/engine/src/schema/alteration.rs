//! libSQL's ALTER COLUMN, which SQLite lacks.

use cirrus_proto::sql_tokens::quoted;
use cirrus_proto::{Failure, Reason};

use crate::sqlite::authorizer::Mode;
use crate::sqlite::connection::set_last_insert_rowid;
use crate::sqlite::introspection::{self, TableColumn};
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::session::Session;
use crate::text::ddl::{is_ordinary_table, table_body, unquoted};
use crate::text::{
    Token, Tokens, behind_comments, behind_empty_statements, has_no_statement, tokens,
};

/// The table that holds the rows of another one while that is rebuilt.
const HOLDING_TABLE: &str = "cirrus_before_alter_column";

/// The table that shows what a column's new type makes of its values.
const CONVERSION_TABLE: &str = "cirrus_after_alter_column";

/// Whether the value `original` can be had back from the value `converted`. A text may have been
/// that of an integer or of a real, whichever of the two it has become.
const IS_REVERSIBLE: &str = "CASE typeof(original)
    WHEN typeof(converted) THEN 1
    WHEN 'text' THEN original IN (
        CAST(converted AS TEXT),
        CAST(CAST(converted AS INTEGER) AS TEXT),
        CAST(CAST(converted AS REAL) AS TEXT))
    ELSE original = CAST(converted AS NUMERIC)
END";

/// SQLite's names for the rowid. A column can take any of them for itself.
const ROWID_NAMES: [&str; 3] = ["_rowid_", "rowid", "oid"];

/// A row of `sqlite_schema`.
struct StoredObject {
    name: String,
    sql: String,
}

/// libSQL's `ALTER TABLE table ALTER COLUMN column TO definition`, which Drizzle Kit generates for
/// the dialect `turso`.
pub(crate) struct AlterColumn<'s> {
    table: String,
    column: String,
    definition: &'s str,
}

/// Runs `work` with foreign keys off. The setting is restored even if `work` fails.
pub(crate) fn without_foreign_keys(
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
    pub(crate) fn parse(sql: &'s str) -> Option<Self> {
        let mut words = tokens(behind_empty_statements(sql));
        let mut table = altered_name(&mut words, "table")?;
        let is_qualified = tokens(words.rest).next() == Some(Token::Symbol(b'.'));
        if is_qualified && table.eq_ignore_ascii_case("main") {
            words.next();
            table = next_name(&mut words)?;
        }
        let column = altered_name(&mut words, "column")?;
        if !words.next()?.is("to") {
            return None;
        }

        let definition = next_definition(&mut words)?;
        if !has_no_statement(words.rest) {
            return None;
        }
        Some(AlterColumn {
            table,
            column,
            definition,
        })
    }

    /// Runs the statement. If it fails, the table is as it was.
    pub(crate) fn run(&self, session: &Session<'_>) -> Result<(), Failure> {
        // The table, its indexes and its triggers are created again from their stored texts.
        let double_quotes = session.translate(DoubleQuotes::in_stored_sql(session.connection()))?;
        let last_insert_rowid = session.connection().last_insert_rowid();

        let outcome = without_foreign_keys(session, || {
            session.with_double_quotes(double_quotes, || self.rebuild_in_savepoint(session))
        });

        set_last_insert_rowid(session.connection(), last_insert_rowid);
        outcome
    }

    /// Rebuilds the table, or leaves it as it was. libSQL only changes the table's text, and leaves
    /// rows and indexes that contradict it.
    fn rebuild_in_savepoint(&self, session: &Session<'_>) -> Result<(), Failure> {
        session.internal(&format!("SAVEPOINT {HOLDING_TABLE}"))?;
        let outcome = self.rebuild(session);

        let undo = if outcome.is_err() {
            format!("ROLLBACK TO {HOLDING_TABLE};")
        } else {
            String::new()
        };
        let cleanup = session.internal(&format!("{undo} RELEASE {HOLDING_TABLE}"));
        outcome.and(cleanup)
    }

    /// Moves the rows aside, drops the table, creates it anew, moves the rows back, and creates its
    /// indexes and triggers again. The table is never renamed, since its name may appear in its own
    /// checks and indexes, and anywhere else in the schema.
    fn rebuild(&self, session: &Session<'_>) -> Result<(), Failure> {
        let no_such_table = || invalid(format!("no such table: {}", self.table));
        let objects = objects_of_table(session, &self.table)?;
        let (stored_table, dependents) = objects.split_first().ok_or_else(no_such_table)?;
        if !is_ordinary_table(&stored_table.sql) {
            return Err(no_such_table());
        }
        let mut body = table_body(&stored_table.sql).ok_or_else(no_such_table)?;

        check_no_temporary_objects(session, &stored_table.name)?;

        let mut columns = introspection::columns(session, &stored_table.name)?;
        self.replace_definition(&columns, &mut body.definitions)?;

        // A column that stops being generated keeps its values, so they must be copied.
        for column in &mut columns {
            if column.name.eq_ignore_ascii_case(&self.column) && !is_generated(self.definition) {
                column.is_hidden = false;
            }
        }

        // Dropping the table also deletes what SQLite's own tables say about it.
        let counter = autoincrement_counter(session, stored_table)?;
        let is_analyzed = has_statistics(session, &stored_table.name)?;

        let table = quoted(&stored_table.name);
        let definitions = body.definitions.join(",");
        let options = body.options;
        let CopiedColumns {
            in_table,
            in_holding_table,
            declared,
        } = CopiedColumns::of(&columns, options);
        let run = |script: &str| session.batch(script, Mode::Connection);

        run(&format!(
            "CREATE TABLE {HOLDING_TABLE} ({declared});
             INSERT INTO main.{HOLDING_TABLE} ({in_holding_table})
                 SELECT {in_table} FROM main.{table};
             DROP TABLE main.{table};
             CREATE TABLE {table} ({definitions}){options};"
        ))?;
        self.check_conversion(session, &stored_table.name, &columns)?;
        run(&format!(
            "INSERT OR ABORT INTO main.{table} ({in_table})
                 SELECT {in_holding_table} FROM main.{HOLDING_TABLE};
             DROP TABLE main.{HOLDING_TABLE};"
        ))?;

        // The new table takes over the old one's counter, which may be above all remaining rows.
        if has_keyword(&definitions, "autoincrement")
            && let Some(counter) = counter
        {
            let name = stored_table.name.replace('\'', "''");
            run(&format!(
                "DELETE FROM main.sqlite_sequence WHERE name = '{name}';
                 INSERT INTO main.sqlite_sequence VALUES ('{name}', {counter});"
            ))?;
        }

        for dependent in dependents {
            run(&dependent.sql)?;
        }
        if is_analyzed {
            run(&format!("ANALYZE main.{table}"))?;
        }
        Ok(())
    }

    /// Refuses a new type that would change a value for good, such as `'007'` to 7. libSQL leaves
    /// all stored values as they are. Call this while the new table is empty, and the holding table
    /// has the rows.
    fn check_conversion(
        &self,
        session: &Session<'_>,
        table: &str,
        old_columns: &[TableColumn],
    ) -> Result<(), Failure> {
        let index = self.position_among(old_columns)?;
        let old_column = &old_columns[index];
        let new_columns = introspection::columns(session, table)?;
        let new_type = &new_columns[index].declared_type;
        if old_column.is_hidden || old_column.declared_type.eq_ignore_ascii_case(new_type) {
            return Ok(());
        }

        // A table that is created from a query takes over the affinities of its columns.
        let column = quoted(&old_column.name);
        let held = holding_column(index);
        session.internal(&format!(
            "CREATE TABLE {CONVERSION_TABLE} AS SELECT {column} AS converted FROM main.{};
             INSERT INTO main.{CONVERSION_TABLE} (rowid, converted)
                 SELECT rowid, {held} FROM main.{HOLDING_TABLE};",
            quoted(table)
        ))?;
        let query = format!(
            "SELECT 1 FROM (
                 SELECT +held.{held} AS original, +tried.converted AS converted
                 FROM main.{HOLDING_TABLE} AS held
                 JOIN main.{CONVERSION_TABLE} AS tried ON tried.rowid = held.rowid)
             WHERE NOT ({IS_REVERSIBLE}) LIMIT 1"
        );
        let damages_value = session.finds_row(&query, [])?;
        session.internal(&format!("DROP TABLE main.{CONVERSION_TABLE}"))?;

        if !damages_value {
            return Ok(());
        }
        let problem = format!(
            "the type {new_type} would drop zeros, signs or digits from values of {table}.{}; if \
             that is intended, first convert the values with UPDATE and CAST",
            self.column
        );
        Err(Failure::new(Reason::SqlConstraint, problem))
    }

    /// Returns the index of the altered column.
    fn position_among(&self, columns: &[TableColumn]) -> Result<usize, Failure> {
        columns
            .iter()
            .position(|column| column.name.eq_ignore_ascii_case(&self.column))
            .ok_or_else(|| self.no_such_column())
    }

    fn no_such_column(&self) -> Failure {
        invalid(format!("no such column: {}", self.column))
    }

    /// Replaces the column's text among a table's definitions, which begin with its `columns`.
    fn replace_definition(
        &self,
        columns: &[TableColumn],
        definitions: &mut [String],
    ) -> Result<(), Failure> {
        let index = self.position_among(columns)?;
        let Some(definition) = definitions.get_mut(index) else {
            return Err(self.no_such_column());
        };

        let new_name = next_name(&mut tokens(self.definition));
        let keeps_name = new_name.is_some_and(|name| name.eq_ignore_ascii_case(&self.column));
        let keeps_primary_key =
            has_keyword(definition, "primary") == has_keyword(self.definition, "primary");
        if !keeps_name || !keeps_primary_key {
            return Err(invalid(
                "ALTER COLUMN cannot change a column's name or the primary key; use RENAME COLUMN, \
                 or copy the rows to a new table"
                    .to_owned(),
            ));
        }

        // As in libSQL, a definition that forgets UNIQUE must not let duplicates in.
        if has_keyword(definition, "unique") && !has_keyword(self.definition, "unique") {
            return Err(invalid(format!(
                "ALTER COLUMN cannot remove the UNIQUE constraint of {}; repeat UNIQUE in the new \
                 definition",
                self.column
            )));
        }

        self.definition.clone_into(definition);
        Ok(())
    }
}

/// Reads `ALTER keyword name`, and returns the name.
fn altered_name(words: &mut Tokens<'_>, keyword: &str) -> Option<String> {
    if !words.next()?.is("alter") {
        return None;
    }
    if !words.next()?.is(keyword) {
        return None;
    }
    next_name(words)
}

/// Reads a name, and returns it as SQLite does: without its quotes, and with doubled ones single.
fn next_name(words: &mut Tokens<'_>) -> Option<String> {
    let from_name = behind_comments(words.rest);
    words.next()?.name()?;
    let written_bytes = from_name.len() - words.rest.len();
    Some(unquoted(&from_name[..written_bytes]))
}

/// Reads the definition of one column, up to a semicolon. It ends with its last token, before any
/// comment. `None` if it would reach beyond its column in a CREATE TABLE.
fn next_definition<'s>(words: &mut Tokens<'s>) -> Option<&'s str> {
    let from_definition = words.rest;
    let mut definition_bytes = 0;
    let mut depth = 0_usize;
    while !has_no_statement(words.rest) {
        match words.next()? {
            Token::Symbol(b';') => break,
            Token::Symbol(b'(') => depth += 1,
            Token::Symbol(b')') => depth = depth.checked_sub(1)?,
            Token::Symbol(b',') if depth == 0 => return None,
            _ => {}
        }
        definition_bytes = from_definition.len() - words.rest.len();
    }
    Some(&from_definition[..definition_bytes])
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

/// Refuses a table whose rebuild temporary objects would disturb. A temporary trigger would be
/// dropped with it, and a temporary table of the same name would get its indexes and triggers.
fn check_no_temporary_objects(session: &Session<'_>, table: &str) -> Result<(), Failure> {
    let sql = "SELECT name FROM sqlite_temp_schema WHERE tbl_name = ?1 COLLATE NOCASE";
    match session.first_value::<String>(sql, [table])? {
        Some(name) => Err(invalid(format!(
            "ALTER COLUMN rebuilds the table {table}: first drop the temporary object {name}"
        ))),
        None => Ok(()),
    }
}

/// Whether a column's definition has `AS (expression)`. An AS within parentheses is that of a CAST.
fn is_generated(definition: &str) -> bool {
    let mut depth = 0_usize;
    for word in tokens(definition) {
        match word {
            Token::Symbol(b'(') => depth += 1,
            Token::Symbol(b')') => depth = depth.saturating_sub(1),
            _ if depth == 0 && word.is("as") => return true,
            _ => {}
        }
    }
    false
}

/// Returns the largest rowid that a table with AUTOINCREMENT has ever had. `None` for any other
/// table, and before its first row.
fn autoincrement_counter(
    session: &Session<'_>,
    table: &StoredObject,
) -> Result<Option<i64>, Failure> {
    if !has_keyword(&table.sql, "autoincrement") {
        return Ok(None);
    }
    let sql = "SELECT max(CAST(seq AS INTEGER)) FROM main.sqlite_sequence WHERE name = ?1";
    let counter = session.first_value::<Option<i64>>(sql, [&table.name])?;
    Ok(counter.flatten())
}

/// Whether ANALYZE has stored statistics about a table.
fn has_statistics(session: &Session<'_>, table: &str) -> Result<bool, Failure> {
    if !introspection::has_table(session, "sqlite_stat1")? {
        return Ok(false);
    }
    let sql = "SELECT 1 FROM main.sqlite_stat1 WHERE tbl = ?1 LIMIT 1";
    session.finds_row(sql, [table])
}

/// The columns whose values a rebuilt table takes over, as lists with commas.
struct CopiedColumns {
    /// Their names in the table, after that of the rowid.
    in_table: String,
    /// The same in the holding table.
    in_holding_table: String,
    /// The holding table's columns. They have no types, so that they leave all values as they are.
    declared: String,
}

impl CopiedColumns {
    fn of(columns: &[TableColumn], table_options: &str) -> CopiedColumns {
        let mut in_table = Vec::new();
        let mut declared = Vec::new();
        for (index, column) in columns.iter().enumerate() {
            if !column.is_hidden {
                in_table.push(quoted(&column.name));
                declared.push(holding_column(index));
            }
        }
        let mut in_holding_table = declared.clone();

        // The rowid comes first, so that a column that becomes its alias keeps its own values.
        let is_free = |name: &&str| {
            let is_column = |column: &TableColumn| column.name.eq_ignore_ascii_case(name);
            !columns.iter().any(is_column)
        };
        let is_without_rowid = has_keyword(table_options, "rowid");
        if !is_without_rowid && let Some(rowid) = ROWID_NAMES.into_iter().find(is_free) {
            in_table.insert(0, rowid.to_owned());
            in_holding_table.insert(0, rowid.to_owned());
        }

        CopiedColumns {
            in_table: in_table.join(", "),
            in_holding_table: in_holding_table.join(", "),
            declared: declared.join(", "),
        }
    }
}

/// Returns the name under which the holding table has the table's column with this index.
fn holding_column(index: usize) -> String {
    format!("c{index}")
}

fn has_keyword(text: &str, keyword: &str) -> bool {
    tokens(text).any(|word| word.is(keyword))
}

fn invalid(problem: String) -> Failure {
    Failure::new(Reason::SqlInvalid, problem)
}
