//! Lists tables and columns. This uses PRAGMA statements, since a user's table can take the name of
//! a function like `pragma_table_list`.

use cirrus_proto::Failure;

use super::session::Session;
use crate::text::ddl::quoted;

/// Returns the names of the database's tables that have one of these types: "table", "shadow",
/// "virtual" or "view".
pub(crate) fn tables(session: &Session<'_>, types: &[&str]) -> Result<Vec<String>, Failure> {
    let all: Vec<(String, String)> = session.rows("PRAGMA main.table_list", [], |row| {
        Ok((row.get(1)?, row.get(2)?))
    })?;
    Ok(all
        .into_iter()
        .filter(|(_, kind)| types.contains(&&kind[..]))
        .map(|(name, _)| name)
        .collect())
}

/// Returns the names of a table's columns, and whether each is hidden or generated. Empty if there
/// is no such table.
pub(crate) fn columns(session: &Session<'_>, table: &str) -> Result<Vec<(String, bool)>, Failure> {
    session.rows(
        &format!("PRAGMA main.table_xinfo({})", quoted(table)),
        [],
        |row| Ok((row.get(1)?, row.get(6)?)),
    )
}
