//! The marks by which a backfill recognises the users whom it has called.
//!
//! A mark is stored like that of an import, so splits, deletions, erasures and restores treat it as
//! its user's data. Its expiry is never reached, and only groups a backfill's marks in their index.
//! The value has the expiry, and then a [`BackfillOutcome`].
//!
//! Marks name their backfill by the time of its start. Ids begin again in a cluster that is
//! restored from a backup, which may have the old cluster's marks.
//!
//! A shard that deletes a backfill's marks keeps a [`StoredBackfillEnd`] in their place, for ever.
//! After a recovery or a restore, the catalog may not know that the backfill has ended.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    BackfillEffect, BackfillOutcome, StoredBackfillEnd, SweepBackfillMarks, SweepOutcome, Table,
};
use cirrus_proto::routing::routing_key;
use prost::Message as _;

use crate::sweep::first_keys;
use crate::tables::timer_keys::{
    import_mark_key, mark_expiries_from, mark_expiry_key, mark_of_expiry,
};
use crate::timers::import_marks;
use crate::{Savepoint, Transaction, View};

/// No clock reaches this time, so the sweep of expired data leaves these marks alone.
const FIRST_EXPIRY_MS: u64 = 1 << 62;
/// Maximum number of marks that one command deletes.
const SWEEP_MARKS_MAX: usize = 500;
/// In `TABLE_META`, the time of a backfill's start follows this prefix.
const ENDS_PREFIX: &[u8] = b"backfill-end/";

fn end_key(started_at_ms: u64) -> Bytes {
    [ENDS_PREFIX, &started_at_ms.to_be_bytes()].concat().into()
}

/// Whether a key of `TABLE_META` is that of a backfill's end.
pub(crate) fn is_end_key(key: &[u8]) -> bool {
    key.starts_with(ENDS_PREFIX)
}

/// Returns how a backfill has ended, if this shard has begun to delete its marks.
///
/// # Errors
/// INTERNAL if the record is unreadable.
pub fn find_end(started_at_ms: u64, view: &dyn View) -> Result<Option<StoredBackfillEnd>, Failure> {
    let stored = view.get(Table::Meta, &end_key(started_at_ms))?;
    let decoded = stored.map(StoredBackfillEnd::decode).transpose();
    decoded.map_err(Failure::corrupt)
}

/// Like [`find_end`], for the shard of a transaction.
///
/// # Errors
/// INTERNAL if the record is unreadable.
pub fn own_end(
    started_at_ms: u64,
    transaction: &Transaction<'_>,
) -> Result<Option<StoredBackfillEnd>, Failure> {
    find_end(started_at_ms, transaction.base_view())
}

fn mark_key(started_at_ms: u64, user: &[u8]) -> Bytes {
    import_mark_key(user, &started_at_ms.to_be_bytes())
}

fn expiry_ms(started_at_ms: u64) -> u64 {
    FIRST_EXPIRY_MS.saturating_add(started_at_ms)
}

/// Returns the outcome that a backfill has stored for a user.
///
/// # Errors
/// INTERNAL if the mark is unreadable.
pub fn find(
    started_at_ms: u64,
    user: &[u8],
    transaction: &Transaction<'_>,
) -> Result<Option<BackfillOutcome>, Failure> {
    let Some(stored) = transaction.read(Table::Objects, &mark_key(started_at_ms, user))? else {
        return Ok(None);
    };
    let Some(after_expiry) = stored.get(size_of::<u64>()..) else {
        return Err(Failure::corrupt(
            "a stored backfill record has no expiry time",
        ));
    };
    let outcome = BackfillOutcome::decode(after_expiry).map_err(Failure::corrupt)?;
    Ok(Some(outcome))
}

/// Stores a backfill's outcome for a user, or replaces it.
///
/// # Errors
/// Those of [`Transaction::write`].
pub fn store(
    started_at_ms: u64,
    user: &[u8],
    outcome: &BackfillOutcome,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let key = mark_key(started_at_ms, user);
    let expires_at_ms = expiry_ms(started_at_ms);
    let index_key = mark_expiry_key(expires_at_ms, &key);

    let mut stored = expires_at_ms.to_be_bytes().to_vec();
    stored.extend(outcome.encode_to_vec());
    transaction.write(Table::Objects, key, stored.into())?;
    transaction.write_unlimited(Table::Objects, index_key, Some(Bytes::new()));
    Ok(())
}

