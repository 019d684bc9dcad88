//! The two ways in which ORMs alter a column, and for which SQLite needs help.

use cirrus_proto::{Failure, Reason};

use crate::sqlite::authorizer::Mode;
use crate::sqlite::introspection;
use crate::sqlite::session::Session;
use crate::text::ddl::{definitions, is_ordinary_table, quoted};
use crate::text::{Token, statements, tokens};

/// The name of a table while it is rebuilt.
const OLD: &str = "cirrus_before_alter_column";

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

/// Runs the statement if it needs help, and returns whether it did.
pub(crate) fn run(session: &Session<'_>, sql: &str) -> Result<bool, Failure> {
    if let Some(alteration) = AlterColumn::parse(sql) {
        return without_foreign_keys(session, || alteration.run(session)).map(|()| true);
    }
    // Alembic copies a table and drops the original, which must not delete the rows that refer to
    // it. Its users switch foreign keys off for that, but libSQL's driver for Python takes a new
    // connection after the pragma.
    let mut words = tokens(sql);
    if words.next().is_some_and(|word| word.is("drop"))
        && let Some(table) = words.nth(1).and_then(Token::name)
    {
        let copy: String = "_alembic_tmp_"
            .chars()
            .chain(table.chars())
            .take(50)
            .collect();
        if statements(sql).len() == 1 && !introspection::columns(session, &copy)?.is_empty() {
            return without_foreign_keys(session, || session.batch(sql, Mode::Connection))
                .map(|()| true);
        }
    }
    Ok(false)
}

pub(super) fn without_foreign_keys(
    session: &Session<'_>,
    work: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let enforced = session.enforce_foreign_keys(false)?;
    let outcome = work();
    session.enforce_foreign_keys(enforced).and(outcome)
}

impl<'s> AlterColumn<'s> {
    fn parse(sql: &'s str) -> Option<Self> {
        let mut words = tokens(sql);
        let mut name_after = |what: &str| {
            (words.next()?.is("alter") && words.next()?.is(what)).then(|| words.next()?.name())?
        };
        let table = name_after("table")?;
        let column = name_after("column")?;
        words.next().filter(|word| word.is("to"))?;
        let rest = words.rest;
        let mut length = 0;
        while words.next().is_some_and(|word| word != Token::Symbol(b';')) {
            length = rest.len() - words.rest.len();
        }
        words.next().is_none().then(|| AlterColumn {
            table,
            column,
            definition: &rest[..length],
        })
    }

    /// libSQL only changes the table's text, and leaves rows and indexes that contradict it. This
    /// rebuilds the table.
    fn run(&self, session: &Session<'_>) -> Result<(), Failure> {
        let script = self.script(session)?;
        let legacy: i64 = session
            .rows("PRAGMA legacy_alter_table", [], |row| row.get(0))?
            .pop()
            .unwrap_or(0);
        // With this pragma, views and other tables go on referring to the table's own name.
        session.internal(&format!("SAVEPOINT {OLD}; PRAGMA legacy_alter_table = 1"))?;
        let outcome = session.batch(&script, Mode::Connection);
        let undo = if outcome.is_err() {
            format!("ROLLBACK TO {OLD};")
        } else {
            String::new()
        };
        let ended = session.internal(&format!(
            "PRAGMA legacy_alter_table = {legacy}; {undo} RELEASE {OLD}"
        ));
        outcome.and(ended)
    }

    fn script(&self, session: &Session<'_>) -> Result<String, Failure> {
        let invalid = |problem: String| Failure::new(Reason::SqlInvalid, problem);
        let find = "SELECT name, sql FROM sqlite_schema WHERE tbl_name = ?1 COLLATE NOCASE AND \
                    sql NOT NULL ORDER BY type <> 'table', rowid";
        let objects: Vec<(String, String)> =
            session.rows(find, [self.table], |row| Ok((row.get(0)?, row.get(1)?)))?;
        let table = objects
            .first()
            .filter(|(_, sql)| is_ordinary_table(sql))
            .and_then(|(name, sql)| Some((name, definitions(sql)?)));
        let (name, (mut parts, options)) =
            table.ok_or_else(|| invalid(format!("no such table: {}", self.table)))?;
        let columns = introspection::columns(session, name)?;
        let index = columns
            .iter()
            .position(|(name, _)| name.eq_ignore_ascii_case(self.column));
        let part = index
            .and_then(|index| parts.get_mut(index))
            .ok_or_else(|| invalid(format!("no such column: {}", self.column)))?;
        let has = |text: &str, keyword: &str| tokens(text).any(|word| word.is(keyword));
        let keeps_name = tokens(self.definition)
            .next()
            .is_some_and(|first| first.names(self.column));
        if !keeps_name || has(part, "primary") != has(self.definition, "primary") {
            return Err(invalid(
                "ALTER COLUMN can change neither a name nor the primary key".to_owned(),
            ));
        }
        self.definition.clone_into(part);
        let rowid = (!has(options, "rowid")).then(|| "_rowid_".to_owned());
        let copied = columns
            .iter()
            .filter(|(_, is_hidden)| !is_hidden)
            .map(|(name, _)| quoted(name))
            .chain(rowid);
        let table = quoted(name);
        let parts = parts.join(",");
        let copied = copied.collect::<Vec<_>>().join(", ");
        let mut script = format!(
            "ALTER TABLE main.{table} RENAME TO {OLD}; CREATE TABLE {table} ({parts}){options};
             INSERT OR ABORT INTO main.{table} ({copied}) SELECT {copied} FROM main.{OLD};"
        );
        if has(&parts, "autoincrement") {
            let is_table = format!("name = '{}'", name.replace('\'', "''"));
            script += &format!(
                "DELETE FROM sqlite_sequence WHERE {is_table}; UPDATE sqlite_sequence SET \
                 {is_table} WHERE name = '{OLD}';"
            );
        }
        Ok(objects.iter().skip(1).fold(
            format!("{script} DROP TABLE main.{OLD};"),
            |script, (_, sql)| script + sql + "\n;",
        ))
    }
}
