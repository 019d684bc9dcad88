//! Lists the databases that a transaction changed, for dry runs.

use std::collections::BTreeMap;

use cirrus_kv::{Savepoint, Transaction};
use cirrus_proto::internal::v1::Table;

use crate::DatabaseId;
use crate::storage::keys::{database_of_entry, database_of_page};

/// A transaction's changes to one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// Number of pages that are written or removed.
    pub pages: usize,
    /// Size of the written keys and values, in bytes. This includes the database's entry, which
    /// records its size and versions.
    pub bytes: usize,
}

/// Returns the databases that were changed after the savepoint.
pub fn changed_databases(
    transaction: &Transaction<'_>,
    savepoint: Savepoint,
) -> BTreeMap<DatabaseId, Change> {
    let mut changes: BTreeMap<DatabaseId, Change> = BTreeMap::new();
    for (key, value) in transaction.written_after(savepoint, Table::Objects) {
        let bytes = key.len() + value.map_or(0, |value| value.len());
        if let Some(id) = database_of_page(key) {
            let change = changes.entry(id).or_default();
            change.pages += 1;
            change.bytes += bytes;
        } else if let Some(id) = database_of_entry(key) {
            changes.entry(id).or_default().bytes += bytes;
        }
    }
    changes
}
