//! The life cycle of a set of pages: it is staged, published, retired and swept.
//!
//! A database or a collection can be far larger than a log entry, and must still be replaced at
//! once. Its pages therefore form a *set*, which its *owner* names: the database's entry, or the
//! collection's key. New pages are staged as another set, in many commands, and one small write
//! switches the owner to it. A set that may be unused has a *record*, by which a sweep finds it.
//!
//! ```text
//! command                        owner names   set 5                set 9
//!                                5             4 pages, no record   -
//! stage 2 pages, at 1000 ms      5             4 pages, no record   2 pages, staged at 1000 ms
//! stage 1 page, at 1020 ms       5             4 pages, no record   3 pages, staged at 1020 ms
//! publish set 9, retire set 5    9             4 pages, retired     3 pages, no record
//! sweep                          9             -                    3 pages, no record
//! ```
//!
//! If the sender had failed before the switch, set 9 would have been abandoned ten minutes after
//! its last page, and a sweep would have deleted it instead.
//!
//! Invariants:
//! 1. Pages that no owner uses have a record. [`stage`] writes it with the pages, and whoever takes
//!    an owner away from its pages [retires](retire) their set in the same transaction.
//! 2. A record does not prove that its set is unused. A [`sweep`] deletes only the pages that
//!    [`Stageable::unused_pages`] and [`Stageable::freed_pages`] return, in the transaction that
//!    has asked.
//! 3. A sweep that deletes only a part of a set leaves it retired. [`check_staged`] and [`publish`]
//!    refuse a retired set, so a sender that returns late cannot publish what is left.
//! 4. A sweep removes a record only after the last unused page, and once [`Stageable::merge`] has
//!    nothing left to move.
//!
//! A record is a [`StoredPageSet`], in `TABLE_OBJECTS` like the pages. [`Stageable`] says what
//! differs between the kinds of sets.

use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, StoredPageSet, SweepOutcome, SweepPages, Table};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use crate::state::encoding::decode_message;
use crate::state::view::stop_if;
use crate::sweep::first_keys;
use crate::{Transaction, effect};

/// The size of the pages that a sender stages with one command. It is small, so that other users'
/// requests are replicated between the parts.
pub const PART_BYTES: usize = 512 << 10;

/// A staged set that has got no pages for this long is abandoned.
const ABANDONED_AFTER_MS: u64 = 10 * 60 * 1000;
/// Maximum number of keys that one sweep deletes. This many fit into the smallest write set.
const SWEPT_MAX: usize = 1000;

/// The record of a retired set: a [`StoredPageSet`] whose fields are all 0.
pub(crate) const RETIRED: &[u8] = &[];

/// The name of a set of pages. Each kind of set says where its keys lie, and who owns it.
pub trait Stageable: Sized {
    /// The first byte of the keys of this kind's records.
    const RECORDS: u8;
    /// The message of the failure for a set that should be staged, and is not.
    const NOT_STAGED: &'static str;

    /// Returns the set whose record has this key; `None` if the key is malformed.
    fn of_record(key: &[u8]) -> Option<Self>;

    /// Returns the key of the set's record.
    fn record_key(&self) -> Bytes;

