//! Changes any number of a database's pages with one small write: the new pages are first staged as
//! another set, and then the entry switches to that set, or names it as its delta.
//!
//! [`cirrus_kv::page_sets`] has the life cycle of these sets. This module says where a database's
//! sets lie, and switches its entry between them.

use std::ops::Range;

use bytes::Bytes;
use cirrus_kv::page_sets::{self, Stageable};
use cirrus_kv::tables::database_pages::pages_of;
use cirrus_kv::transactions::locks::may_be_locked;
use cirrus_kv::{Transaction, effect};
use cirrus_proto::internal::v1::{
    DatabaseStage, SqlChange, StagedPages, StoredDatabase, StoredDelta, SweepOutcome, SweepPages,
    Table,
};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use crate::sqlite::file::Written;
use crate::storage::delta::merge_delta;
use crate::storage::keys::{
    UNUSED_SETS, entry_key, page_key, page_prefix, past, set_of_record, set_record_key,
};
use crate::storage::stored::{Changes, Stored, entry, store};
use crate::{DatabaseId, Databases};

/// The name of a set of a database's pages. Its owner is the database's entry.
struct DatabaseSet {
    database: DatabaseId,
    /// A database begins with set 0, which is never staged.
    id: u64,
}

/// What a database uses a set for.
#[derive(PartialEq, Eq)]
enum SetRole {
    /// It has the database's pages, which number `page_count`.
    Main {
        page_count: u32,
    },
    /// It has newer versions of some of them.
    Delta,
    Unused,
}

impl DatabaseSet {
    fn new(database: &DatabaseId, id: u64) -> Self {
        DatabaseSet {
            database: database.clone(),
            id,
        }
    }

    /// Returns what the database's entry uses this set for.
    fn role(&self, transaction: &Transaction<'_>) -> Result<SetRole, Failure> {
        let Some(present) = entry(transaction, &self.database)? else {
            return Ok(SetRole::Unused);
        };

        if present.page_set == self.id {
            let page_count = present.page_count;
            return Ok(SetRole::Main { page_count });
        }
        match present.delta {
            Some(delta) if delta.page_set == self.id => Ok(SetRole::Delta),
            _ => Ok(SetRole::Unused),
        }
    }

    /// Whether the staging of this set may begin: it is neither recorded, nor in use, nor set 0.
    fn is_new(&self, transaction: &Transaction<'_>) -> Result<bool, Failure> {
        if page_sets::has_record(self, transaction)? {
            return Ok(false);
        }
        Ok(self.role(transaction)? == SetRole::Unused && self.id != 0)
    }
}

impl Stageable for DatabaseSet {
    const RECORDS: u8 = UNUSED_SETS;
    const NOT_STAGED: &'static str = "the data that this large write had prepared is no longer \
                                      available; retry the request";

    fn of_record(key: &[u8]) -> Option<Self> {
        let (database, id) = set_of_record(key)?;
        Some(DatabaseSet { database, id })
    }

    fn record_key(&self) -> Bytes {
        set_record_key(&self.database, self.id)
    }

    fn unused_pages(&self, transaction: &Transaction<'_>) -> Result<Option<Range<Bytes>>, Failure> {
        let used_pages = match self.role(transaction)? {
            // Set 0 is used again if the database was created anew. Only pages after that
            // database's end are left over.
            SetRole::Main { page_count } => page_count,
            SetRole::Unused => 0,
            SetRole::Delta => {
                let problem = "a sweep must merge a delta before it deletes it";
                return Err(Failure::bug(problem));
            }
        };

        let prefix = page_prefix(&self.database, self.id);
        let start = page_key(&prefix, used_pages.saturating_add(1));
        let end = Bytes::from(past(&prefix));
        Ok(Some(start..end))
    }

    fn needs_merge(&self, transaction: &Transaction<'_>) -> Result<bool, Failure> {
        Ok(self.role(transaction)? == SetRole::Delta)
    }

