//! Continues a client's counts of changed rows on any connection, since SQLite has no way to set
//! its own.

use cirrus_proto::v1::SqlConnection;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::{Connection, Result};

use crate::sqlite::running::ask;

/// Where `changes()` and `total_changes()` go on. By default, they return SQLite's own counts.
#[derive(Clone, Copy, Default)]
pub(crate) struct ChangeCounts {
    /// What `changes()` returned when the counts were set.
    changes: i64,
    /// What `total_changes()` returned then.
    total_changes: i64,
    /// SQLite's own total then.
    sqlite_total: u64,
}

impl ChangeCounts {
    /// Returns counts that go on from those which a client has seen last.
    pub(crate) fn new(connection: &Connection, remembered: &SqlConnection) -> ChangeCounts {
        ChangeCounts {
            changes: remembered.changes,
            total_changes: remembered.total_changes,
            sqlite_total: connection.total_changes(),
        }
    }

    /// Call this after an INSERT, UPDATE or DELETE. If that has changed no row, SQLite has still
    /// counted nothing, but `changes()` must now return 0.
    pub(crate) fn forget_earlier_changes(&mut self) {
        self.changes = 0;
    }

    /// Implements `changes()`. Until SQLite has counted another change, the earlier count holds.
    pub(crate) fn changes(self, connection: &Connection) -> i64 {
        if self.counted_since(connection) == 0 {
            self.changes
        } else {
            connection.changes() as i64
        }
    }

    /// Implements `total_changes()`.
    pub(crate) fn total_changes(self, connection: &Connection) -> i64 {
        let since = self.counted_since(connection);
        self.total_changes.saturating_add_unsigned(since)
    }

    /// Returns the number of rows that have changed since the counts were set.
    fn counted_since(self, connection: &Connection) -> u64 {
        connection.total_changes().saturating_sub(self.sqlite_total)
    }
}

/// Replaces SQLite's two functions with those that follow the running request's counts. This
/// happens once for a connection, since it makes SQLite compile all statements again.
pub(crate) fn define_functions(connection: &Connection) -> Result<()> {
    redefine(connection, "changes", ChangeCounts::changes)?;
    redefine(connection, "total_changes", ChangeCounts::total_changes)
}

#[allow(unsafe_code)]
fn redefine(
    connection: &Connection,
    name: &str,
    count: fn(ChangeCounts, &Connection) -> i64,
) -> Result<()> {
    let function = move |context: &mut Context<'_>| {
        let counts = ask(|running| running.change_counts.get()).unwrap_or_default();
        // SAFETY: the reference stays on this thread, and ends with the call.
        let connection = unsafe { context.get_connection() }?;
        Ok(count(counts, &connection))
    };
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    connection.create_scalar_function(name, 0, flags, function)
}