    /// Asks the set's owner, and returns the range of the pages that it does not use; `None` if it
    /// uses them all.
    fn unused_pages(&self, transaction: &Transaction<'_>) -> Result<Option<Range<Bytes>>, Failure>;

    /// Returns unused pages that lie among those in use: at least `count`, or all that are left.
    fn freed_pages(&self, _count: usize, _: &Transaction<'_>) -> Result<Vec<Bytes>, Failure> {
        Ok(Vec::new())
    }

    /// Whether the owner still uses pages that must move out of this retired set.
    fn needs_merge(&self, _transaction: &Transaction<'_>) -> Result<bool, Failure> {
        Ok(false)
    }

    /// Moves some of those pages, and returns their number.
    fn merge(&self, _transaction: &mut Transaction<'_>) -> Result<u32, Failure> {
        Ok(0)
    }

    /// Whether a sweep may look at the set now. If not, its record stays for a later sweep.
    fn may_sweep(&self, _transaction: &Transaction<'_>) -> bool {
        true
    }

    /// Stores a page or a record, or removes it if there is no value.
    fn write(
        key: Bytes,
        value: Option<Bytes>,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        transaction.write_within_limit(Table::Objects, key, value)
    }
}

/// Whether a set is staged or retired.
pub fn has_record<S: Stageable>(set: &S, transaction: &Transaction<'_>) -> Result<bool, Failure> {
    let stored = transaction.read(Table::Objects, &set.record_key())?;
    Ok(stored.is_some())
}

/// Returns the `page_count` with which a set was last staged. Fails with `NOT_READY` if it is not
/// staged.
pub fn check_staged<S: Stageable>(set: &S, transaction: &Transaction<'_>) -> Result<u32, Failure> {
    staged_page_count(set, transaction)?
        .ok_or_else(|| Failure::new(Reason::NotReady, S::NOT_STAGED))
}

/// Adds pages to a set, one for each effect, and renews its record, so that it is not abandoned.
/// `page_count` includes the earlier pages. Unless these pages begin the set, the caller must have
/// called [`check_staged`].
pub fn stage<S: Stageable>(
    set: &S,
    pages: impl IntoIterator<Item = Effect>,
    page_count: u32,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    for page in pages {
        let contents = effect::value_after(&page).cloned();
        S::write(page.key, contents, transaction)?;
    }

    let record = StoredPageSet {
        // The time 0 would mean that the set is retired.
        staged_at_ms: transaction.now_ms().max(1),
        page_count,
    };
    let stored = Bytes::from(record.encode_to_vec());
    S::write(set.record_key(), Some(stored), transaction)
}

/// Marks a staged set as in use by removing its record, so that no sweep deletes it. The caller
/// must switch the owner to it in the same transaction. Fails with `CONDITION_FAILED` unless it is
/// staged with this `page_count`.
pub fn publish<S: Stageable>(
    set: &S,
    page_count: u32,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if staged_page_count(set, transaction)? != Some(page_count) {
        return Err(Failure::new(Reason::ConditionFailed, S::NOT_STAGED));
    }
    S::write(set.record_key(), None, transaction)
}

/// Marks a set as retired, so that a sweep deletes its unused pages. This takes constant time.
pub fn retire<S: Stageable>(set: &S, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let record = Bytes::from_static(RETIRED);
    S::write(set.record_key(), Some(record), transaction)
}

/// Retires a set if it is still staged. Does nothing if it was published.
pub fn discard<S: Stageable>(set: &S, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    if staged_page_count(set, transaction)?.is_some() {
        retire(set, transaction)?;
    }
    Ok(())
}

/// Merges or deletes some pages of one kind's retired and abandoned sets. Each moved page, and each
/// record that it has dealt with, counts as a removed key.
pub fn sweep<S: Stageable>(
    request: SweepPages,
    transaction: &mut Transaction<'_>,
) -> Result<SweepOutcome, Failure> {
    let mut removed = 0;
    for set in due_sets::<S>(transaction)? {
        if set.needs_merge(transaction)? {
            if !request.merges {
                continue;
            }
            // One part of a merge is all that fits into a sweep.
            return Ok(SweepOutcome {
                removed: removed as u32 + set.merge(transaction)?,
                more: true,
            });
        }

        let pages_max = SWEPT_MAX - removed;
        let deleted_pages = delete_unused_pages(&set, pages_max, transaction)?;
        if deleted_pages < pages_max {
            S::write(set.record_key(), None, transaction)?;
        } else {
            // Pages may be left. If the set was abandoned, its record still calls it staged.
            retire(&set, transaction)?;
        }

        removed += deleted_pages + 1;
        if removed >= SWEPT_MAX {
            break;
        }
    }

    Ok(SweepOutcome {
        removed: removed as u32,
        more: removed >= SWEPT_MAX,
    })
}

/// Returns the `page_count` of a staged set; `None` if the set has no record, or is retired.
pub(crate) fn staged_page_count<S: Stageable>(
    set: &S,
    transaction: &Transaction<'_>,
) -> Result<Option<u32>, Failure> {
    let Some(stored) = transaction.read(Table::Objects, &set.record_key())? else {
        return Ok(None);
    };

    let record = decode_record(&stored)?;
    if is_retired(&record) {
        return Ok(None);
    }
    Ok(Some(record.page_count))
}

/// Returns the first sets that a sweep should look at.
fn due_sets<S: Stageable>(transaction: &Transaction<'_>) -> Result<Vec<S>, Failure> {
    let mut sets = Vec::new();
    let mut visit = |key: &[u8], stored: &[u8]| {
        if is_due(stored, transaction.now_ms())
            && !transaction.head().has_given_up(Table::Objects, key)
            && let Some(set) = S::of_record(key)
            && set.may_sweep(transaction)
        {
            sets.push(set);
        }

        stop_if(sets.len() >= SWEPT_MAX)
    };

    let start = [S::RECORDS];
    let end = [S::RECORDS + 1];
    transaction.scan_table(Table::Objects, &start, Some(&end), &mut visit)?;
    Ok(sets)
}

/// Deletes about `pages_max` pages that the set's owner does not use, and returns their number.
fn delete_unused_pages<S: Stageable>(
    set: &S,
    pages_max: usize,
    transaction: &mut Transaction<'_>,
) -> Result<usize, Failure> {
    debug_assert!(pages_max > 0, "a sweep stops when it may delete no more");
    let Some(Range { start, end }) = set.unused_pages(transaction)? else {
        return Ok(0);
    };

    let mut keys = first_keys(transaction, Table::Objects, &start, &end, pages_max)?;
    if keys.len() < pages_max {
        keys.extend(set.freed_pages(pages_max - keys.len(), transaction)?);
    }

    let deleted_pages = keys.len();
    for key in keys {
        S::write(key, None, transaction)?;
    }
    Ok(deleted_pages)
}

fn decode_record(stored: &[u8]) -> Result<StoredPageSet, Failure> {
    decode_message(stored, "the page metadata of a database or collection")
}

fn is_retired(record: &StoredPageSet) -> bool {
    record.staged_at_ms == 0
}

/// Whether a record's set is retired or abandoned.
fn is_due(stored: &[u8], now_ms: u64) -> bool {
    // A set with a damaged record cannot be published, so it is as good as retired.
    let Ok(record) = decode_record(stored) else {
        return true;
    };
    is_retired(&record) || now_ms >= record.staged_at_ms.saturating_add(ABANDONED_AFTER_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryShard;

    const PAGES: u8 = 200;
    /// The key whose value is the id of the set in use.
    const OWNER: &[u8] = &[202];

    struct TestSet {
        id: u8,
    }

    impl TestSet {
        fn page_key(&self, number: u32) -> Bytes {
            let mut key = vec![PAGES, self.id];
            key.extend(number.to_be_bytes());
            key.into()
        }
    }

    impl Stageable for TestSet {
        const RECORDS: u8 = 201;
        const NOT_STAGED: &'static str = "not staged";

        fn of_record(key: &[u8]) -> Option<Self> {
            key.get(1).map(|&id| TestSet { id })
        }

        fn record_key(&self) -> Bytes {
            vec![Self::RECORDS, self.id].into()
        }

        fn unused_pages(
            &self,
            transaction: &Transaction<'_>,
        ) -> Result<Option<Range<Bytes>>, Failure> {
            let owner = transaction.read(Table::Objects, OWNER)?;
            if owner.is_some_and(|owner| owner[0] == self.id) {
                return Ok(None);
            }
            Ok(Some(self.page_key(0)..self.page_key(u32::MAX)))
        }
    }

    const OLD: TestSet = TestSet { id: 5 };
    const NEW: TestSet = TestSet { id: 9 };

    /// Stages the pages with these numbers, which are counted from 0.
    fn stage_pages(shard: &mut MemoryShard, set: &TestSet, numbers: Range<u32>) {
        let page_count = numbers.end;
        let pages =
            numbers.map(|number| effect::put(Table::Objects, set.page_key(number), "page".into()));
        shard
            .try_run(|transaction| stage(set, pages, page_count, transaction))
            .unwrap();
    }

    /// Publishes a set, and switches the owner to it.
    fn switch(shard: &mut MemoryShard, set: &TestSet, page_count: u32) -> Result<(), Failure> {
        shard.try_run(|transaction| {
            publish(set, page_count, transaction)?;
            let owner = Bytes::from_static(OWNER);
            transaction.write(Table::Objects, owner, vec![set.id].into())
        })
    }

    fn sweep_once(shard: &mut MemoryShard) -> SweepOutcome {
        let request = SweepPages::default();
        shard
            .try_run(|transaction| sweep::<TestSet>(request, transaction))
            .unwrap()
    }

    fn count_pages(shard: &MemoryShard, set: &TestSet) -> usize {
        let keys = shard.view.table(Table::Objects).keys();
        keys.filter(|key| key.starts_with(&[PAGES, set.id])).count()
    }

    fn stored_record<'s>(shard: &'s MemoryShard, set: &TestSet) -> Option<&'s [u8]> {
        let stored = shard.view.table(Table::Objects).get(&set.record_key())?;
        Some(&stored[..])
    }