    fn merge(&self, transaction: &mut Transaction<'_>) -> Result<u32, Failure> {
        Ok(merge_delta(transaction, &self.database)?.removed)
    }

    fn may_sweep(&self, transaction: &Transaction<'_>) -> bool {
        // A sweep does not wait for locks. A transaction that holds the user's has read where the
        // pages lie, and will write them and the entry back accordingly.
        !may_be_locked(&self.database.user, transaction.head().lock_buckets)
    }
}

impl Databases {
    /// Stages encoded pages in the page set `set`, which must be above 0, for a later switch of the
    /// database to that set. The parts must come in order, or this fails with `NOT_READY`. The
    /// database itself stays as it is.
    pub fn stage(
        &self,
        transaction: &mut Transaction<'_>,
        (id, set): (&DatabaseId, u64),
        part: &StagedPages,
    ) -> Result<(), Failure> {
        id.check(self.limits())?;
        let set = DatabaseSet::new(id, set);
        let staged_pages = if set.is_new(transaction)? {
            0
        } else {
            page_sets::check_staged(&set, transaction)?
        };

        let not_staged = || Failure::new(Reason::NotReady, DatabaseSet::NOT_STAGED);
        if part.first_page.checked_sub(1) != Some(staged_pages) {
            return Err(not_staged());
        }
        let added_pages = u32::try_from(part.pages.len()).map_err(|_| not_staged())?;
        let page_count = staged_pages
            .checked_add(added_pages)
            .ok_or_else(not_staged)?;

        let mut numbers = part.numbers.clone();
        if numbers.is_empty() {
            numbers.extend(part.first_page..=page_count);
        }
        if numbers.len() != part.pages.len() {
            let problem = "must have one number for each page";
            return Err(Failure::invalid_internal_field("numbers", problem));
        }

        let prefix = page_prefix(id, set.id);
        let effects = numbers.into_iter().zip(&part.pages).map(|(number, page)| {
            effect::put(Table::Objects, page_key(&prefix, number), page.clone())
        });
        page_sets::stage(&set, effects, page_count, transaction)
    }

