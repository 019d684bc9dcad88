//! What a client's connection remembers, and how its statements change that. Each of its
//! transactions may get another connection to SQLite, to which this is carried over.

use std::time::Duration;

use cirrus_proto::v1::SqlConnection;
use cirrus_proto::{Failure, Reason};
use rusqlite::backup::Backup;
use rusqlite::{Connection, TEMP_DB};

use super::plan::{Plan, StatementOutcome};
use crate::limits::size::{Intent, SizeLimit};
use crate::sqlite::authorizer::CONNECTION_PRAGMAS;
use crate::sqlite::connection::{OwnedConnection, set_change_counts, set_last_insert_rowid};
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::session::Session;
use crate::statement::Statement;
use crate::text::StatementKind;

const FOREIGN_KEYS: &str = "foreign_keys";
const BUSY_TIMEOUT: &str = "busy_timeout";

/// The value that `rusqlite` gives a new connection. It has no effect, since SQLite never waits.
const DEFAULT_BUSY_TIMEOUT_MS: i64 = 5000;

/// Makes one step of a backup copy everything.
const ALL_PAGES: i32 = -1;

/// A connection's temporary tables, views and triggers, between two transactions.
pub struct TemporaryTables {
    pub(super) connection: OwnedConnection,
    /// The memory that they take, in bytes.
    pub held_bytes: usize,
}

impl TemporaryTables {
    pub(super) fn copy_to(&self, next: &mut Connection) -> rusqlite::Result<()> {
        let backup = Backup::new_with_names(&self.connection, TEMP_DB, next, TEMP_DB)?;
        backup.step(ALL_PAGES)?;
        Ok(())
    }
}

/// The state of a client's connection, while one of its transactions runs.
#[derive(Default)]
pub(crate) struct ConnectionState {
    /// What the client carries to its next transaction.
    pub(crate) remembered: SqlConnection,
    /// Whether there are temporary objects, apart from what an open transaction has done.
    pub(super) has_temporary: bool,
    /// Whether a temporary object was carried over or created. Otherwise nobody looks for any.
    may_have_temporary: bool,
    /// Whether foreign keys are on unless the client has set the pragma.
    default_foreign_keys: bool,
    /// The limit for the transaction, if it may write.
    size_limit: Option<SizeLimit>,
    /// What the statements of the transaction have asked for so far.
    intent: Intent,
    /// Whether SQLite has committed more pages than the database may have.
    pub(super) is_oversized: bool,
}

/// Whether a client has left all pragmas alone that would stay behind on a connection to SQLite.
/// The other two do not, since each transaction sets them.
pub(crate) fn has_default_pragmas(remembered: &SqlConnection) -> bool {
    let is_harmless = |(name, value): (&String, &i64)| match name.as_str() {
        FOREIGN_KEYS | BUSY_TIMEOUT => true,
        name => *value == 0 && CONNECTION_PRAGMAS.contains(&name),
    };
    remembered.pragmas.iter().all(is_harmless)
}

impl ConnectionState {
    /// Carries what a client's connection remembers over to a connection to SQLite. That may have
    /// served other clients, if they had [default pragmas](has_default_pragmas).
    pub(crate) fn restore(
        session: &Session<'_>,
        remembered: &SqlConnection,
        default_foreign_keys: bool,
        has_temporary: bool,
    ) -> Result<Self, Failure> {
        // The connection's last request may have allowed double-quoted strings.
        session.set_double_quotes(DoubleQuotes::Names)?;
        restore_pragmas(session, remembered, default_foreign_keys)?;
        set_last_insert_rowid(session.connection(), remembered.last_insert_rowid);

        Ok(ConnectionState {
            remembered: remembered.clone(),
            has_temporary,
            may_have_temporary: has_temporary,
            default_foreign_keys,
            ..ConnectionState::default()
        })
    }

    /// Runs one of the client's statements, and notes what it leaves.
    pub(crate) fn run(
        &mut self,
        session: &Session<'_>,
        statement: &Statement,
        read_only: bool,
    ) -> StatementOutcome {
        let sql = &statement.sql;
        if session.connection().is_autocommit() {
            self.size_limit = None;
            self.intent = Intent::default();
        }

        let kind = StatementKind::of(sql);
        let plan = if read_only {
            Plan::for_reader(sql, kind)
        } else {
            self.prepare_to_write(session, sql)?;
            Plan::for_writer(sql, kind, &self.remembered)
        };
        let rebuilds_table = matches!(plan, Plan::Alter(_));
        self.restore_change_counts(session);
        let outcome = plan.run(session, statement);
        if rebuilds_table {
            // It has only copied rows for its own purposes.
            self.restore_change_counts(session);
        }

        // A statement that has failed may have changed the connection's state, too.
        let updated = self.update(session);

        let result = outcome?;
        updated?;
        self.check_size(session)?;
        Ok(result)
    }

