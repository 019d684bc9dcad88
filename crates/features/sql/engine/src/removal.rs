//! Removes databases.

use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::DatabaseStage;

use crate::storage::keys::{entry_key, page_key, page_prefix};
use crate::storage::stored::{Changes, entry, not_found};
use crate::{DatabaseId, Databases, is_live};

/// The progress of a removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// The database was removed.
    Done,
    /// The database is too large for one write set, so a part of it remains, and all requests to it
    /// fail. Repeat the removal in further transactions to complete it.
    More,
}

impl Databases {
    /// Continues an unfinished removal, or undoes an unfinished import. Does nothing if the
    /// database is usable. If `generation` is not 0, also does nothing if the database has another
    /// generation, since somebody may have begun another import.
    pub fn remove_unfinished(
        &mut self,
        transaction: &mut Transaction<'_>,
        id: &DatabaseId,
        generation: u64,
    ) -> Result<Removal, Failure> {
        id.check(self.limits())?;
        let Some(entry) = entry(transaction, id)? else {
            return Ok(Removal::Done);
        };

        let is_other_generation = generation != 0 && entry.generation != generation;
        if is_live(&entry) || is_other_generation {
            return Ok(Removal::Done);
        }
        self.remove(transaction, id)
    }

    /// Removes a database in any stage, even during an import.
    ///
    /// Fails with `DATABASE_NOT_FOUND`.
    pub fn remove(
        &mut self,
        transaction: &mut Transaction<'_>,
        id: &DatabaseId,
    ) -> Result<Removal, Failure> {
        id.check(self.limits())?;
        let Some(mut entry) = entry(transaction, id)? else {
            return Err(not_found(id));
        };
        self.pool.close(id);

        // Pages in two sets are left to the sweep, which knows how to delete both.
        if entry.delta.is_some() {
            self.switch(transaction, (id, entry.page_set), None)?;
            return Ok(Removal::Done);
        }

        // Pages are removed from the end, so that the entry's count describes those that remain.
        let prefix = page_prefix(id, entry.page_set);
        let pages_max = removable_pages(transaction, &prefix);
        let remaining_pages = entry.page_count.saturating_sub(pages_max);
        let mut changes = Changes::default();
        for number in remaining_pages + 1..=entry.page_count {
            changes.add_removal(transaction, page_key(&prefix, number))?;
        }

        if remaining_pages == 0 {
            changes.add(entry_key(id).into(), None, None);
            changes.write(transaction)?;
            return Ok(Removal::Done);
        }

        entry.set_stage(DatabaseStage::Removing);
        entry.page_count = remaining_pages;
        changes.add_entry(id, &mut entry, transaction.now_ms());
        changes.write(transaction)?;
        Ok(Removal::More)
    }
}

/// Returns how many pages with this prefix the transaction has room to remove. It is at least one,
/// so that a removal never stands still.
fn removable_pages(transaction: &Transaction<'_>, prefix: &[u8]) -> u32 {
    let limit = transaction.limits().write_set_bytes;
    let room = limit.saturating_sub(transaction.write_set_bytes());

    // In the write set, the removal of a page takes as many bytes as the page's key. A tenth of the
    // room is reserved for the entry, and for the command's other writes.
    let page_key_bytes = prefix.len() + size_of::<u32>();
    let pages = (room * 9 / 10 / page_key_bytes).max(1);
    u32::try_from(pages).unwrap_or(u32::MAX)
}
