//! Writes a database as SQL text, like `.dump` in SQLite's shell.
//!
//! A virtual table is written as its row of the schema, and the tables behind it as ordinary ones.
//! Inserting its rows would not give the same table: a full-text index may have no content, or one
//! that has changed since.

use std::io::Write;

use anyhow::{Context as _, Result};
use cirrus_proto::sql_tokens::quoted;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, MAIN_DB, Row};

use super::literals::{self, Encoding};

/// Begins a comment in the dump's COMMIT with the number of the last migration that the database
/// has had.
pub(super) const MIGRATION_COMMENT: &str = "/* last migration:";

/// Writes the statements that recreate the database that `file` contains.
pub(super) fn dump(file: &[u8], migration: u64, out: &mut dyn Write) -> Result<()> {
    cirrus_guarded_stack::run(|| write_statements(file, migration, out))
}

fn write_statements(file: &[u8], migration: u64, out: &mut dyn Write) -> Result<()> {
    // SQLite's shell recognises a dump by exactly these two lines, and only then lets it write to
    // the schema.
    writeln!(out, "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;")?;
    if !file.is_empty() {
        write_contents(file, out)?;
    }
    match migration {
        0 => writeln!(out, "COMMIT;")?,
        _ => writeln!(out, "COMMIT {MIGRATION_COMMENT} {migration} */;")?,
    }
    Ok(out.flush()?)
}

/// Writes the statements between BEGIN and COMMIT.
fn write_contents(file: &[u8], out: &mut dyn Write) -> Result<()> {
    // Open the copy as writable. SQLite ignores the CHECK constraints of a read-only database, so
    // `breaks_checks` would find no violations.
    let read_only = false;
    let mut connection = Connection::open_in_memory()?;
    connection.deserialize_read_exact(MAIN_DB, file, file.len(), read_only)?;

    let encoding_name: String =
        connection.pragma_query_value(None, "encoding", |row| row.get(0))?;
    let encoding = match encoding_name.as_str() {
        "UTF-8" => Encoding::Utf8,
        "UTF-16be" => Encoding::Utf16Be,
        _ => Encoding::Utf16Le,
    };
    if encoding != Encoding::Utf8 {
        writeln!(out, "PRAGMA encoding='{encoding_name}';")?;
    }

    let mut dump = Dump {
        connection: &connection,
        encoding,
        out,
    };
    dump.write_database()
}

struct Dump<'a> {
    connection: &'a Connection,
    encoding: Encoding,
    out: &'a mut dyn Write,
}

/// A row of the schema.
struct Object {
    kind: String,
    name: String,
    is_virtual: bool,
    /// The statement that created the object, with U+FFFD for invalid bytes.
    sql: String,
    /// The same as it is stored.
    stored_sql: Vec<u8>,
}

/// The objects of a schema, grouped by how they are written.
#[derive(Default)]
struct Objects {
    /// SQLite's own tables, which no statement may create.
    internal: Vec<Object>,
    tables: Vec<Object>,
    virtual_tables: Vec<Object>,
    /// Indexes and views, and then triggers.
    others: Vec<Object>,
}

