//! Divides a change that is too large for one write set into parts, which are staged as a new set
//! of pages.

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;
use cirrus_kv::page_sets::PART_BYTES;
use cirrus_kv::tables::database_pages::{PageKeys, delta_of};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{SqlChange, StagedPages, StoredDatabase, Table};

use super::PendingChange;
use crate::storage::keys::{entry_key, page_prefix};
use crate::storage::page;
use crate::storage::stored::new_generation;

/// Which pages a staged set has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StagedContents {
    /// All pages. The set replaces the database's earlier one.
    WholeDatabase,
    /// The written pages, which are later merged into the database's set.
    Delta,
}

/// A change whose pages are being staged.
pub struct StagedChange {
    change: PendingChange,
    /// The stored form of the written pages that no part has yet. `change` no longer has them.
    encoded_pages: BTreeMap<u32, Bytes>,
    stored_keys: PageKeys,
    contents: StagedContents,
    /// The pages of the set, in ascending order.
    numbers: Vec<u32>,
    /// The parts so far have this many pages.
    staged_pages: usize,
    /// By how much the stored form of the database's pages grows.
    page_growth_bytes: i64,
}

impl PendingChange {
    /// Returns the contents with which staging this change writes fewer bytes.
    pub fn cheapest_staging(&self, write_set_bytes: usize) -> StagedContents {
        let page_count = self.written.page_count as usize;
        // A delta's pages are written again when they are merged.
        let is_cheaper = (1..=page_count / 2).contains(&self.written.pages.len());
        // Only a whole new set leaves out the pages after a new end.
        let shrinks = self.written.page_count < self.entry.page_count;
        // Every write of the entry includes the bitmap, which must leave room for pages.
        let bitmap_bytes = page_count / 8;
        let has_room = bitmap_bytes <= write_set_bytes / 8;

        if self.stored_entry.is_some() && is_cheaper && has_room && !shrinks {
            StagedContents::Delta
        } else {
            StagedContents::WholeDatabase
        }
    }
}

impl StagedChange {
    /// Prepares the staging. `contents` may only be a delta if [`PendingChange::cheapest_staging`]
    /// says so. Blocks while it reads the pages that the change replaces.
    ///
    /// # Errors
    /// `INTERNAL` if one of these is missing.
    pub fn new(
        mut change: PendingChange,
        contents: StagedContents,
    ) -> Result<StagedChange, Failure> {
        let encoded_pages: BTreeMap<u32, Bytes> = mem::take(&mut change.written.pages)
            .into_iter()
            .map(|(number, written)| (number, page::encode(&written)))
            .collect();
        let numbers = match contents {
            StagedContents::WholeDatabase => (1..=change.written.page_count).collect(),
            StagedContents::Delta => encoded_pages.keys().copied().collect(),
        };
        let mut staged = StagedChange {
            stored_keys: PageKeys::new(&change.id, &change.entry),
            change,
            encoded_pages,
            contents,
            numbers,
            staged_pages: 0,
            page_growth_bytes: 0,
        };
        staged.page_growth_bytes = staged.measure_page_growth()?;
        Ok(staged)
    }

    fn measure_page_growth(&self) -> Result<i64, Failure> {
        let stored_count = self.change.entry.page_count;

        let mut growth_bytes = 0;
        for (&number, page) in &self.encoded_pages {
            growth_bytes += page.len() as i64;
            if number <= stored_count {
                growth_bytes -= self.stored_page_bytes(number)?;
            }
        }
        for number in self.change.written.page_count + 1..=stored_count {
            growth_bytes -= self.stored_page_bytes(number)?;
        }
        Ok(growth_bytes)
    }

    /// Returns by how much the database grows, as a quota counts it.
    pub fn growth_bytes(&self) -> i64 {
        let change = &self.change;
        let added_pages = i64::from(change.written.page_count) - i64::from(change.entry.page_count);
        // This stands for the length of each page's key.
        let key_bytes = entry_key(&change.id).len() as i64;
        self.page_growth_bytes + added_pages * key_bytes
    }

    /// Whether the database's earlier delta must be [merged](crate::merge_delta) before the commit.
    pub fn needs_merge(&self) -> bool {
        self.contents == StagedContents::Delta && self.change.entry.delta.is_some()
    }

    /// Returns the set's next pages; `None` after the last one. Blocks.
    ///
    /// # Errors
    /// `INTERNAL` if a stored page is missing.
    pub fn next_part(&mut self, write_set_bytes: usize) -> Result<Option<StagedPages>, Failure> {
        let entry = &self.change.entry;
        let prefix = page_prefix(&self.change.id, entry.page_set);
        let part_bytes = PART_BYTES.min(write_set_bytes / 2);
        let pages_per_part = (part_bytes / (entry.page_bytes as usize + prefix.len())).max(1);

        let remaining = &self.numbers[self.staged_pages..];
        let numbers = &remaining[..pages_per_part.min(remaining.len())];
        if numbers.is_empty() {
            return Ok(None);
        }

        let mut part = StagedPages {
            first_page: self.staged_pages as u32 + 1,
            ..StagedPages::default()
        };
        for &number in numbers {
            let page = match self.encoded_pages.remove(&number) {
                Some(encoded) => encoded,
                None => self.stored_page(number)?,
            };
            part.pages.push(page);
        }
        if self.contents == StagedContents::Delta {
            part.numbers = numbers.to_vec();
        }

        self.staged_pages += numbers.len();
        Ok(Some(part))
    }

    /// Returns what [`Databases::commit`](crate::Databases::commit) takes, once all parts are
    /// staged in `page_set`.
    pub fn into_message(self, page_set: u64) -> SqlChange {
        assert_eq!(self.staged_pages, self.numbers.len(), "parts are missing");
        let entry = self.change.entry;

        let generation = new_generation();
        let mut after = StoredDatabase {
            generation,
            schema_generation: generation,
            page_count: self.change.written.page_count,
            stored_bytes: entry
                .stored_bytes
                .saturating_add_signed(self.page_growth_bytes),
            delta: None,
            ..entry
        };
        match self.contents {
            StagedContents::WholeDatabase => after.page_set = page_set,
            StagedContents::Delta => after.delta = delta_of(page_set, self.numbers),
        }

        SqlChange {
            before: self.change.stored_entry,
            after: Some(after),
            pages: Default::default(),
        }
    }

    fn stored_page_bytes(&self, number: u32) -> Result<i64, Failure> {
        Ok(self.stored_page(number)?.len() as i64)
    }

    fn stored_page(&self, number: u32) -> Result<Bytes, Failure> {
        let key = self.stored_keys.key(number);
        let page = self.change.snapshot.get(Table::Objects, &key)?;
        page.ok_or_else(|| page::damaged(number, "missing"))
    }
}