/// Marks the keys without a hash tag that a backfill's call has created since `start`. Each is a
/// new user, whose call could create the next one, without end.
///
/// # Errors
/// Those of [`Transaction::write`].
pub fn mark_created_users(
    started_at_ms: u64,
    start: Savepoint,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let untagged_keys: Vec<Bytes> = transaction
        .written_after(start, Table::Data)
        .filter(|(key, stored)| stored.is_some() && routing_key(key) == &key[..])
        .map(|(key, _)| key.clone())
        .collect();

    let skipped = BackfillOutcome {
        effect: BackfillEffect::Skipped.into(),
        ..BackfillOutcome::default()
    };
    for key in untagged_keys {
        let is_new = transaction.base_view().get(Table::Data, &key)?.is_none();
        if is_new && find(started_at_ms, &key, transaction)?.is_none() {
            store(started_at_ms, &key, &skipped, transaction)?;
        }
    }
    Ok(())
}

/// Whether an entry of `TABLE_OBJECTS` is a backfill's mark, or stands for one in the index.
///
/// # Errors
/// INTERNAL if the mark is unreadable.
pub fn is_part_of_mark(key: &[u8], stored: &[u8]) -> Result<bool, Failure> {
    let of_mark = import_marks::index_key_of(key, stored)?;
    let index_key = of_mark.as_deref().unwrap_or(key);
    let first_index_key = mark_expiries_from(FIRST_EXPIRY_MS);
    Ok(mark_of_expiry(index_key).is_some() && index_key >= first_index_key.as_slice())
}

/// Deletes the next marks of some backfills that have ended.
pub(crate) fn sweep(
    request: &SweepBackfillMarks,
    transaction: &mut Transaction<'_>,
) -> Result<SweepOutcome, Failure> {
    if let Some(end) = &request.end
        && own_end(request.last_started_at_ms, transaction)?.is_none()
    {
        let key = end_key(request.last_started_at_ms);
        transaction.write_unlimited(Table::Meta, key, Some(end.encode_to_vec().into()));
    }

    let start = mark_expiries_from(expiry_ms(request.first_started_at_ms));
    let end = mark_expiries_from(expiry_ms(request.last_started_at_ms).saturating_add(1));
    let index_keys = first_keys(transaction, Table::Objects, &start, &end, SWEEP_MARKS_MAX)?;

    let removed = index_keys.len();
    for index_key in index_keys {
        import_marks::remove(index_key, transaction)?;
    }
    Ok(SweepOutcome {
        removed: removed as u32,
        more: removed == SWEEP_MARKS_MAX,
    })
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::SweepExpired;

    use super::*;
    use crate::MemoryShard;

    #[test]
    fn a_mark_outlasts_any_outage_and_goes_only_with_its_own_backfill() {
        let mut shard = MemoryShard::default();
        let outcome = BackfillOutcome {
            attempt: 3,
            ..BackfillOutcome::default()
        };
        for started_at_ms in [7, 8, 9] {
            shard
                .try_run(|transaction| store(started_at_ms, b"ada", &outcome, transaction))
                .unwrap();
        }

        shard.advance_to(1 << 50);
        let of_expired = SweepExpired { limit: 100 };
        shard
            .try_run(|transaction| crate::sweep::sweep(&of_expired, transaction))
            .unwrap();
        let of_second = SweepBackfillMarks {
            first_started_at_ms: 8,
            last_started_at_ms: 8,
            slots: None,
            end: Some(StoredBackfillEnd::default()),
        };
        shard
            .try_run(|transaction| sweep(&of_second, transaction))
            .unwrap();

        let found = |started_at_ms| find(started_at_ms, b"ada", &shard.begin()).unwrap();
        assert_eq!(found(7), Some(outcome.clone()));
        assert_eq!(found(8), None);
        assert_eq!(found(9), Some(outcome));

        let has_ended = |started_at_ms| find_end(started_at_ms, &shard.view).unwrap().is_some();
        assert_eq!([7, 8, 9].map(has_ended), [false, true, false]);
    }
}
