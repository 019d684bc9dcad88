//! Writes a database as SQL text, like `.dump` in SQLite's shell.
//!
//! A virtual table is written as its row of the schema, and the tables behind it as ordinary ones.
//! Inserting its rows would not give the same table: a full-text index may have no content, or one
//! that has changed since.

use std::io::Write;

use anyhow::{Context as _, Result};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, MAIN_DB, Params, Row};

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
        let mut connection = Connection::open_in_memory()?;
        // SQLite ignores the CHECK constraints of a read-only database.
        connection.deserialize_read_exact(MAIN_DB, file, file.len(), false)?;
        let name: String = connection.pragma_query_value(None, "encoding", |row| row.get(0))?;
        let encoding = match name.as_str() {
            "UTF-8" => Encoding::Utf8,
            _ => {
                writeln!(out, "PRAGMA encoding='{name}';")?;
                Encoding::Utf16 {
                    big_endian: name.ends_with("be"),
                }
            }
        };
        Dump {
            connection: &connection,
            encoding,
            out,
        }
        .database()?;
    }
    match migration {
        0 => writeln!(out, "COMMIT;")?,
        _ => writeln!(out, "COMMIT {MIGRATION_COMMENT} {migration} */;")?,
    }
    Ok(out.flush()?)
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

impl Dump<'_> {
    fn database(&mut self) -> Result<()> {
        for pragma in ["application_id", "user_version"] {
            let value: i64 = self
                .connection
                .pragma_query_value(None, pragma, |row| row.get(0))?;
            if value != 0 {
                writeln!(self.out, "PRAGMA {pragma}={value};")?;
            }
        }
        // Triggers come after the rows, so that they do not fire.
        let objects = "SELECT type, name, type = 'table' AND rootpage = 0, sql, CAST(sql AS BLOB) \
                       FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY type <> 'table', type = \
                       'trigger', rowid";
        let objects = self.ask(objects, [], |row| {
            let lossy = |column| {
                row.get_ref(column).map(|text| {
                    String::from_utf8_lossy(text.as_bytes().unwrap_or_default()).into_owned()
                })
            };
            Ok(Object {
                kind: row.get(0)?,
                name: lossy(1)?,
                is_virtual: row.get(2)?,
                sql: lossy(3)?,
                stored_sql: row.get(4)?,
            })
        })?;
        let (internal, objects): (Vec<_>, Vec<_>) = objects
            .into_iter()
            .partition(|one| one.name.starts_with("sqlite_"));
        let (tables, others): (Vec<_>, Vec<_>) =
            objects.into_iter().partition(|one| one.kind == "table");
        let (virtual_tables, tables): (Vec<_>, Vec<_>) =
            tables.into_iter().partition(|one| one.is_virtual);
        let mut counts_rowids = false;
        for table in &tables {
            counts_rowids |= self
                .table(table)
                .with_context(|| format!("table {}", table.name))?;
        }
        for table in &virtual_tables {
            let name = string(&table.name);
            let sql = literals::text(&table.stored_sql, self.encoding);
            let columns = "type,name,tbl_name,rootpage,sql";
            self.change_schema(&format!(
                "INSERT INTO sqlite_master({columns}) VALUES('table',{name},{name},0,{sql})"
            ))?;
        }
        if counts_rowids {
            writeln!(self.out, "DELETE FROM sqlite_sequence;")?;
            self.rows("sqlite_sequence", None)?;
        }
        others.iter().try_for_each(|object| self.create(object))?;
        // Statistics decide in which order a query finds its rows. The first ANALYZE creates their
        // table, and the second reads it.
        if internal.iter().any(|table| table.name == "sqlite_stat1") {
            writeln!(self.out, "ANALYZE sqlite_master;")?;
            self.rows("sqlite_stat1", None)?;
            writeln!(self.out, "ANALYZE sqlite_master;")?;
        }
        Ok(())
    }

    /// Returns whether the table has AUTOINCREMENT.
    fn table(&mut self, table: &Object) -> Result<bool> {
        let name = table.name.as_str();
        self.create(table)?;
        let keys = self.names("table_xinfo", name, |row| row.get("pk"))?;
        // Every primary key has an index, except one that is another name for the rowid.
        let key_index = self.names("index_list", name, |row| {
            Ok(row.get::<_, String>("origin")? == "pk")
        })?;
        let alias = keys.first().filter(|_| key_index.is_empty());
        let columns = self.names("table_xinfo", name, |_| Ok(true))?;
        let without_rowid = !self
            .names("table_list", name, |row| row.get("wr"))?
            .is_empty();
        // If columns have taken all three names, no statement can see the rowids.
        let is_free = |rowid: &&str| {
            !columns
                .iter()
                .any(|column| column.eq_ignore_ascii_case(rowid))
        };
        let rowid = ["rowid", "_rowid_", "oid"]
            .into_iter()
            .find(is_free)
            .filter(|_| alias.is_none() && !without_rowid);
        let breaks_checks = self.breaks_checks(table)?;
        if breaks_checks {
            writeln!(self.out, "PRAGMA ignore_check_constraints=ON;")?;
        }
        self.rows(name, rowid)?;
        if breaks_checks {
            writeln!(self.out, "PRAGMA ignore_check_constraints=OFF;")?;
        }
        let Some(alias) = alias else { return Ok(false) };
        let (.., autoincrement) = self
            .connection
            .column_metadata(None, name, alias.as_str())?;
        Ok(autoincrement)
    }

    /// Whether the table has rows from a time when its CHECK constraints were ignored.
    fn breaks_checks(&self, table: &Object) -> Result<bool> {
        if !table.sql.to_ascii_uppercase().contains("CHECK") {
            return Ok(false);
        }
        let findings = self.ask(
            &format!("PRAGMA quick_check({})", string(&table.name)),
            [],
            |row| row.get::<_, String>(0),
        )?;
        Ok(findings
            .iter()
            .any(|finding| finding.starts_with("CHECK constraint failed")))
    }

    fn create(&mut self, object: &Object) -> Result<()> {
        let Object {
            kind, name, sql, ..
        } = object;
        // The text may end in a comment.
        let end = [";", "\n;", "*/;"]
            .into_iter()
            .find(|end| cirrus_sql::text::split(&format!("{sql}{end}")).1.is_empty());
        writeln!(
            self.out,
            "{sql}{}",
            end.with_context(|| format!("the statement of {name} has no end"))?
        )?;
        // Its strings may have lost invalid bytes, and SQLite's shell drops carriage returns at the
        // ends of lines.
        if sql.contains('\'') && (sql.contains('\u{fffd}') || sql.contains("\r\n")) {
            let exact = literals::text(&object.stored_sql, self.encoding);
            let name = string(name);
            self.change_schema(&format!(
                "UPDATE sqlite_master SET sql={exact} WHERE type='{kind}' AND name={name}"
            ))?;
            if kind == "index" {
                writeln!(self.out, "REINDEX {name};")?;
            }
        }
        Ok(())
    }

    fn change_schema(&mut self, sql: &str) -> Result<()> {
        Ok(writeln!(
            self.out,
            "PRAGMA writable_schema=ON;\n{sql};\nPRAGMA writable_schema=RESET;"
        )?)
    }

    fn rows(&mut self, table: &str, rowid: Option<&str>) -> Result<()> {
        // Values cannot be inserted into generated columns, so leave these out.
        let columns = self.names("table_xinfo", table, |row| {
            Ok(!row.get::<_, bool>("hidden")?)
        })?;
        let names: Vec<String> = rowid
            .map(str::to_owned)
            .into_iter()
            .chain(columns.iter().map(|name| quoted(name)))
            .collect();
        // Reading UTF-16 as text would convert it, and lose what is not valid. So text is read as a
        // blob, and a blob as its literal.
        let value = |name| {
            format!(
                "CASE typeof({name}) WHEN 'text' THEN CAST({name} AS BLOB) WHEN 'blob' THEN \
                 quote({name}) ELSE {name} END"
            )
        };
        let values = names.iter().map(value).collect::<Vec<_>>().join(",");
        let table = quoted(table);
        let columns = names.join(",");
        let mut found = self
            .connection
            .prepare(&format!("SELECT {values} FROM {table} NOT INDEXED"))?;
        let mut found = found.query([])?;
        while let Some(row) = found.next()? {
            let literal = |column| {
                Ok(match row.get_ref(column)? {
                    ValueRef::Null => "NULL".to_owned(),
                    ValueRef::Integer(integer) => integer.to_string(),
                    ValueRef::Real(real) => literals::real(real),
                    ValueRef::Blob(text) => literals::text(text, self.encoding),
                    ValueRef::Text(blob) => String::from_utf8_lossy(blob).into_owned(),
                })
            };
            let values = (0..names.len()).map(literal).collect::<Result<Vec<_>>>()?;
            writeln!(
                self.out,
                "INSERT INTO {table}({columns}) VALUES({});",
                values.join(",")
            )?;
        }
        Ok(())
    }

    /// Returns the names in some rows of a pragma. A user's table could take the name of a function
    /// like `pragma_table_list`.
    fn names(
        &self,
        pragma: &str,
        table: &str,
        is_wanted: fn(&Row<'_>) -> rusqlite::Result<bool>,
    ) -> Result<Vec<String>> {
        let rows = self.ask(&format!("PRAGMA {pragma}({})", string(table)), [], |row| {
            is_wanted(row)?.then(|| row.get("name")).transpose()
        })?;
        Ok(rows.into_iter().flatten().collect())
    }

    fn ask<T>(
        &self,
        sql: &str,
        parameters: impl Params,
        row: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        Ok(self
            .connection
            .prepare(sql)?
            .query_map(parameters, row)?
            .collect::<rusqlite::Result<_>>()?)
    }
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn string(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
