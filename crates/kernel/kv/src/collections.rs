//! The sets of collections' pages. [`page_sets`] has their life cycle, and `cirrus-redis-commands`
//! knows what is in them.
//!
//! Whatever replaces or removes a collection only retires its [`PageSet`], which takes constant
//! time. The writer cannot always know whether another key has taken the set over, as in a rename
//! from another shard. A [`sweep`] therefore asks the key in page 0.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, StoredCollection, SweepOutcome, SweepPages, Table};

use crate::page_sets::{self, Stageable};
use crate::state::view::stop_if;
use crate::tables::collection_keys::{self, PageSet};
use crate::transactions::locks::may_be_locked;
use crate::{Transaction, Value};

/// The number of the page that names the key which owns a set of pages. A sweep spares the set
/// while that key still has it.
pub const OWNER_PAGE: u64 = 0;
/// The `page_count` in the records of staged collections, whose pages are not counted.
const UNCOUNTED: u32 = 0;

impl Stageable for PageSet<'_> {
    const RECORDS: u8 = collection_keys::RECORDS;
    const NOT_STAGED: &'static str = "the temporary data of a large write to a Redis collection is \
                                      missing, so the write had no effect; retry the request";

    fn of_record(key: &[u8]) -> Option<Self> {
        let (set, _) = PageSet::parse(key)?;
        Some(PageSet {
            user: Cow::Owned(set.user.into_owned()),
            id: set.id,
        })
    }

    fn record_key(&self) -> Bytes {
        PageSet::record_key(self)
    }

    fn unused_pages(&self, transaction: &Transaction<'_>) -> Result<Option<Range<Bytes>>, Failure> {
        let numbers = match owner_of_set(self, transaction)? {
            // A change that was never committed may have left pages and free lists in between.
            Some(owner) => owner.last_page + 1..free_lists_start(owner.free_lists),
            None => OWNER_PAGE..u64::MAX,
        };
        Ok(Some(
            self.page_key(numbers.start)..self.page_key(numbers.end),
        ))
    }

    fn freed_pages(
        &self,
        count: usize,
        transaction: &Transaction<'_>,
    ) -> Result<Vec<Bytes>, Failure> {
        let Some(owner) = owner_of_set(self, transaction)? else {
            return Ok(Vec::new());
        };

        let mut keys = Vec::new();
        let mut add_list = |list_key: &[u8], list: &[u8]| {
            let (numbers, _) = list.as_chunks();
            keys.extend(
                numbers
                    .iter()
                    .map(|number| self.page_key(u64::from_be_bytes(*number))),
            );
            keys.push(Bytes::copy_from_slice(list_key));
            stop_if(keys.len() >= count)
        };
        let start = self.page_key(free_lists_start(owner.free_lists));
        let end = self.page_key(u64::MAX);
        transaction.scan_table(Table::Objects, &start, Some(&end), &mut add_list)?;
        Ok(keys)
    }

    fn may_sweep(&self, transaction: &Transaction<'_>) -> bool {
        // A transaction that holds the user's lock may yet renew a collection that has expired
        // meanwhile.
        !may_be_locked(&self.user, transaction.head().lock_buckets)
    }

    /// Never fails: unlike a database's pages, these are not held to the write set's limit.
    fn write(
        key: Bytes,
        value: Option<Bytes>,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        transaction.write_unlimited(Table::Objects, key, value);
        Ok(())
    }
}

/// Returns the collection that uses a set, even if it has expired.
fn owner_of_set(
    set: &PageSet<'_>,
    transaction: &Transaction<'_>,
) -> Result<Option<Box<StoredCollection>>, Failure> {
    let Some(owner_key) = transaction.read(Table::Objects, &set.page_key(OWNER_PAGE))? else {
        return Ok(None);
    };
    let collection = transaction
        .stored(&owner_key)?
        .and_then(|value| value.collection);
    Ok(collection.filter(|collection| collection.page_set == set.id))
}

/// Returns the number of the page with the last of so many [free lists](crate::staged_changes).
/// They count down from the highest number.
pub(crate) fn free_lists_start(list_count: u64) -> u64 {
    u64::MAX - list_count
}

/// Returns an id that no set of the transaction's users has.
pub fn new_page_set(transaction: &mut Transaction<'_>) -> u64 {
    transaction.head_mut().revision += 1;
    transaction.head().revision
}

/// Returns the id under which the restore with this random token stages a set.
pub fn staged_id(id: u64, token: u64) -> u64 {
    id ^ token
}

/// Stages the pages of collections for the restore of a user. No key refers to them until the
/// restore is published. Each set must begin with its page 0.
pub fn stage(
    user: &[u8],
    pages: &[Effect],
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for page in pages {
        let (set, number) = match PageSet::parse(&page.key) {
            Some((set, Some(number))) if *set.user == *user => (set, number),
            _ => {
                let problem = "must belong to the user's collections";
                return Err(Failure::invalid_internal_field("pages", problem));
            }
        };

        if number != OWNER_PAGE {
            page_sets::check_staged(&set, transaction)?;
        }
        page_sets::stage(&set, [page.clone()], UNCOUNTED, transaction)?;
    }
    Ok(())
}

/// Switches a restored value to its staged pages, if it has pages. Fails with `CONDITION_FAILED` if
/// they are not staged.
pub(crate) fn adopt_staged(
    user: &[u8],
    token: u64,
    value: &mut Value,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let Some(collection) = &mut value.collection else {
        return Ok(());
    };
    if collection.page_set == 0 {
        return Ok(());
    }

    collection.page_set = staged_id(collection.page_set, token);
    let set = PageSet::new(user, collection.page_set);
    page_sets::publish(&set, UNCOUNTED, transaction)?;

    // The copy includes what staged changes had left for a sweep.
    page_sets::retire(&set, transaction)
}

/// Deletes some pages that no key uses.
pub fn sweep(transaction: &mut Transaction<'_>) -> Result<SweepOutcome, Failure> {
    page_sets::sweep::<PageSet<'_>>(SweepPages::default(), transaction)
}
