//! Removes expired values, idle sessions, and the expired marks of imports.
//!
//! Reads hide expired values immediately; a sweep frees their space. The shard's leader proposes a
//! sweep from time to time, and another one immediately if the previous one left something to
//! remove. A sweep removes expired values first, then idle sessions, and then marks. It removes at
//! most `limit` entries, and no more bytes than fit into one write set. In an executor, it also
//! ends when its time is up.

use std::cell::OnceCell;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{SweepExpired, SweepOutcome, Table};

use crate::state::encoding::decode_expiry_key;
use crate::state::view::stop_if;
use crate::timers::import_marks;
use crate::{Transaction, sessions};

/// A sweep begins no further removal after this time, which includes its waits for the disk.
const TIME_TARGET_US: u64 = 5_000;
/// A sweep looks past at most this many leftovers of a split. The values behind them wait until the
/// replica has dropped those, which it does first of all.
const SKIPPED_LEFTOVERS_MAX: usize = 5_000;

/// Limits how much a sweep removes.
pub(crate) struct Budget {
    limit: usize,
    removed: usize,
    /// The node's time when the first removal began.
    began_us: OnceCell<u64>,
}

impl Budget {
    /// Whether one more removal is allowed.
    pub(crate) fn allows(&self, transaction: &Transaction<'_>) -> bool {
        let is_write_set_full =
            transaction.write_set_bytes() >= transaction.limits().write_set_bytes;
        self.removed < self.limit && !is_write_set_full && !self.is_time_up(transaction)
    }

    /// The time begins with the first removal. So each sweep makes progress, however long the scan
    /// for its candidates has taken.
    fn is_time_up(&self, transaction: &Transaction<'_>) -> bool {
        let Some(now_us) = transaction.scheduling().node_time_us() else {
            return false;
        };
        let began_us = self.began_us.get_or_init(|| now_us);
        self.removed > 0 && now_us.abs_diff(*began_us) >= TIME_TARGET_US
    }

    pub(crate) fn spend(&mut self) {
        self.removed += 1;
    }

    /// Returns how many entries to look up: one more than may be removed, to see whether any are
    /// left.
    pub(crate) fn candidates(&self) -> usize {
        self.limit - self.removed + 1
    }
}

/// Removes expired values and, if none of those are left, idle sessions and expired marks.
pub(crate) fn sweep(
    request: &SweepExpired,
    transaction: &mut Transaction<'_>,
) -> Result<SweepOutcome, Failure> {
    let mut budget = Budget {
        limit: request.limit as usize,
        removed: 0,
        began_us: OnceCell::new(),
    };

    let mut more = sweep_values(transaction, &mut budget)?;
    if !more {
        more = sessions::sweep(transaction, &mut budget)?;
    }
    if !more {
        more = import_marks::sweep(transaction, &mut budget)?;
    }

    Ok(SweepOutcome {
        removed: budget.removed as u32,
        more,
    })
}

/// Removes expired values, as far as the budget allows. Returns whether some are left.
fn sweep_values(transaction: &mut Transaction<'_>, budget: &mut Budget) -> Result<bool, Failure> {
    for index_key in expired_index_keys(transaction, budget.candidates())? {
        if !budget.allows(transaction) {
            return Ok(true);
        }

        let (expires_at_ms, key) = decode_expiry_key(&index_key)?;
        let key = index_key.slice_ref(key);
        match transaction.stored(&key)? {
            Some(stored) if stored.expires_at_ms == expires_at_ms => {
                transaction.sweep_value(key, &stored)
            }
            // The value was erased, so there is only the index entry to remove.
            _ => transaction.move_expiry(&key, expires_at_ms, 0),
        }
        budget.spend();
    }
    Ok(false)
}

/// Returns up to `count` keys of the expiry index whose values have expired.
///
/// It skips the leftovers that the shard has given up. Deleting one would put its name into this
/// shard's archived log, which the erasure of its user may no longer renew.
fn expired_index_keys(transaction: &Transaction<'_>, count: usize) -> Result<Vec<Bytes>, Failure> {
    // The index is sorted by expiry, and a value that expires right now has expired.
    let first_live_ms = transaction.now_ms().checked_add(1);
    let end_key = first_live_ms.map(u64::to_be_bytes);
    let end = end_key.as_ref().map(|end_key| &end_key[..]);

    let mut index_keys = Vec::new();
    let mut skipped_count = 0;
    transaction.scan_table(Table::Expiry, &[], end, &mut |index_key, _| {
        if transaction.head().has_given_up(Table::Expiry, index_key) {
            skipped_count += 1;
        } else {
            index_keys.push(Bytes::copy_from_slice(index_key));
        }

        stop_if(index_keys.len() >= count || skipped_count >= SKIPPED_LEFTOVERS_MAX)
    })?;
    Ok(index_keys)
}

/// Returns up to `count` of a table's keys in `[start, end)`.
pub(crate) fn first_keys(
    transaction: &Transaction<'_>,
    table: Table,
    start: &[u8],
    end: &[u8],
    count: usize,
) -> Result<Vec<Bytes>, Failure> {
    let mut keys = Vec::new();
    transaction.scan_table(table, start, Some(end), &mut |key, _| {
        keys.push(Bytes::copy_from_slice(key));
        stop_if(keys.len() >= count)
    })?;
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::{MemoryShard, Scheduling};

    /// An executor whose clock advances at each reading.
    struct SlowExecutor {
        now_us: Cell<u64>,
        step_us: u64,
    }

    impl Scheduling for SlowExecutor {
        fn node_time_us(&self) -> Option<u64> {
            self.now_us.set(self.now_us.get() + self.step_us);
            Some(self.now_us.get())
        }
    }

    #[test]
    fn a_sweep_ends_when_its_time_is_up_but_always_removes_something() {
        let mut shard = MemoryShard::default();
        let expires_at_ms = shard.begin().now_ms() + 1;
        for number in 0..100 {
            let key = Bytes::from(number.to_string());
            shard
                .try_run(|transaction| transaction.put(key, Bytes::new(), expires_at_ms, 0))
                .unwrap();
        }
        shard.advance_to(expires_at_ms);

        for (step_us, removed) in [(1, 100), (TIME_TARGET_US / 5, 5), (TIME_TARGET_US * 9, 1)] {
            let executor = SlowExecutor {
                now_us: Cell::new(0),
                step_us,
            };
            let mut transaction = shard.begin();
            transaction.set_scheduling(&executor);

            let outcome = sweep(&SweepExpired { limit: 1000 }, &mut transaction).unwrap();
            assert_eq!(outcome.removed, removed);
            assert_eq!(outcome.more, removed < 100);
        }
    }
}
