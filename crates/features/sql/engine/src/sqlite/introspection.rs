//! Lists tables and columns. This uses PRAGMA statements, since a user's table can take the name of
//! a function like `pragma_table_list`.

use cirrus_proto::Failure;
use cirrus_proto::sql_tokens::quoted;

use super::session::Session;

/// The actions of a foreign key that change the rows which refer to a deleted row. With the others,
/// SQLite itself refuses to drop the table.
const CHANGING_ACTIONS: &[&str] = &["CASCADE", "SET NULL", "SET DEFAULT"];

/// A column of a table.
pub(crate) struct TableColumn {
    pub(crate) name: String,
    /// The type in its definition; empty if there is none.
    pub(crate) declared_type: String,
    /// Whether the column is hidden or generated.
    pub(crate) is_hidden: bool,
}

/// One column of a foreign key.
pub(crate) struct KeyColumn {
    /// Tells the foreign keys of one table apart.
    pub(crate) key_id: i64,
    pub(crate) parent_table: String,
    pub(crate) name: String,
    pub(crate) on_delete: String,
}

impl KeyColumn {
    /// Whether deleting a row of the parent deletes or changes the rows that refer to it.
    pub(crate) fn deletion_changes_child(&self) -> bool {
        CHANGING_ACTIONS.contains(&self.on_delete.as_str())
    }
}

/// Returns the names of the database's tables that have one of these types: "table", "shadow",
/// "virtual" or "view".
pub(crate) fn tables(session: &Session<'_>, types: &[&str]) -> Result<Vec<String>, Failure> {
    // The pragma's rows begin with `schema, name, type`.
    let listed: Vec<(String, String)> = session.rows("PRAGMA main.table_list", [], |row| {
        Ok((row.get(1)?, row.get(2)?))
    })?;

    let mut names = Vec::new();
    for (name, kind) in listed {
        if types.contains(&kind.as_str()) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns a table's columns. Empty if there is no such table.
pub(crate) fn columns(session: &Session<'_>, table: &str) -> Result<Vec<TableColumn>, Failure> {
    // The pragma's rows are `cid, name, type, notnull, dflt_value, pk, hidden`.
    let pragma = format!("PRAGMA main.table_xinfo({})", quoted(table));
    session.rows(&pragma, [], |row| {
        Ok(TableColumn {
            name: row.get(1)?,
            declared_type: row.get(2)?,
            is_hidden: row.get(6)?,
        })
    })
}

/// Returns the columns of all foreign keys of a table.
pub(crate) fn key_columns(session: &Session<'_>, table: &str) -> Result<Vec<KeyColumn>, Failure> {
    // The pragma's rows begin with `id, seq, table, from, to, on_update, on_delete`.
    let pragma = format!("PRAGMA main.foreign_key_list({})", quoted(table));
    session.rows(&pragma, [], |row| {
        Ok(KeyColumn {
            key_id: row.get(0)?,
            parent_table: row.get(2)?,
            name: row.get(3)?,
            on_delete: row.get(6)?,
        })
    })
}

pub(crate) fn has_table(session: &Session<'_>, table: &str) -> Result<bool, Failure> {
    Ok(!columns(session, table)?.is_empty())
}
