//! Runs a migration as SQLite's shell would run its file on a new connection.

use cirrus_proto::{Failure, Reason};

use super::alteration::{self, without_foreign_keys};
use crate::sqlite::authorizer::{CONNECTION_PRAGMAS, Mode};
use crate::sqlite::connection::set_last_insert_rowid;
use crate::sqlite::session::Session;
use crate::text::ddl::{first_word, quoted};
use crate::text::{StatementKind, statements};

pub(super) fn run(session: &Session<'_>, script: &str) -> Result<(), Failure> {
    let was_autocommit = session.connection().is_autocommit();
    for sql in statements(script) {
        if StatementKind::of(sql) == StatementKind::Vacuum {
            session.vacuum()?;
        } else if first_word(sql).eq_ignore_ascii_case("drop") {
            // Drizzle Kit switches foreign keys on after the first table that it rebuilds, and its
            // own migrator ignores that. Dropping the second table would delete all rows that refer
            // to it.
            without_foreign_keys(session, || session.batch(sql, Mode::Connection))?;
        } else if !alteration::run(session, sql)? {
            session.batch(sql, Mode::Connection)?;
        }
    }
    if session.connection().is_autocommit() != was_autocommit {
        return Err(Failure::new(
            Reason::SqlInvalid,
            "its BEGIN and COMMIT do not match",
        ));
    }
    reset_connection(session)
}

/// The next migration must not depend on whether it runs in the same upgrade.
fn reset_connection(session: &Session<'_>) -> Result<(), Failure> {
    for name in CONNECTION_PRAGMAS {
        session.internal(&format!("PRAGMA {name} = 0"))?;
    }
    let temporary = "SELECT type, name FROM temp.sqlite_schema WHERE name NOT GLOB 'sqlite_*'";
    for (kind, name) in session.rows(temporary, [], |row| {
        Ok((row.get::<_, String>(0)?, row.get::<_, String>(1)?))
    })? {
        session.internal(&format!("DROP {kind} IF EXISTS temp.{}", quoted(&name)))?;
    }
    set_last_insert_rowid(session.connection(), 0);
    Ok(())
}
