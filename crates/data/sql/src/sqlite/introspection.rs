//! Lists tables and columns. This uses PRAGMA statements, since a user's table can take the name of
//! a function like `pragma_table_list`.

use cirrus_proto::Failure;

use super::session::Session;
use crate::text::ddl::quoted;

/// A column of a table.
pub(crate) struct TableColumn {
    pub(crate) name: String,
    /// Whether the column is hidden or generated.
    pub(crate) is_hidden: bool,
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
            is_hidden: row.get(6)?,
        })
    })
}

pub(crate) fn has_table(session: &Session<'_>, table: &str) -> Result<bool, Failure> {
    Ok(!columns(session, table)?.is_empty())
}
