//! The functions that this crate adds to SQLite's own.

#[cfg(test)]
mod catalog;
mod percentile;
mod randomness;

use std::cell::Cell;

use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, Result};

/// Defines the functions on a connection.
pub(crate) fn define(connection: &Connection) -> Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8
        | FunctionFlags::SQLITE_DETERMINISTIC
        | FunctionFlags::SQLITE_INNOCUOUS;
    percentile::define(connection, flags)?;
    randomness::install(connection)
}

/// Formats a number as SQLite does.
pub(crate) fn real_as_text(real: f64) -> Result<String> {
    thread_local!(static EMPTY: Cell<Option<Connection>> = const { Cell::new(None) });

    // It is taken out, so that work which is aborted leaves no broken connection behind.
    let connection = match EMPTY.take() {
        Some(connection) => connection,
        None => Connection::open_in_memory()?,
    };
    let text: String = connection
        .prepare_cached("SELECT CAST(?1 AS TEXT)")?
        .query_row([real], |row| row.get(0))?;
    EMPTY.set(Some(connection));
    Ok(text)
}