    #[test]
    fn a_sweep_deletes_the_replaced_set_and_leaves_the_published_one() {
        let mut shard = MemoryShard::default();
        stage_pages(&mut shard, &OLD, 0..4);
        switch(&mut shard, &OLD, 4).unwrap();
        stage_pages(&mut shard, &NEW, 0..3);
        switch(&mut shard, &NEW, 3).unwrap();
        shard
            .try_run(|transaction| retire(&OLD, transaction))
            .unwrap();

        shard.head.clock_ms += 2 * ABANDONED_AFTER_MS;
        let outcome = sweep_once(&mut shard);
        assert_eq!(outcome.removed, 5, "four pages and their record");
        assert!(!outcome.more);
        assert_eq!(count_pages(&shard, &OLD), 0);
        assert_eq!(count_pages(&shard, &NEW), 3);
        assert_eq!(stored_record(&shard, &OLD), None);
        assert_eq!(stored_record(&shard, &NEW), None);
    }

    #[test]
    fn a_set_is_abandoned_only_long_after_its_last_page() {
        let mut shard = MemoryShard::default();
        stage_pages(&mut shard, &NEW, 0..2);
        shard.head.clock_ms = 1020;
        stage_pages(&mut shard, &NEW, 2..3);

        shard.head.clock_ms += ABANDONED_AFTER_MS - 1;
        assert_eq!(sweep_once(&mut shard).removed, 0);

        shard.head.clock_ms += 1;
        sweep_once(&mut shard);
        assert_eq!(shard.view.count(Table::Objects), 0);
    }