    fn restore_change_counts(&self, session: &Session<'_>) {
        let remembered = &self.remembered;
        set_change_counts(
            session.connection(),
            remembered.changes,
            remembered.total_changes,
        );
    }

    /// Notes what the size of the database will be checked against.
    fn prepare_to_write(&mut self, session: &Session<'_>, sql: &str) -> Result<(), Failure> {
        self.intent = self.intent.after(sql);
        if self.size_limit.is_none() {
            self.size_limit = Some(SizeLimit::for_transaction(session)?);
        }
        Ok(())
    }

    /// Checks the size of the database, if a transaction that may write has just ended.
    fn check_size(&mut self, session: &Session<'_>) -> Result<(), Failure> {
        let Some(size_limit) = self.size_limit else {
            return Ok(());
        };
        if !session.connection().is_autocommit() {
            return Ok(());
        }

        let checked = size_limit.check(session, || self.intent);
        self.is_oversized |= checked.is_err();
        checked
    }

    /// Notes what a statement has left.
    fn update(&mut self, session: &Session<'_>) -> Result<(), Failure> {
        let connection = session.connection();
        let facts = session.facts();
        self.remembered.last_insert_rowid = connection.last_insert_rowid();
        self.remembered.changes = connection.changes().cast_signed();
        self.remembered.total_changes = connection.total_changes().cast_signed();

        // Within a transaction, SQLite ignores the pragma.
        if facts.switches_foreign_keys && connection.is_autocommit() {
            self.remembered.assumes_foreign_keys = false;
        }

        // SQLite resets `defer_foreign_keys` when a transaction ends.
        if facts.pragma || self.remembered.pragmas.get("defer_foreign_keys") == Some(&1) {
            self.update_pragmas(session)?;
        }

        self.may_have_temporary |= facts.temporary;
        if self.may_have_temporary && connection.is_autocommit() {
            self.has_temporary = has_temporary_objects(session)?;
        }
        Ok(())
    }

    /// Remembers each pragma that differs from its default, or has been remembered before.
    fn update_pragmas(&mut self, session: &Session<'_>) -> Result<(), Failure> {
        let pragmas = &mut self.remembered.pragmas;
        for &name in CONNECTION_PRAGMAS {
            let pragma = format!("PRAGMA {name}");
            let value: i64 = session.first_value(&pragma, [])?.unwrap_or(0);
            let default = match name {
                FOREIGN_KEYS => i64::from(self.default_foreign_keys),
                BUSY_TIMEOUT => DEFAULT_BUSY_TIMEOUT_MS,
                _ => 0,
            };

            if value != default || pragmas.contains_key(name) {
                pragmas.insert(name.to_owned(), value);
            }
        }
        Ok(())
    }
}

/// Whether a statement has failed for another reason than a constraint.
pub(super) fn is_non_constraint_failure(outcome: &StatementOutcome) -> bool {
    matches!(outcome, Err(failure) if failure.reason != Reason::SqlConstraint)
}

/// Sets a client's pragmas. A PRAGMA statement makes SQLite compile all others again, so the usual
/// settings need none.
fn restore_pragmas(
    session: &Session<'_>,
    remembered: &SqlConnection,
    default_foreign_keys: bool,
) -> Result<(), Failure> {
    let mut has_foreign_keys = default_foreign_keys;
    let mut busy_timeout_ms = DEFAULT_BUSY_TIMEOUT_MS;
    for (name, &value) in &remembered.pragmas {
        // The name comes from the client, and may become part of a statement.
        if !CONNECTION_PRAGMAS.contains(&name.as_str()) {
            let problem = format!(
                "may only contain these pragmas: {}",
                CONNECTION_PRAGMAS.join(", ")
            );
            return Err(Failure::invalid_field("connection.pragmas", problem));
        }

        match name.as_str() {
            FOREIGN_KEYS => has_foreign_keys = value != 0,
            BUSY_TIMEOUT => busy_timeout_ms = value.clamp(0, i32::MAX.into()),
            _ if value == 0 => {}
            _ => session.internal(&format!("PRAGMA {name} = {value}"))?,
        }
    }

    session.enforce_foreign_keys(has_foreign_keys)?;
    let busy_timeout = Duration::from_millis(busy_timeout_ms.unsigned_abs());
    session.translate(session.connection().busy_timeout(busy_timeout))
}

fn has_temporary_objects(session: &Session<'_>) -> Result<bool, Failure> {
    let query = "SELECT 1 FROM temp.sqlite_schema WHERE name NOT GLOB 'sqlite_*' LIMIT 1";
    session.finds_row(query, [])
}
