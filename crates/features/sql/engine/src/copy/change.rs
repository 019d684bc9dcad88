//! Turns the pages of a private copy into the messages that store them.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::View;
use cirrus_kv::page_sets::PART_BYTES;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{SqlChange, StagedPages, StoredDatabase, Table};

use crate::DatabaseId;
use crate::sqlite::file::Written;
use crate::storage::keys::{entry_key, page_key, page_prefix};
use crate::storage::page;
use crate::storage::stored::new_generation;

/// What a private copy has changed.
pub struct PendingChange {
    snapshot: Arc<dyn View + Send + Sync>,
    id: DatabaseId,
    /// The database's entry in the snapshot. `None` if the database is missing.
    stored_entry: Option<StoredDatabase>,
    /// The copy's entry. It has the new schema version, but still the old pages and their count.
    entry: StoredDatabase,
    written: Written,
    /// The parts so far have the pages `1..=staged_pages`, which are no longer in `written`.
    staged_pages: u32,
    /// The size of those pages in their stored form.
    staged_bytes: u64,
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
            staged_pages: 0,
            staged_bytes: 0,
        })
    }

    /// Whether the change fits into one write set of this size. If not, the whole database must be
    /// staged.
    pub fn fits(&self, write_set_bytes: usize) -> bool {
        self.written.fits(&self.id, &self.entry, write_set_bytes)
    }

    /// Returns by how much the database grows if it is staged, as a quota counts it. Blocks.
    pub fn staged_growth_bytes(&self) -> Result<i64, Failure> {
        assert_eq!(self.staged_pages, 0, "staging takes the written pages away");
        let prefix = page_prefix(&self.id, self.entry.page_set);
        // This stands for the length of each page's key.
        let key_bytes = entry_key(&self.id).len() as i64;

        let mut bytes_after = 0;
        for number in 1..=self.written.page_count {
            let page = match self.written.pages.get(&number) {
                Some(written) => page::encode(written),
                None => self.stored_page(&prefix, number)?,
            };
            bytes_after += key_bytes + page.len() as i64;
        }

        let bytes_before = self.stored_entry.as_ref().map_or(0, |entry| {
            entry.stored_bytes as i64 + i64::from(entry.page_count) * key_bytes
        });
        Ok(bytes_after - bytes_before)
    }

    fn stored_page(&self, prefix: &[u8], number: u32) -> Result<Bytes, Failure> {
        let page = self
            .snapshot
            .get(Table::Objects, &page_key(prefix, number))?;
        page.ok_or_else(|| page::damaged(number, "missing"))
    }

    /// Returns the database's next pages; `None` after the last one. Blocks.
    pub fn next_part(&mut self, write_set_bytes: usize) -> Result<Option<StagedPages>, Failure> {
        let prefix = page_prefix(&self.id, self.entry.page_set);
        let part_bytes = PART_BYTES.min(write_set_bytes / 2);
        let bytes_per_page = self.entry.page_bytes as usize + prefix.len();
        let pages_per_part = (part_bytes / bytes_per_page).max(1) as u32;

        let first_page = self.staged_pages + 1;
        let last_page = self
            .written
            .page_count
            .min(self.staged_pages + pages_per_part);
        self.staged_pages = last_page;
        if last_page < first_page {
            return Ok(None);
        }

        let mut pages = Vec::new();
        for number in first_page..=last_page {
            let page = match self.written.pages.remove(&number) {
                Some(written) => page::encode(&written),
                None => self.stored_page(&prefix, number)?,
            };
            pages.push(page);
        }
        self.staged_bytes += pages.iter().map(|page| page.len() as u64).sum::<u64>();

        Ok(Some(StagedPages {
            database: None,
            first_page,
            pages,
        }))
    }

    /// Returns what [`Databases::commit`](crate::Databases::commit) takes. `page_set` names the
    /// staged parts, if there are any.
    pub fn into_message(self, page_set: u64) -> SqlChange {
        let is_staged = self.staged_pages > 0;
        debug_assert!(
            !is_staged || self.staged_pages == self.written.page_count,
            "a database is staged as a whole, or not at all"
        );

        let mut after = StoredDatabase {
            page_count: self.written.page_count,
            ..self.entry
        };
        if is_staged {
            after.page_set = page_set;
            after.stored_bytes = self.staged_bytes;
            after.generation = new_generation();
            after.schema_generation = after.generation;
        }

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
