//! The marks by which a repeated import recognises the timers and messages that it has stored.
//!
//! A mark lasts for [`IMPORT_MARK_LIFETIME`], and the sweep of expired data then deletes it. Each
//! mark has one entry in an index by which the sweep finds it, and never changes.
//! [Backfills](crate::backfill_marks) store their marks in the same form.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Table;

use crate::Transaction;
use crate::sweep::{Budget, first_keys};
use crate::tables::timer_keys::{
    is_import_mark, mark_expiries_from, mark_expiry_key, mark_of_expiry,
};

/// For this long, no import stores a timer or a message again.
pub const IMPORT_MARK_LIFETIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Stores a mark that does not exist yet.
pub fn add(transaction: &mut Transaction<'_>, mark_key: Bytes) {
    let lifetime_ms = IMPORT_MARK_LIFETIME.as_millis() as u64;
    let expires_at_ms = transaction.expiry_after(lifetime_ms);
    let index_key = mark_expiry_key(expires_at_ms, &mark_key);
    let stored = Bytes::copy_from_slice(&expires_at_ms.to_be_bytes());

    transaction.write_unlimited(Table::Objects, mark_key, Some(stored));
    transaction.write_unlimited(Table::Objects, index_key, Some(Bytes::new()));
}

/// Returns the key in the index for one of a user's entries; `None` unless that is a mark.
pub(crate) fn index_key_of(key: &[u8], stored: &[u8]) -> Result<Option<Bytes>, Failure> {
    if !is_import_mark(key) {
        return Ok(None);
    }
    let Some(expiry) = stored.first_chunk::<8>() else {
        return Err(Failure::corrupt(
            "a stored record of imported timers has no expiry time",
        ));
    };
    Ok(Some(mark_expiry_key(u64::from_be_bytes(*expiry), key)))
}

/// Removes expired marks, as far as the budget allows. Returns whether some are left.
pub(crate) fn sweep(
    transaction: &mut Transaction<'_>,
    budget: &mut Budget,
) -> Result<bool, Failure> {
    let start = mark_expiries_from(0);
    let end = mark_expiries_from(transaction.now_ms().saturating_add(1));
    let count = budget.candidates();

    for index_key in first_keys(transaction, Table::Objects, &start, &end, count)? {
        if !budget.allows(transaction) {
            return Ok(true);
        }
        remove(index_key, transaction)?;
        budget.spend();
    }
    Ok(false)
}

/// Removes an entry of the index, and its mark.
pub(crate) fn remove(index_key: Bytes, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let Some(mark_key) = mark_of_expiry(&index_key) else {
        return Err(Failure::corrupt(
            "a stored record of imported timers has a malformed key",
        ));
    };
    transaction.write_unlimited(Table::Objects, mark_key, None);
    transaction.write_unlimited(Table::Objects, index_key, None);
    Ok(())
}
