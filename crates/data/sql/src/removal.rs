//! Removes databases.

use cirrus_kv::Transaction;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{DatabaseStage, Table};
use prost::Message;

use crate::storage::keys::{entry_key, page_key, page_prefix};
use crate::storage::stored::{Changes, entry, not_found};
use crate::{DatabaseId, Databases};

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
        let entry = entry(transaction, id)?
            .filter(|entry| generation == 0 || entry.generation == generation);
        match entry.map(|entry| entry.stage()) {
            Some(DatabaseStage::Importing | DatabaseStage::Removing) => {
                self.remove(transaction, id)
            }
            _ => Ok(Removal::Done),
        }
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
        self.close(id);
        let prefix = page_prefix(id, entry.page_set);
        let page_key_bytes = prefix.len() + size_of::<u32>();
        // In the write set, the removal of a page takes as many bytes as the page's key. A tenth of
        // the room is reserved for the entry, and for the command's other writes.
        let room = transaction
            .limits()
            .write_set_bytes
            .saturating_sub(transaction.write_set_bytes());
        let pages_max = (room * 9 / 10 / page_key_bytes).max(1);
        let first = entry
            .page_count
            .saturating_sub(u32::try_from(pages_max).unwrap_or(u32::MAX));
        let mut changes = Changes::default();
        for number in first + 1..=entry.page_count {
            let key = page_key(&prefix, number);
            let old = transaction.read(Table::Objects, &key)?;
            changes.add(key, old.as_ref(), None);
        }
        if first == 0 {
            changes.add(entry_key(id).into(), None, None);
            changes.write(transaction)?;
            return Ok(Removal::Done);
        }
        entry.set_stage(DatabaseStage::Removing);
        entry.page_count = first;
        entry.stored_bytes = entry
            .stored_bytes
            .saturating_add_signed(changes.stored_bytes());
        entry.changed_at_ms = transaction.now_ms();
        changes.add(
            entry_key(id).into(),
            None,
            Some(entry.encode_to_vec().into()),
        );
        changes.write(transaction)?;
        Ok(Removal::More)
    }
}
