//! Replaces a whole database with one small write: its new pages are first staged as another set,
//! and then its entry switches to that set.
//!
//! Every set that no database uses has a record. Sweeps delete these sets once they are replaced or
//! abandoned.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_proto::internal::v1::{
    DatabaseStage, SqlChange, StoredDatabase, StoredPageSet, SweepOutcome, Table,
};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use crate::sqlite::file::Written;
use crate::storage::keys::{
    UNUSED_SETS, entry_key, page_key, page_prefix, past, set_of_record, set_record_key,
};
use crate::storage::stored::{Stored, entry, store};
use crate::{DatabaseId, Databases};

/// A set that has got no pages for this long is abandoned.
const ABANDONED_AFTER_MS: u64 = 10 * 60 * 1000;
/// Maximum number of keys that one sweep deletes. This many fit into the smallest write set.
const SWEPT_MAX: usize = 1000;

fn decode(stored: &[u8]) -> Result<StoredPageSet, Failure> {
    StoredPageSet::decode(stored)
        .map_err(|error| Failure::internal(format!("the record of a set of pages: {error}")))
}

/// Returns the number of pages in a set that is being staged; `None` if there is no such set, or
/// its deletion has begun.
fn staged_pages(
    transaction: &Transaction<'_>,
    id: &DatabaseId,
    set: u64,
) -> Result<Option<u32>, Failure> {
    let record = transaction
        .read(Table::Objects, &set_record_key(id, set))?
        .map(|stored| decode(&stored))
        .transpose()?;
    Ok(record
        .filter(|record| record.staged_at_ms != 0)
        .map(|record| record.page_count))
}

/// An empty record has `staged_at_ms` 0, which means that the set is to be deleted.
fn retire(transaction: &mut Transaction<'_>, id: &DatabaseId, set: u64) -> Result<(), Failure> {
    transaction.write(Table::Objects, set_record_key(id, set), Bytes::new())
}

fn not_staged() -> Failure {
    Failure::new(Reason::NotReady, "the pages of a database are not staged")
}

impl Databases {
    /// Adds stored pages to a set above 0. The parts must come in order. The database itself stays
    /// as it is.
    pub fn stage(
        &self,
        transaction: &mut Transaction<'_>,
        (id, set): (&DatabaseId, u64),
        first_page: u32,
        pages: &[Bytes],
    ) -> Result<(), Failure> {
        id.check(self.limits())?;
        let is_new = transaction
            .read(Table::Objects, &set_record_key(id, set))?
            .is_none()
            && entry(transaction, id)?.is_none_or(|entry| entry.page_set != set);
        let staged = if is_new && set != 0 {
            0
        } else {
            staged_pages(transaction, id, set)?.ok_or_else(not_staged)?
        };
        let page_count = u32::try_from(pages.len())
            .ok()
            .and_then(|count| staged.checked_add(count));
        let page_count = page_count
            .filter(|_| first_page.checked_sub(1) == Some(staged))
            .ok_or_else(not_staged)?;
        let prefix = page_prefix(id, set);
        for (number, page) in (first_page..=page_count).zip(pages) {
            transaction.write(Table::Objects, page_key(&prefix, number), page.clone())?;
        }
        let record = StoredPageSet {
            staged_at_ms: transaction.now_ms().max(1),
            page_count,
        };
        transaction.write(
            Table::Objects,
            set_record_key(id, set),
            record.encode_to_vec().into(),
        )
    }

    /// Stores what has run on a private copy. Fails with `TRANSACTION_ABORTED` if the database has
    /// changed since the copy was made.
    pub fn commit(
        &mut self,
        transaction: &mut Transaction<'_>,
        id: &DatabaseId,
        change: &SqlChange,
    ) -> Result<(), Failure> {
        let present = entry(transaction, id)?;
        let mut after = change.after.clone().unwrap_or_default();
        let is_unchanged = match (&present, &change.before) {
            (Some(present), Some(before)) => {
                has_contents_of(present, before) && present.page_set == before.page_set
            }
            (present, before) => present.is_none() && before.is_none(),
        };
        if !is_unchanged {
            let problem = "the database was restored, erased or changed during the transaction; \
                           nothing of it is written";
            return Err(Failure::new(Reason::TransactionAborted, problem));
        }
        let (set, version) = present
            .as_ref()
            .map_or((0, 0), |present| (present.page_set, present.schema_version));
        let is_upgrade = after.schema_version > version;
        let stored = if after.page_set == set {
            let pages = change
                .pages
                .iter()
                .map(|(number, page)| (*number, page[..].into()))
                .collect();
            let written = Written {
                page_count: after.page_count,
                pages,
                stored: Default::default(),
            };
            store(transaction, id, present.as_ref(), after, (&written, None))?.1
        } else {
            if present.is_none() {
                after.created_at_ms = transaction.now_ms();
                after.set_stage(DatabaseStage::Live);
                transaction.note_new_database(id.slot());
            }
            self.switch(transaction, (id, after.page_set), Some(&after))?;
            Stored {
                pages: after.page_count as usize,
                ..Stored::default()
            }
        };
        self.count(stored, is_upgrade);
        Ok(())
    }