    #[test]
    fn only_a_complete_set_is_published() {
        let mut shard = MemoryShard::default();
        let missing = switch(&mut shard, &NEW, 0).unwrap_err();
        assert_eq!(missing.reason, Reason::ConditionFailed);

        stage_pages(&mut shard, &NEW, 0..2);
        let incomplete = switch(&mut shard, &NEW, 3).unwrap_err();
        assert_eq!(incomplete.reason, Reason::ConditionFailed);
    }

    #[test]
    fn a_partly_swept_set_is_neither_continued_nor_published() {
        let mut shard = MemoryShard::default();
        let page_count = SWEPT_MAX as u32 + 10;
        stage_pages(&mut shard, &NEW, 0..page_count);
        shard.head.clock_ms += 2 * ABANDONED_AFTER_MS;
        assert!(sweep_once(&mut shard).more);
        assert_eq!(count_pages(&shard, &NEW), 10);

        let continued = shard.try_run(|transaction| check_staged(&NEW, transaction));
        assert_eq!(continued.unwrap_err().reason, Reason::NotReady);
        let published = switch(&mut shard, &NEW, page_count);
        assert_eq!(published.unwrap_err().reason, Reason::ConditionFailed);

        assert!(!sweep_once(&mut shard).more);
        assert_eq!(shard.view.count(Table::Objects), 0);
    }

    #[test]
    fn a_retired_set_keeps_the_pages_that_its_owner_uses() {
        let mut shard = MemoryShard::default();
        stage_pages(&mut shard, &OLD, 0..4);
        switch(&mut shard, &OLD, 4).unwrap();
        shard
            .try_run(|transaction| retire(&OLD, transaction))
            .unwrap();

        sweep_once(&mut shard);
        assert_eq!(count_pages(&shard, &OLD), 4);
        assert_eq!(stored_record(&shard, &OLD), None);
    }

    #[test]
    fn only_a_staged_set_is_discarded() {
        let mut shard = MemoryShard::default();
        stage_pages(&mut shard, &OLD, 0..4);
        switch(&mut shard, &OLD, 4).unwrap();
        stage_pages(&mut shard, &NEW, 0..3);

        for set in [&OLD, &NEW] {
            shard
                .try_run(|transaction| discard(set, transaction))
                .unwrap();
        }
        assert_eq!(stored_record(&shard, &OLD), None);
        assert_eq!(stored_record(&shard, &NEW), Some(RETIRED));
    }

    #[test]
    fn records_keep_their_released_format() {
        let mut shard = MemoryShard::default();
        shard.head.clock_ms = 100;
        stage_pages(&mut shard, &NEW, 0..3);
        assert_eq!(stored_record(&shard, &NEW).unwrap(), [0x08, 100, 0x10, 3]);

        shard
            .try_run(|transaction| retire(&NEW, transaction))
            .unwrap();
        assert!(stored_record(&shard, &NEW).unwrap().is_empty());
    }
}
