//! What a client's connection remembers. Each of its transactions has a connection to SQLite of its
//! own, to which this is carried over.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use cirrus_proto::Failure;
use cirrus_proto::v1::SqlConnection;
use rusqlite::backup::Backup;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::{Connection, TEMP_DB};

use crate::sqlite::authorizer::{CONNECTION_PRAGMAS, StatementFacts};
use crate::sqlite::connection::{OwnedConnection, set_last_insert_rowid};
use crate::sqlite::session::Session;

/// A connection's temporary tables, views and triggers, between two transactions.
pub struct TemporaryTables {
    pub(super) connection: OwnedConnection,
    /// The memory that they take, in bytes.
    pub held_bytes: usize,
}

impl TemporaryTables {
    pub(super) fn copy_to(&self, next: &mut Connection) -> rusqlite::Result<()> {
        Backup::new_with_names(&self.connection, TEMP_DB, next, TEMP_DB)?
            .step(-1)
            .map(drop)
    }
}

#[derive(Default)]
pub(super) struct ConnectionState {
    pub(super) remembered: SqlConnection,
    pub(super) has_temporary: bool,
    may_have_temporary: bool,
    default_foreign_keys: bool,
    /// What `changes()` returns until SQLite has counted some itself.
    earlier_changes: Arc<AtomicI64>,
    earlier_total: i64,
}

impl ConnectionState {
    pub(super) fn restore(
        session: &Session<'_>,
        state: &SqlConnection,
        foreign_keys: bool,
        has_temporary: bool,
    ) -> Result<Self, Failure> {
        session.enforce_foreign_keys(foreign_keys)?;
        for (name, value) in &state.pragmas {
            if !CONNECTION_PRAGMAS.contains(&&name[..]) {
                return Err(Failure::invalid_field(
                    "connection.pragmas",
                    format!("may only have {}", CONNECTION_PRAGMAS.join(", ")),
                ));
            }
            session.internal(&format!("PRAGMA {name} = {value}"))?;
        }
        set_last_insert_rowid(session.connection(), state.last_insert_rowid);
        let earlier_changes = Arc::new(AtomicI64::new(state.changes));
        let earlier_total = state.total_changes;
        let earlier = earlier_changes.clone();
        redefine(session, "changes", move |connection| {
            changes(connection, &earlier)
        })?;
        redefine(session, "total_changes", move |connection| {
            earlier_total.saturating_add_unsigned(connection.total_changes())
        })?;
        Ok(ConnectionState {
            remembered: state.clone(),
            has_temporary,
            may_have_temporary: has_temporary,
            default_foreign_keys: foreign_keys,
            earlier_changes,
            earlier_total,
        })
    }

    /// Notes what a statement has left.
    pub(super) fn update(
        &mut self,
        session: &Session<'_>,
        facts: StatementFacts,
        counts_changes: bool,
    ) -> Result<(), Failure> {
        let connection = session.connection();
        let remembered = &mut self.remembered;
        if counts_changes {
            self.earlier_changes.store(0, Relaxed);
        }
        remembered.last_insert_rowid = connection.last_insert_rowid();
        remembered.changes = changes(connection, &self.earlier_changes);
        remembered.total_changes = self
            .earlier_total
            .saturating_add_unsigned(connection.total_changes());
        // SQLite resets `defer_foreign_keys` when a transaction ends.
        if facts.pragma || remembered.pragmas.get("defer_foreign_keys") == Some(&1) {
            for &name in CONNECTION_PRAGMAS {
                let value = session
                    .rows(&format!("PRAGMA {name}"), [], |row| row.get(0))?
                    .pop()
                    .unwrap_or(0);
                if value != i64::from(name == "foreign_keys" && self.default_foreign_keys)
                    || remembered.pragmas.contains_key(name)
                {
                    remembered.pragmas.insert(name.to_owned(), value);
                }
            }
        }
        self.may_have_temporary |= facts.temporary;
        if self.may_have_temporary && connection.is_autocommit() {
            let any = "SELECT 1 FROM temp.sqlite_schema WHERE name NOT GLOB 'sqlite_*' LIMIT 1";
            self.has_temporary = !session.rows(any, [], |_| Ok(()))?.is_empty();
        }
        Ok(())
    }
}

fn changes(connection: &Connection, earlier: &AtomicI64) -> i64 {
    if connection.total_changes() == 0 {
        earlier.load(Relaxed)
    } else {
        connection.changes() as i64
    }
}

/// SQLite has no way to set its counts of changes.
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