    /// Switches a database to the staged set, with this entry. Without an entry, removes the
    /// database. Leaves a database that has the entry's generation, and so its pages. Fails with
    /// `CONDITION_FAILED` if the pages are needed and not staged.
    pub fn switch(
        &mut self,
        transaction: &mut Transaction<'_>,
        (id, set): (&DatabaseId, u64),
        restored: Option<&StoredDatabase>,
    ) -> Result<(), Failure> {
        id.check(self.limits())?;
        let present = entry(transaction, id)?;
        let staged = staged_pages(transaction, id, set)?;
        let key = Bytes::from(entry_key(id));
        match restored {
            Some(restored)
                if !present
                    .as_ref()
                    .is_some_and(|present| has_contents_of(present, restored)) =>
            {
                if staged != Some(restored.page_count) {
                    return Err(Failure {
                        reason: Reason::ConditionFailed,
                        ..not_staged()
                    });
                }
                let entry = StoredDatabase {
                    page_set: set,
                    changed_at_ms: transaction.now_ms(),
                    ..restored.clone()
                };
                transaction.write(Table::Objects, key, entry.encode_to_vec().into())?;
                transaction.remove(Table::Objects, set_record_key(id, set))?;
            }
            Some(_) => return staged.map_or(Ok(()), |_| retire(transaction, id, set)),
            None if present.is_some() => transaction.remove(Table::Objects, key)?,
            None => {}
        }
        self.close(id);
        present.map_or(Ok(()), |present| retire(transaction, id, present.page_set))
    }
}

/// Has a set deleted, if it is still being staged.
pub fn discard_page_set(
    transaction: &mut Transaction<'_>,
    id: &DatabaseId,
    set: u64,
) -> Result<(), Failure> {
    staged_pages(transaction, id, set)?.map_or(Ok(()), |_| retire(transaction, id, set))
}

/// Whether two entries describe the same pages, and the same state of the schema.
pub fn has_contents_of(one: &StoredDatabase, other: &StoredDatabase) -> bool {
    let contents = |entry: &StoredDatabase| {
        (
            entry.generation,
            entry.schema_version,
            entry.migration,
            is_live(entry),
        )
    };
    contents(one) == contents(other)
}

/// Whether a database can be used: it is neither being imported nor being removed.
pub fn is_live(entry: &StoredDatabase) -> bool {
    matches!(
        entry.stage(),
        DatabaseStage::Unspecified | DatabaseStage::Live
    )
}

/// Deletes some pages of sets that were replaced or abandoned.
pub fn sweep_page_sets(transaction: &mut Transaction<'_>) -> Result<SweepOutcome, Failure> {
    let now_ms = transaction.now_ms();
    let mut due = Vec::new();
    transaction.scan_table(
        Table::Objects,
        &[UNUSED_SETS],
        Some(&[UNUSED_SETS + 1]),
        &mut |key, stored| {
            let staged_at_ms = decode(stored).map_or(0, |record| record.staged_at_ms);
            if staged_at_ms == 0 || now_ms >= staged_at_ms + ABANDONED_AFTER_MS {
                due.extend(set_of_record(key));
            }
            if due.len() < SWEPT_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        },
    )?;
    let mut removed = 0;
    for (id, set) in due {
        // Set 0 is used again if the database was created anew. Only pages after that database's
        // end are left over.
        let used = entry(transaction, &id)?
            .filter(|entry| entry.page_set == set)
            .map_or(0, |entry| entry.page_count);
        let prefix = page_prefix(&id, set);
        let mut keys = Vec::new();
        let start = page_key(&prefix, used.saturating_add(1));
        transaction.scan_table(
            Table::Objects,
            &start,
            Some(&past(&prefix)),
            &mut |key, _| {
                keys.push(Bytes::copy_from_slice(key));
                if removed + keys.len() < SWEPT_MAX {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            },
        )?;
        removed += keys.len() + 1;
        keys.into_iter()
            .try_for_each(|key| transaction.remove(Table::Objects, key))?;
        if removed > SWEPT_MAX {
            retire(transaction, &id, set)?;
            break;
        }
        transaction.remove(Table::Objects, set_record_key(&id, set))?;
    }
    Ok(SweepOutcome {
        removed: removed as u32,
        more: removed >= SWEPT_MAX,
    })
}
