//! Reads the due index. It also has the entries that a split has left in the shard, which are
//! skipped.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Done, Table};
use cirrus_proto::v1::TimerId;

use super::record::{Timer, queue_of};
use crate::tables::timer_keys::{DUE, due_from, due_time, id_of_due};
use crate::{ShardHead, Transaction};

/// [`DueScan::next`] stops after it has skipped this many entries, and [`advance`] at the next time
/// after that.
const SKIPPED_MAX: usize = 10_000;

/// One pass through the entries that were due when it began. It remembers its position, so that it
/// never walks over the remains of the entries that have run.
#[derive(Clone, Debug)]
pub struct DueScan {
    /// `None` once the pass has ended.
    next_key: Option<Vec<u8>>,
    end: Vec<u8>,
}

impl DueScan {
    /// Begins a pass at the head's time. Returns `None` if nothing can be due.
    pub fn begin(head: &ShardHead) -> Option<DueScan> {
        // The time 0 says that the shard has no timer or message to run.
        if head.next_timer_ms == 0 || head.next_timer_ms > head.clock_ms {
            return None;
        }
        Some(DueScan {
            next_key: Some(due_from(head.next_timer_ms)),
            end: due_from(head.clock_ms + 1),
        })
    }

    /// Whether it has returned all entries.
    pub fn has_ended(&self) -> bool {
        self.next_key.is_none()
    }

    /// Returns up to `count` further timers and message queues that are due, the earliest first,
    /// each with the maximum number of handler calls to make for it. Leaves out those of the
    /// `skipped` users, and may then return fewer.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn next(
        &mut self,
        transaction: &Transaction<'_>,
        count: usize,
        skipped: &BTreeSet<Bytes>,
    ) -> Result<Vec<(TimerId, u64)>, Failure> {
        let Some(start) = self.next_key.take() else {
            return Ok(Vec::new());
        };

        let mut ids = Vec::new();
        let mut skipped_count = 0;
        let mut visit = |key: &[u8], _: &[u8]| {
            if ids.len() == count || skipped_count == SKIPPED_MAX {
                self.next_key = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            match id_in_own_slots(transaction, key) {
                Some(id) if !skipped.contains(&id.user) => ids.push(id),
                _ => skipped_count += 1,
            }
            ControlFlow::Continue(())
        };
        transaction.scan_table(Table::Objects, &start, Some(&self.end), &mut visit)?;

        let mut with_calls = Vec::with_capacity(ids.len());
        for id in ids {
            let calls = calls_max(transaction, &id)?;
            with_calls.push((id, calls));
        }
        Ok(with_calls)
    }
}

/// Returns how many calls are worth trying for a timer or a queue that is due.
fn calls_max(transaction: &Transaction<'_>, id: &TimerId) -> Result<u64, Failure> {
    let Some(queue) = queue_of(transaction, id)? else {
        return Ok(1);
    };
    let message_count = queue.next_sequence - queue.first_sequence;

    // If the first message has failed before, it will probably fail again, and the later ones
    // cannot run before it. So only one call is tried.
    if message_count > 1
        && let Some(first) = Timer::due(transaction, id)?
        && first.stored.failure.is_some()
    {
        return Ok(1);
    }
    Ok(message_count)
}

/// Returns the timer or the queue that a key of the due index names; `None` if the key is
/// malformed, or if a split has given its user to another shard.
fn id_in_own_slots(transaction: &Transaction<'_>, key: &[u8]) -> Option<TimerId> {
    let id = id_of_due(key)?;
    match transaction.head().own_slots {
        Some(own_slots) if !own_slots.range().has_key(&id.user) => None,
        _ => Some(id),
    }
}

/// Raises [`ShardHead::next_timer_ms`] to the time of the first entry.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn advance(transaction: &mut Transaction<'_>) -> Result<Done, Failure> {
    let before_ms = transaction.head().next_timer_ms;

    // If the scan finds no entry, the time stays 0, which says that nothing is due at any time.
    let mut next_ms = 0;
    let mut skipped_count = 0;
    let mut visit = |key: &[u8], _: &[u8]| {
        let due_at_ms = due_time(key).unwrap_or(before_ms);
        // A long scan stops only at a later time, or the next one would skip the same entries.
        let has_skipped_enough = skipped_count >= SKIPPED_MAX && due_at_ms > before_ms;
        if id_in_own_slots(transaction, key).is_some() || has_skipped_enough {
            next_ms = due_at_ms;
            return ControlFlow::Break(());
        }
        skipped_count += 1;
        ControlFlow::Continue(())
    };
    let start = due_from(before_ms);
    let end = [DUE + 1];
    transaction.scan_table(Table::Objects, &start, Some(&end), &mut visit)?;

    transaction.head_mut().next_timer_ms = next_ms;
    Ok(Done {})
}