    /// Commits the changes that were made on a private copy of a database. Fails with
    /// `TRANSACTION_ABORTED` if the database has changed since the copy was made.
    pub fn commit(
        &mut self,
        transaction: &mut Transaction<'_>,
        id: &DatabaseId,
        change: &SqlChange,
    ) -> Result<(), Failure> {
        let present = entry(transaction, id)?;
        check_unchanged(present.as_ref(), change.before.as_ref())?;

        let mut after = change.after.clone().unwrap_or_default();
        let present_set = present.as_ref().map_or(0, |present| present.page_set);
        let present_version = present.as_ref().map_or(0, |present| present.schema_version);
        let is_upgrade = after.schema_version > present_version;

        // A small change carries its pages. A large one has staged a delta, or the whole database.
        let stored = if let Some(delta) = after.delta.clone() {
            self.pool.close(id);
            publish_delta(transaction, id, present.as_ref(), after, &delta)?
        } else if after.page_set == present_set {
            if let Some(present) = &present {
                // This keeps the connection usable beyond the change.
                self.pool.note_stored(id, present);
            }
            let written = carried_pages(change, after.page_count);
            let (_generation, stored) =
                store(transaction, id, present.as_ref(), after, &written, None)?;
            stored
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
    /// database. A database that already has the entry's contents stays as it is, and the set is
    /// discarded. Fails with `CONDITION_FAILED` if the pages are needed and not staged.
    pub fn switch(
        &mut self,
        transaction: &mut Transaction<'_>,
        (id, set): (&DatabaseId, u64),
        restored: Option<&StoredDatabase>,
    ) -> Result<(), Failure> {
        id.check(self.limits())?;
        let present = entry(transaction, id)?;
        let set = DatabaseSet::new(id, set);
        let key = Bytes::from(entry_key(id));

        if let Some(restored) = restored {
            if let Some(present) = &present
                && has_contents_of(present, restored)
            {
                return page_sets::discard(&set, transaction);
            }

            page_sets::publish(&set, restored.page_count, transaction)?;
            let switched = StoredDatabase {
                page_set: set.id,
                changed_at_ms: transaction.now_ms(),
                delta: None,
                is_from_merge: false,
                ..restored.clone()
            };
            transaction.write(Table::Objects, key, switched.encode_to_vec().into())?;
        } else if present.is_some() {
            transaction.remove(Table::Objects, key)?;
        }

        self.pool.close(id);
        if let Some(replaced) = present {
            page_sets::retire(&DatabaseSet::new(id, replaced.page_set), transaction)?;
        }
        Ok(())
    }
}

/// Stores the entry `after`, with which a database uses the staged pages of its `delta`.
fn publish_delta(
    transaction: &mut Transaction<'_>,
    id: &DatabaseId,
    present: Option<&StoredDatabase>,
    mut after: StoredDatabase,
    delta: &StoredDelta,
) -> Result<Stored, Failure> {
    if present.is_none_or(|present| present.delta.is_some()) {
        let problem = "a delta needs a database whose earlier delta has been merged";
        return Err(Failure::bug(problem));
    }

    let set = DatabaseSet::new(id, delta.page_set);
    let pages = pages_of(delta).count();
    page_sets::publish(&set, pages as u32, transaction)?;
    // By this record, the sweep finds the delta and merges it.
    page_sets::retire(&set, transaction)?;

    let mut changes = Changes::default();
    changes.add_entry(id, &mut after, transaction.now_ms());
    changes.write(transaction)?;
    Ok(Stored {
        pages,
        ..Stored::default()
    })
}

/// Fails unless a database is as it was when its private copy was made. `None` means that it does
/// not exist.
fn check_unchanged(
    present: Option<&StoredDatabase>,
    copied: Option<&StoredDatabase>,
) -> Result<(), Failure> {
    let is_unchanged = match (present, copied) {
        (Some(present), Some(copied)) => {
            has_contents_of(present, copied) && present.page_set == copied.page_set
        }
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    };
    if is_unchanged {
        return Ok(());
    }
    let problem = "the database was restored, erased or changed during the transaction, so the \
                   transaction was rolled back; retry the transaction";
    Err(Failure::new(Reason::TransactionAborted, problem))
}

/// Returns the pages that a change carries, as if a request had just written them.
fn carried_pages(change: &SqlChange, page_count: u32) -> Written {
    let pages = change
        .pages
        .iter()
        .map(|(number, page)| (*number, page[..].into()))
        .collect();
    Written {
        page_count,
        pages,
        stored: Default::default(),
    }
}

/// Gives up a staged set of pages, so that a sweep deletes it. Does nothing if it is not staged.
pub fn discard_page_set(
    transaction: &mut Transaction<'_>,
    id: &DatabaseId,
    set: u64,
) -> Result<(), Failure> {
    page_sets::discard(&DatabaseSet::new(id, set), transaction)
}

/// Whether two entries describe the same pages, and the same state of the schema.
pub fn has_contents_of(one: &StoredDatabase, other: &StoredDatabase) -> bool {
    one.generation == other.generation
        && one.schema_version == other.schema_version
        && one.migration == other.migration
        && is_live(one) == is_live(other)
}

/// Whether a database can be used: it is neither being imported nor being removed.
pub fn is_live(entry: &StoredDatabase) -> bool {
    matches!(
        entry.stage(),
        DatabaseStage::Unspecified | DatabaseStage::Live
    )
}

/// Merges a part of a delta, or deletes some pages of sets that were replaced or abandoned.
pub fn sweep_page_sets(
    request: SweepPages,
    transaction: &mut Transaction<'_>,
) -> Result<SweepOutcome, Failure> {
    page_sets::sweep::<DatabaseSet>(request, transaction)
}
