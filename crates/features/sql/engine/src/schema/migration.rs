//! Runs a migration as its tool would on a new connection. A plain one runs as SQLite's shell would
//! run its file.
//!
//! Each migration gets a new connection, so that the result does not depend on how many versions a
//! database has skipped.

use cirrus_proto::sql_tokens::quoted;
use cirrus_proto::v1::{SqlMigration, SqlMigrationFormat as Format};
use cirrus_proto::{Failure, Reason};

use super::alteration::{AlterColumn, without_foreign_keys};
use super::misreading::{self, EarlierPragmas, MisreadingCheck};
use crate::sqlite::authorizer::{CONNECTION_PRAGMAS, Mode};
use crate::sqlite::connection::set_last_insert_rowid;
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::session::Session;
use crate::text::ddl::begins_with;
use crate::text::{StatementKind, statements};

/// Drizzle cuts a file at this text, even where a statement has no semicolon.
pub(crate) const DRIZZLE_BREAKPOINT: &str = "--> statement-breakpoint";

/// Runs a migration, and leaves foreign keys off. `schema_has_foreign_keys` is the schema's setting
/// for requests.
pub(super) fn run(
    session: &Session<'_>,
    migration: &SqlMigration,
    schema_has_foreign_keys: bool,
    earlier_pragmas: &EarlierPragmas,
) -> Result<(), Failure> {
    session.enforce_foreign_keys(begins_with_foreign_keys(migration, schema_has_foreign_keys))?;

    let work = || run_in_its_transaction(session, migration, earlier_pragmas);
    let outcome = if may_have_double_quoted_strings(migration) {
        session.with_double_quotes(DoubleQuotes::NamesOrStrings, work)
    } else {
        work()
    };

    session.enforce_foreign_keys(false)?;
    outcome.map_err(|failure| misreading::mention_guess(migration, failure))?;
    reset_connection(session)
}

/// Whether foreign keys are on when a migration begins.
pub(super) fn begins_with_foreign_keys(
    migration: &SqlMigration,
    schema_has_foreign_keys: bool,
) -> bool {
    let default = match migration.format() {
        Format::Prisma | Format::Sqlx => true,
        Format::Unspecified | Format::Drizzle | Format::Diesel => false,
        // These take the application's address of the database, which has the setting.
        Format::Goose | Format::Dbmate | Format::GolangMigrate => schema_has_foreign_keys,
    };
    migration.foreign_keys.unwrap_or(default)
}

/// Whether the migration has double quotes, and its tool's build of SQLite takes them for a string
/// where no column has that name.
fn may_have_double_quoted_strings(migration: &SqlMigration) -> bool {
    let tool_allows_them = match migration.format() {
        Format::Unspecified | Format::Drizzle => false,
        // The files may be plain ones instead.
        Format::Sqlx => !migration.format_is_guessed,
        Format::Prisma
        | Format::Goose
        | Format::Dbmate
        | Format::Diesel
        | Format::GolangMigrate => true,
    };
    tool_allows_them && migration.sql.contains('"')
}

fn run_in_its_transaction(
    session: &Session<'_>,
    migration: &SqlMigration,
    earlier_pragmas: &EarlierPragmas,
) -> Result<(), Failure> {
    let check = MisreadingCheck::new(session, migration, earlier_pragmas);

    if !session.connection().is_autocommit() {
        run_in_callers_transaction(session, migration, check)
    } else if migration.in_transaction {
        session.transaction(|| run_statements(session, migration, check))
    } else {
        run_statements(session, migration, check)
    }
}

/// Runs a migration while the first step of a schema with DDL is tried. The transaction that can
/// take this try back is not the tool's: it must neither end, nor silence a pragma.
fn run_in_callers_transaction(
    session: &Session<'_>,
    migration: &SqlMigration,
    mut check: MisreadingCheck<'_, '_>,
) -> Result<(), Failure> {
    for sql in statements_of(migration) {
        let kind = StatementKind::of(sql);
        if matches!(kind, StatementKind::Commit | StatementKind::Rollback) {
            // A BEGIN before this would have failed.
            let problem = if migration.in_transaction {
                "the migration ends the migration tool's transaction, but depends on tables or \
                 columns that the schema's DDL adds; remove the COMMIT or ROLLBACK from the \
                 migration"
            } else {
                "the migration's BEGIN and COMMIT do not match; give each BEGIN exactly one COMMIT"
            };
            return Err(Failure::new(Reason::SqlInvalid, problem));
        }

        check.before_statement(sql)?;
        run_statement(session, migration, sql)?;

        if !migration.in_transaction
            && let Some(enforced) = misreading::foreign_keys_setting(sql)
        {
            session.enforce_foreign_keys(enforced)?;
            check.note_switch(enforced);
        }
    }
    Ok(())
}

/// Runs a migration's statements. They may begin and end transactions, if in the end one is open
/// just as at the start. To switch foreign keys, real files commit that of their tool, and begin
/// another for it to commit.
fn run_statements(
    session: &Session<'_>,
    migration: &SqlMigration,
    mut check: MisreadingCheck<'_, '_>,
) -> Result<(), Failure> {
    let was_autocommit = session.connection().is_autocommit();

    for sql in statements_of(migration) {
        check.before_statement(sql)?;
        run_statement(session, migration, sql)?;
    }

    if session.connection().is_autocommit() != was_autocommit {
        let problem = if migration.in_transaction {
            "the migration's BEGIN and COMMIT do not match: the migration ends the migration \
             tool's transaction without beginning a new transaction; remove the extra COMMIT, or \
             add a BEGIN after it"
        } else {
            "the migration's BEGIN and COMMIT do not match; give each BEGIN exactly one COMMIT"
        };
        return Err(Failure::new(Reason::SqlInvalid, problem));
    }
    Ok(())
}

fn statements_of(migration: &SqlMigration) -> Vec<&str> {
    if migration.format() == Format::Drizzle {
        let pieces = migration.sql.split(DRIZZLE_BREAKPOINT);
        pieces.flat_map(statements).collect()
    } else {
        statements(&migration.sql)
    }
}

fn run_statement(
    session: &Session<'_>,
    migration: &SqlMigration,
    sql: &str,
) -> Result<(), Failure> {
    if may_have_double_quoted_strings(migration) {
        misreading::check_copies_no_missing_column(session, sql)?;
    }
    if StatementKind::of(sql) == StatementKind::Vacuum {
        return session.vacuum();
    }

    // A plain file may be a copy of one from Drizzle Kit. That switches foreign keys on after the
    // first table that it rebuilds, which has no effect in the transaction of its own migrator.
    // Here, dropping the second table would delete all rows that refer to it.
    let is_plain = migration.format() == Format::Unspecified;
    if is_plain && begins_with(sql, "drop") {
        return without_foreign_keys(session, || session.batch(sql, Mode::Connection));
    }

    if let Some(alteration) = AlterColumn::parse(sql) {
        return alteration.run(session);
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
