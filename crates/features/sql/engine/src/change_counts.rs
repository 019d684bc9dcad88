//! What `changes()` and `total_changes()` return.
//!
//! SQLite keeps these counts in its connection. Ours serve many clients, and may be closed between
//! two requests of one command. So the command keeps the counts, and lends them to each request.

use std::cell::RefCell;
use std::collections::BTreeMap;

use rusqlite::Connection;

use crate::DatabaseId;
use crate::sqlite::connection::set_change_counts;

/// The counts of one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChangeCounts {
    changes: i64,
    total_changes: i64,
}

impl ChangeCounts {
    pub(crate) fn of(connection: &Connection) -> ChangeCounts {
        ChangeCounts {
            changes: connection.changes().cast_signed(),
            total_changes: connection.total_changes().cast_signed(),
        }
    }

    pub(crate) fn apply_to(self, connection: &Connection) {
        set_change_counts(connection, self.changes, self.total_changes);
    }
}

/// How many rows a command that makes several requests, such as a call or a batch, has changed in
/// each database. Create one for each run of the command.
#[derive(Debug, Default)]
pub struct CommandChanges {
    by_database: RefCell<BTreeMap<DatabaseId, ChangeCounts>>,
}

impl CommandChanges {
    pub(crate) fn get(&self, database: &DatabaseId) -> ChangeCounts {
        let by_database = self.by_database.borrow();
        by_database.get(database).copied().unwrap_or_default()
    }

    pub(crate) fn set(&self, database: &DatabaseId, counts: ChangeCounts) {
        // A command that only reads allocates nothing.
        if counts != self.get(database) {
            self.by_database
                .borrow_mut()
                .insert(database.clone(), counts);
        }
    }
}