impl Dump<'_> {
    fn write_database(&mut self) -> Result<()> {
        self.write_header_pragmas()?;
        let objects = self.read_objects()?;

        let mut has_autoincrement = false;
        for table in &objects.tables {
            has_autoincrement |= self
                .write_table(table)
                .with_context(|| format!("table {}", table.name))?;
        }
        for table in &objects.virtual_tables {
            self.write_virtual_table(table)?;
        }

        // Inserting the rows has set the counters of AUTOINCREMENT, but the original's may differ.
        if has_autoincrement {
            writeln!(self.out, "DELETE FROM sqlite_sequence;")?;
            self.write_rows("sqlite_sequence", None)?;
        }

        // Triggers come after the rows, so that they do not fire.
        for object in &objects.others {
            self.write_create(object)?;
        }

        // Statistics decide in which order a query finds its rows. The first ANALYZE creates their
        // table, and the second reads it.
        let has_statistics = objects
            .internal
            .iter()
            .any(|table| table.name == "sqlite_stat1");
        if has_statistics {
            writeln!(self.out, "ANALYZE sqlite_master;")?;
            self.write_rows("sqlite_stat1", None)?;
            writeln!(self.out, "ANALYZE sqlite_master;")?;
        }
        Ok(())
    }

    /// Writes the numbers that an application has set in the file's header. Their default is 0.
    fn write_header_pragmas(&mut self) -> Result<()> {
        for pragma in ["application_id", "user_version"] {
            let value: i64 = self
                .connection
                .pragma_query_value(None, pragma, |row| row.get(0))?;
            if value != 0 {
                writeln!(self.out, "PRAGMA {pragma}={value};")?;
            }
        }
        Ok(())
    }

    fn read_objects(&self) -> Result<Objects> {
        let sql = "SELECT type, name, type = 'table' AND rootpage = 0, sql, CAST(sql AS BLOB) \
                   FROM sqlite_schema WHERE sql IS NOT NULL \
                   ORDER BY type <> 'table', type = 'trigger', rowid";
        let listed = self.query(sql, |row| {
            Ok(Object {
                kind: row.get(0)?,
                name: lossy_text(row, 1)?,
                is_virtual: row.get(2)?,
                sql: lossy_text(row, 3)?,
                stored_sql: row.get(4)?,
            })
        })?;

        let mut objects = Objects::default();
        for object in listed {
            if object.name.starts_with("sqlite_") {
                objects.internal.push(object);
            } else if object.kind != "table" {
                objects.others.push(object);
            } else if object.is_virtual {
                objects.virtual_tables.push(object);
            } else {
                objects.tables.push(object);
            }
        }
        Ok(objects)
    }

    fn write_virtual_table(&mut self, table: &Object) -> Result<()> {
        let name = string(&table.name);
        let sql = literals::text(&table.stored_sql, self.encoding);
        let columns = "type,name,tbl_name,rootpage,sql";
        self.write_schema_change(&format!(
            "INSERT INTO sqlite_master({columns}) VALUES('table',{name},{name},0,{sql})"
        ))
    }

    /// Writes a table and its rows. Returns whether it has AUTOINCREMENT.
    fn write_table(&mut self, table: &Object) -> Result<bool> {
        let name = table.name.as_str();
        self.write_create(table)?;

        // The rowids are written as an extra column, unless one of the table's columns has them.
        let rowid_column = self.rowid_column(name)?;
        let rowid_name = self.rowid_name(name)?;
        let extra_column = match rowid_column {
            Some(_) => None,
            None => rowid_name,
        };

        let breaks_checks = self.breaks_checks(table)?;
        if breaks_checks {
            writeln!(self.out, "PRAGMA ignore_check_constraints=ON;")?;
        }
        self.write_rows(name, extra_column)?;
        if breaks_checks {
            writeln!(self.out, "PRAGMA ignore_check_constraints=OFF;")?;
        }

        // Only the column with the rowids can have AUTOINCREMENT.
        let Some(column) = rowid_column else {
            return Ok(false);
        };
        let (.., autoincrement) = self
            .connection
            .column_metadata(None, name, column.as_str())?;
        Ok(autoincrement)
    }

    /// Returns the table's column that is another name for the rowid, if it has one.
    fn rowid_column(&self, table: &str) -> Result<Option<String>> {
        let key_columns = self.names("table_xinfo", table, |row| row.get("pk"))?;
        let key_indexes = self.names("index_list", table, |row| {
            Ok(row.get::<_, String>("origin")? == "pk")
        })?;

        // Every primary key has an index, except one that is another name for the rowid.
        if !key_indexes.is_empty() {
            return Ok(None);
        }
        Ok(key_columns.into_iter().next())
    }

    /// Returns one of SQLite's own names for the rowid that works in this table.
    fn rowid_name(&self, table: &str) -> Result<Option<&'static str>> {
        let columns = self.names("table_xinfo", table, |_| Ok(true))?;
        // The column `wr` says whether a table is WITHOUT ROWID.
        let without_rowid = self.names("table_list", table, |row| row.get("wr"))?;
        if !without_rowid.is_empty() {
            return Ok(None);
        }

        // If columns have taken all three names, no statement can see the rowids.
        for name in ["rowid", "_rowid_", "oid"] {
            let is_taken = columns
                .iter()
                .any(|column| column.eq_ignore_ascii_case(name));
            if !is_taken {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Whether the table has rows from a time when its CHECK constraints were ignored.
    fn breaks_checks(&self, table: &Object) -> Result<bool> {
        if !table.sql.to_ascii_uppercase().contains("CHECK") {
            return Ok(false);
        }

        let check = format!("PRAGMA quick_check({})", string(&table.name));
        let findings = self.query(&check, |row| row.get::<_, String>(0))?;
        Ok(findings
            .iter()
            .any(|finding| finding.starts_with("CHECK constraint failed")))
    }

    /// Writes the statement that creates an object.
    fn write_create(&mut self, object: &Object) -> Result<()> {
        let Object {
            kind, name, sql, ..
        } = object;
        let terminator = terminator(sql).with_context(|| {
            format!("cannot dump {name}, because its CREATE statement is not complete SQL")
        })?;
        writeln!(self.out, "{sql}{terminator}")?;

        // The statement above may not reproduce its string literals exactly: invalid bytes were
        // replaced, and SQLite's shell drops carriage returns at the ends of lines. In that case,
        // also write an UPDATE that puts the exact text into the schema.
        let has_strings = sql.contains('\'');
        let may_be_inexact = sql.contains('\u{fffd}') || sql.contains("\r\n");
        if has_strings && may_be_inexact {
            let exact = literals::text(&object.stored_sql, self.encoding);
            let name_literal = string(name);
            self.write_schema_change(&format!(
                "UPDATE sqlite_master SET sql={exact} WHERE type='{kind}' AND name={name_literal}"
            ))?;
            if kind == "index" {
                writeln!(self.out, "REINDEX {name_literal};")?;
            }
        }
        Ok(())
    }

    fn write_schema_change(&mut self, sql: &str) -> Result<()> {
        Ok(writeln!(
            self.out,
            "PRAGMA writable_schema=ON;\n{sql};\nPRAGMA writable_schema=RESET;"
        )?)
    }

    /// Writes an INSERT for each row of a table. `rowid` names an extra column with its rowid.
    fn write_rows(&mut self, table: &str, rowid: Option<&str>) -> Result<()> {
        // Values cannot be inserted into generated columns, so leave these out.
        let ordinary_columns = self.names("table_xinfo", table, |row| {
            Ok(!row.get::<_, bool>("hidden")?)
        })?;
        let mut columns = Vec::new();
        if let Some(rowid) = rowid {
            columns.push(rowid.to_owned());
        }
        columns.extend(ordinary_columns.iter().map(|name| quoted(name)));

        let quoted_table = quoted(table);
        let column_list = columns.join(",");
        let selected: Vec<String> = columns.iter().map(|name| select_exactly(name)).collect();
        let mut select = self.connection.prepare(&format!(
            "SELECT {} FROM {quoted_table} NOT INDEXED",
            selected.join(",")
        ))?;

        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let mut values = Vec::new();
            for index in 0..columns.len() {
                values.push(literal(row.get_ref(index)?, self.encoding));
            }
            writeln!(
                self.out,
                "INSERT INTO {quoted_table}({column_list}) VALUES({});",
                values.join(",")
            )?;
        }
        Ok(())
    }

    /// Runs a pragma about a table, and returns the column `name` of the rows that are wanted.
    fn names(
        &self,
        pragma: &str,
        table: &str,
        is_wanted: fn(&Row<'_>) -> rusqlite::Result<bool>,
    ) -> Result<Vec<String>> {
        // This is no SELECT from a function like `pragma_table_list`, since a user's table could
        // take that name.
        let mut names = Vec::new();
        self.connection.pragma(None, pragma, table, |row| {
            if is_wanted(row)? {
                names.push(row.get("name")?);
            }
            Ok(())
        })?;
        Ok(names)
    }

    fn query<T>(
        &self,
        sql: &str,
        convert: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        let mut statement = self.connection.prepare(sql)?;
        let rows = statement.query_map([], convert)?;
        Ok(rows.collect::<rusqlite::Result<_>>()?)
    }
}

/// Reads a column as text, with U+FFFD for invalid bytes.
fn lossy_text(row: &Row<'_>, column: usize) -> rusqlite::Result<String> {
    let value = row.get_ref(column)?;
    let bytes = value.as_bytes().unwrap_or_default();
    Ok(String::from_utf8_lossy(bytes).into_owned())
}

/// Returns the text that ends a statement. A semicolon is not enough if it ends in a comment.
fn terminator(sql: &str) -> Option<&'static str> {
    for terminator in [";", "\n;", "*/;"] {
        let terminated = format!("{sql}{terminator}");
        let (_statements, unfinished) = cirrus_sql::text::split(&terminated);
        if unfinished.is_empty() {
            return Some(terminator);
        }
    }
    None
}

/// Returns the expression with which a column is read. Reading UTF-16 as text would convert it, and
/// lose what is not valid. So text is read as a blob, and a blob as the text of its literal.
fn select_exactly(column: &str) -> String {
    format!(
        "CASE typeof({column}) WHEN 'text' THEN CAST({column} AS BLOB) WHEN 'blob' THEN \
         quote({column}) ELSE {column} END"
    )
}

/// Returns the literal of a value that [`select_exactly`] has read, which swaps text and blobs.
fn literal(value: ValueRef<'_>, encoding: Encoding) -> String {
    match value {
        ValueRef::Null => "NULL".to_owned(),
        ValueRef::Integer(integer) => integer.to_string(),
        ValueRef::Real(real) => literals::real(real),
        ValueRef::Blob(stored_text) => literals::text(stored_text, encoding),
        ValueRef::Text(blob_literal) => String::from_utf8_lossy(blob_literal).into_owned(),
    }
}

/// Quotes text as a string.
fn string(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
