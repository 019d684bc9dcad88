//! Runs a migration as SQLite's shell would run its file on a new connection.

use cirrus_proto::{Failure, Reason};

use super::alteration::{self, without_foreign_keys};
use crate::sqlite::authorizer::{CONNECTION_PRAGMAS, Mode};
use crate::sqlite::connection::set_last_insert_rowid;
use crate::sqlite::session::Session;
use crate::text::ddl::{first_word, quoted};
use crate::text::{StatementKind, statements};

/// Runs a migration's statements. It may have transactions of its own, but must end them.
pub(super) fn run(session: &Session<'_>, script: &str) -> Result<(), Failure> {
    let was_autocommit = session.connection().is_autocommit();
    for sql in statements(script) {
        run_statement(session, sql)?;
    }

    if session.connection().is_autocommit() != was_autocommit {
        return Err(Failure::new(
            Reason::SqlInvalid,
            "its BEGIN and COMMIT do not match",
        ));
    }
    reset_connection(session)
}

fn run_statement(session: &Session<'_>, sql: &str) -> Result<(), Failure> {
    if StatementKind::of(sql) == StatementKind::Vacuum {
        return session.vacuum();
    }

    // Drizzle Kit switches foreign keys on after the first table that it rebuilds, and its own
    // migrator ignores that. Dropping the second table would delete all rows that refer to it.
    if first_word(sql).eq_ignore_ascii_case("drop") {
        return without_foreign_keys(session, || session.batch(sql, Mode::Connection));
    }

    let has_run = alteration::run(session, sql)?;
    if has_run {
        return Ok(());
    }
    session.batch(sql, Mode::Connection)
}

/// Undoes what a migration has left on the connection, since the next one must not depend on
/// whether it runs in the same upgrade.
fn reset_connection(session: &Session<'_>) -> Result<(), Failure> {
    for name in CONNECTION_PRAGMAS {
        session.internal(&format!("PRAGMA {name} = 0"))?;
    }

    let sql = "SELECT type, name FROM temp.sqlite_schema WHERE name NOT GLOB 'sqlite_*'";
    let temporary_objects: Vec<(String, String)> =
        session.rows(sql, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
    for (kind, name) in temporary_objects {
        // An index or a trigger may have gone with its table.
        session.internal(&format!("DROP {kind} IF EXISTS temp.{}", quoted(&name)))?;
    }

    set_last_insert_rowid(session.connection(), 0);
    Ok(())
}
