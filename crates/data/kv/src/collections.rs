//! The life of collections' pages. `cirrus-redis-commands` knows what is in them.
//!
//! Whatever replaces or removes a collection only leaves a record for its [`PageSet`], which takes
//! constant time. The writer cannot always know whether another key has taken the set over, as in a
//! rename from another shard. A [`sweep`] therefore asks the key in page 0.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, SweepOutcome, Table};
use cirrus_proto::{Failure, Reason};

use crate::sweep::first_keys;
use crate::tables::collection_keys::{PageSet, RECORDS};
use crate::transactions::locks::may_be_locked;
use crate::{Transaction, Value, effect};

/// A staged set that was not published for this long is deleted.
const ABANDONED_AFTER_MS: u64 = 10 * 60 * 1000;
/// Maximum number of keys that one sweep deletes.
const SWEPT_MAX: usize = 1000;

/// Returns an id that no set of the transaction's users has.
pub fn new_page_set(tx: &mut Transaction<'_>) -> u64 {
    tx.head_mut().revision += 1;
    tx.head().revision
}

/// Returns the id under which the restore with this random token stages a set.
pub fn staged_id(id: u64, token: u64) -> u64 {
    id ^ token
}

fn due_at_ms(record: &[u8]) -> u64 {
    record.try_into().map_or(0, u64::from_be_bytes)
}

fn set_due(set: &PageSet<'_>, at_ms: Option<u64>, tx: &mut Transaction<'_>) {
    tx.write_unlimited(
        Table::Objects,
        set.record_key(),
        at_ms.map(|at_ms| Bytes::copy_from_slice(&at_ms.to_be_bytes())),
    );
}

/// Fails unless a set is being staged, and its deletion has not begun.
fn check_staged(set: &PageSet<'_>, reason: Reason, tx: &Transaction<'_>) -> Result<(), Failure> {
    let record = tx
        .read(Table::Objects, &set.record_key())?
        .filter(|record| due_at_ms(record) != 0);
    record
        .map(drop)
        .ok_or_else(|| Failure::new(reason, "the pages of a collection are not staged"))
}

/// Stores pages for the restore of a user, which no key has yet. Each set must begin with its
/// page 0.
pub fn stage(user: &[u8], pages: &[Effect], tx: &mut Transaction<'_>) -> Result<(), Failure> {
    for page in pages {
        let Some((set, Some(number))) =
            PageSet::parse(&page.key).filter(|(set, _)| *set.user == *user)
        else {
            return Err(Failure::invalid_field(
                "pages",
                "must belong to the user's collections",
            ));
        };
        if number > 0 {
            check_staged(&set, Reason::NotReady, tx)?;
        }
        set_due(&set, Some(tx.now_ms() + ABANDONED_AFTER_MS), tx);
        tx.write_unlimited(
            Table::Objects,
            page.key.clone(),
            effect::value_after(page).cloned(),
        );
    }
    Ok(())
}

/// Switches a restored value to its staged pages, if it has pages. Fails with `CONDITION_FAILED` if
/// they are not staged.
pub(crate) fn adopt_staged(
    user: &[u8],
    token: u64,
    value: &mut Value,
    tx: &mut Transaction<'_>,
) -> Result<(), Failure> {
    if let Some(collection) = value
        .collection
        .as_mut()
        .filter(|collection| collection.page_set != 0)
    {
        collection.page_set = staged_id(collection.page_set, token);
        let set = PageSet::new(user, collection.page_set);
        check_staged(&set, Reason::ConditionFailed, tx)?;
        set_due(&set, None, tx);
    }
    Ok(())
}

/// Deletes some pages that no key uses.
pub fn sweep(tx: &mut Transaction<'_>) -> Result<SweepOutcome, Failure> {
    let mut due = Vec::new();
    let mut removed = 0;
    tx.scan_table(
        Table::Objects,
        &[RECORDS],
        Some(&[RECORDS + 1]),
        &mut |key, record| {
            // A transaction that holds the user's lock may yet renew a collection that has expired
            // meanwhile.
            let is_free = PageSet::parse(key)
                .is_some_and(|(set, _)| !may_be_locked(&set.user, tx.head().lock_buckets));
            due.extend((is_free && due_at_ms(record) <= tx.now_ms()).then(|| key.to_vec()));
            if due.len() < SWEPT_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        },
    )?;
    for (set, _) in due.iter().filter_map(|key| PageSet::parse(key)) {
        let holder = tx
            .read(Table::Objects, &set.page_key(0))?
            .map(|key| tx.stored(&key))
            .transpose()?
            .flatten();
        if holder.is_none_or(|value| value.page_set() != set.id) {
            let keys = first_keys(
                tx,
                Table::Objects,
                &set.page_key(0),
                Some(&set.page_key(u64::MAX)),
                SWEPT_MAX - removed,
            )?;
            removed += keys.len();
            keys.into_iter()
                .for_each(|key| tx.write_unlimited(Table::Objects, key, None));
        }
        set_due(&set, (removed >= SWEPT_MAX).then_some(0), tx);
        removed += 1;
        if removed >= SWEPT_MAX {
            break;
        }
    }
    Ok(SweepOutcome {
        removed: removed as u32,
        more: removed >= SWEPT_MAX,
    })
}
