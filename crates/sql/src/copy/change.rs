//! Turns the pages of a private copy into the messages that store them.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_engine::View;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{SqlChange, StagedPages, StoredDatabase, Table};

use crate::DatabaseId;
use crate::sqlite::file::Written;
use crate::storage::keys::{page_key, page_prefix};
use crate::storage::page;
use crate::storage::stored::new_generation;

/// Maximum size of the pages in one part, in bytes. It is small, so that other users' requests are replicated between the parts.
const PART_BYTES: usize = 512 << 10;

/// What a private copy has changed.
pub struct PendingChange {
    snapshot: Arc<dyn View + Send + Sync>,
    id: DatabaseId,
    before: Option<StoredDatabase>,
    entry: StoredDatabase,
    written: Written,
    /// Number and size of the pages in the parts so far.
    staged_pages: u32,
    staged_bytes: u64,
}

impl PendingChange {
    /// Returns `None` if nothing has changed.
    pub(super) fn new(
        snapshot: Arc<dyn View + Send + Sync>,
        id: DatabaseId,
        (before, entry): (Option<StoredDatabase>, StoredDatabase),
        written: Written,
    ) -> Option<Self> {
        let is_upgraded = entry.schema_version != before.as_ref().map_or(0, |before| before.schema_version);
        let has_changed = is_upgraded || !written.pages.is_empty() || written.page_count != entry.page_count;
        has_changed.then_some(PendingChange { snapshot, id, before, entry, written, staged_pages: 0, staged_bytes: 0 })
    }

    /// Whether the change fits into one write set of this size. If not, the whole database must be staged.
    pub fn fits(&self, write_set_bytes: usize) -> bool {
        self.written.fits(&self.id, &self.entry, write_set_bytes)
    }

    /// Returns the database's next pages; `None` after the last one. Blocks.
    pub fn next_part(&mut self, write_set_bytes: usize) -> Result<Option<StagedPages>, Failure> {
        let (prefix, first_page) = (page_prefix(&self.id, self.entry.page_set), self.staged_pages + 1);
        let count =
            (PART_BYTES.min(write_set_bytes / 2) / (self.entry.page_bytes as usize + prefix.len())).max(1) as u32;
        self.staged_pages = self.written.page_count.min(self.staged_pages + count);
        let stored = |number| match self.written.pages.remove(&number) {
            Some(written) => Ok(page::encode(&written)),
            None => self
                .snapshot
                .get(Table::Sql, &page_key(&prefix, number))?
                .ok_or_else(|| Failure::internal(format!("page {number} of a database is not stored"))),
        };
        let pages: Vec<Bytes> = (first_page..=self.staged_pages).map(stored).collect::<Result<_, Failure>>()?;
        self.staged_bytes += pages.iter().map(|page| page.len() as u64).sum::<u64>();
        Ok((!pages.is_empty()).then_some(StagedPages { database: None, first_page, pages }))
    }

    /// Returns what [`Databases::commit`](crate::Databases::commit) takes. `page_set` names the staged parts, if there are any.
    pub fn into_message(self, page_set: u64) -> SqlChange {
        let mut after = StoredDatabase { page_count: self.written.page_count, ..self.entry };
        if self.staged_pages > 0 {
            (after.page_set, after.stored_bytes, after.generation) = (page_set, self.staged_bytes, new_generation());
        }
        let pages = self.written.pages.into_iter().map(|(number, page)| (number, page.into())).collect();
        SqlChange { before: self.before, after: Some(after), pages }
    }
}
