//! Turns the pages of a private copy into the message that stores them.

use std::sync::Arc;

use cirrus_kv::View;
use cirrus_proto::internal::v1::{SqlChange, StoredDatabase};

use crate::DatabaseId;
use crate::sqlite::file::Written;

/// What a private copy has changed.
pub struct PendingChange {
    pub(super) snapshot: Arc<dyn View + Send + Sync>,
    pub(super) id: DatabaseId,
    /// The database's entry in the snapshot. `None` if the database is missing.
    pub(super) stored_entry: Option<StoredDatabase>,
    /// The copy's entry. It has the new schema version, but still the old pages and their count.
    pub(super) entry: StoredDatabase,
    pub(super) written: Written,
}

impl PendingChange {
    /// Returns `None` if nothing has changed.
    pub(super) fn new(
        snapshot: Arc<dyn View + Send + Sync>,
        id: DatabaseId,
        stored_entry: Option<StoredDatabase>,
        entry: StoredDatabase,
        written: Written,
    ) -> Option<Self> {
        let stored_version = stored_entry
            .as_ref()
            .map_or(0, |stored| stored.schema_version);
        let is_upgraded = entry.schema_version != stored_version;
        let is_resized = written.page_count != entry.page_count;
        if !is_upgraded && !is_resized && written.pages.is_empty() {
            return None;
        }

        Some(PendingChange {
            snapshot,
            id,
            stored_entry,
            entry,
            written,
        })
    }

    /// Whether the change fits into one write set of this size. If not, it must become a
    /// [`StagedChange`](crate::StagedChange).
    pub fn fits(&self, write_set_bytes: usize) -> bool {
        self.written.fits(&self.id, &self.entry, write_set_bytes)
    }

    /// Returns what [`Databases::commit`](crate::Databases::commit) takes, with all written pages.
    pub fn into_message(self) -> SqlChange {
        let after = StoredDatabase {
            page_count: self.written.page_count,
            delta: None,
            ..self.entry
        };
        let pages = self
            .written
            .pages
            .into_iter()
            .map(|(number, page)| (number, page.into()))
            .collect();
        SqlChange {
            before: self.stored_entry,
            after: Some(after),
            pages,
        }
    }
}
