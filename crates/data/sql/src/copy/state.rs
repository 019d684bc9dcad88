//! What a client's connection remembers. Each of its transactions has a connection to SQLite of its
//! own, to which this is carried over.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};

use cirrus_proto::Failure;
use cirrus_proto::v1::SqlConnection;
use rusqlite::backup::Backup;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::{Connection, TEMP_DB};

use crate::sqlite::authorizer::{CONNECTION_PRAGMAS, StatementFacts};
use crate::sqlite::connection::{OwnedConnection, set_last_insert_rowid};
use crate::sqlite::session::Session;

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
pub(super) struct ConnectionState {
    /// What the client carries to its next transaction.
    pub(super) remembered: SqlConnection,
    /// Whether there are temporary objects, apart from what an open transaction has done.
    pub(super) has_temporary: bool,
    /// Whether a temporary object was carried over or created. Otherwise nobody looks for any.
    may_have_temporary: bool,
    /// Whether foreign keys are on unless the client has set the pragma.
    default_foreign_keys: bool,
    counts: Arc<ChangeCounts>,
}

/// Continues a client's counts of changed rows, since SQLite has no way to set its own.
#[derive(Default)]
struct ChangeCounts {
    /// What `changes()` returned when the counts were set.
    changes: AtomicI64,
    /// What `total_changes()` returned then.
    total_changes: AtomicI64,
    /// SQLite's own total then.
    sqlite_total: AtomicU64,
}

impl ChangeCounts {
    /// Sets the counts to those that a client has seen last.
    fn set(&self, connection: &Connection, remembered: &SqlConnection) {
        self.changes.store(remembered.changes, Relaxed);
        self.total_changes.store(remembered.total_changes, Relaxed);
        self.sqlite_total.store(connection.total_changes(), Relaxed);
    }

    /// Implements `changes()`. Until SQLite has counted another change, the earlier count holds.
    fn changes(&self, connection: &Connection) -> i64 {
        if self.counted_since(connection) == 0 {
            self.changes.load(Relaxed)
        } else {
            connection.changes() as i64
        }
    }

    /// Implements `total_changes()`.
    fn total_changes(&self, connection: &Connection) -> i64 {
        let earlier = self.total_changes.load(Relaxed);
        earlier.saturating_add_unsigned(self.counted_since(connection))
    }

    /// Returns the number of rows that have changed since the counts were set.
    fn counted_since(&self, connection: &Connection) -> u64 {
        connection.total_changes() - self.sqlite_total.load(Relaxed)
    }
}

impl ConnectionState {
    /// Carries what a client's connection remembers over to a new connection to SQLite.
    pub(super) fn restore(
        session: &Session<'_>,
        remembered: &SqlConnection,
        default_foreign_keys: bool,
        has_temporary: bool,
    ) -> Result<Self, Failure> {
        // The default comes first, so that a remembered pragma overrides it.
        session.enforce_foreign_keys(default_foreign_keys)?;
        restore_pragmas(session, remembered)?;
        set_last_insert_rowid(session.connection(), remembered.last_insert_rowid);

        let counts = Arc::new(ChangeCounts::default());
        counts.set(session.connection(), remembered);

        let shared_counts = counts.clone();
        redefine(session, "changes", move |connection| {
            shared_counts.changes(connection)
        })?;
        let shared_counts = counts.clone();
        redefine(session, "total_changes", move |connection| {
            shared_counts.total_changes(connection)
        })?;

        Ok(ConnectionState {
            remembered: remembered.clone(),
            has_temporary,
            may_have_temporary: has_temporary,
            default_foreign_keys,
            counts,
        })
    }

    /// Call this after an INSERT, UPDATE or DELETE. If that has changed no row, SQLite has still
    /// counted nothing, but `changes()` must now return 0.
    pub(super) fn forget_earlier_changes(&self) {
        self.counts.changes.store(0, Relaxed);
    }

    /// Call this after a statement that has only copied rows for its own purposes.
    pub(super) fn disregard_changes(&self, session: &Session<'_>) {
        self.counts.set(session.connection(), &self.remembered);
    }

    /// Notes what a statement has left.
    pub(super) fn update(
        &mut self,
        session: &Session<'_>,
        facts: StatementFacts,
    ) -> Result<(), Failure> {
        let connection = session.connection();
        self.remembered.last_insert_rowid = connection.last_insert_rowid();
        self.remembered.changes = self.counts.changes(connection);
        self.remembered.total_changes = self.counts.total_changes(connection);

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
            let mut rows = session.rows(&format!("PRAGMA {name}"), [], |row| row.get(0))?;
            let value: i64 = rows.pop().unwrap_or(0);
            let default = match name {
                "foreign_keys" => i64::from(self.default_foreign_keys),
                _ => 0,
            };

            if value != default || pragmas.contains_key(name) {
                pragmas.insert(name.to_owned(), value);
            }
        }
        Ok(())
    }
}

fn restore_pragmas(session: &Session<'_>, remembered: &SqlConnection) -> Result<(), Failure> {
    for (name, value) in &remembered.pragmas {
        // The name comes from the client, and becomes part of a statement.
        if !CONNECTION_PRAGMAS.contains(&name.as_str()) {
            let problem = format!("may only have {}", CONNECTION_PRAGMAS.join(", "));
            return Err(Failure::invalid_field("connection.pragmas", problem));
        }
        session.internal(&format!("PRAGMA {name} = {value}"))?;
    }
    Ok(())
}

fn has_temporary_objects(session: &Session<'_>) -> Result<bool, Failure> {
    let query = "SELECT 1 FROM temp.sqlite_schema WHERE name NOT GLOB 'sqlite_*' LIMIT 1";
    let rows = session.rows(query, [], |_| Ok(()))?;
    Ok(!rows.is_empty())
}

/// Replaces one of SQLite's functions that count changes, since it has no way to set the counts.
#[allow(unsafe_code)]
fn redefine(
    session: &Session<'_>,
    name: &str,
    count: impl Fn(&Connection) -> i64 + Send + 'static,
) -> Result<(), Failure> {
    let function = move |context: &mut Context<'_>| {
        // SAFETY: the reference stays on this thread, and ends with the call.
        let connection = unsafe { context.get_connection() }?;
        Ok(count(&connection))
    };
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    session
        .connection()
        .create_scalar_function(name, 0, flags, function)
        .map_err(|error| session.failure(&error))
}
