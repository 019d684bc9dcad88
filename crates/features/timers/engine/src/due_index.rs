//! Reads the due index. It also has the entries that a split has left in the shard, and those that
//! are [held](Holds). Both are skipped.
//!
//! The head's time of the next timer passes the entries that are held, so that they cost nothing
//! while they wait. The head also notes which holds those were. As soon as the cluster has other
//! holds, the next pass begins at the start of the index. So nobody has to tell the shards that a
//! pause has ended, and no failure can make one of them miss that.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::tables::timer_keys::{DUE, NOT_DUE, due_from, due_time, id_of_due};
use cirrus_kv::timers::{Timer, decode, queue_of};
use cirrus_kv::{ShardHead, Transaction};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Done, StoredTimerSummary, Table};
use cirrus_proto::v1::TimerId;

use crate::Holds;

/// The earliest time that an entry of the due index can have.
const FIRST_DUE_MS: u64 = NOT_DUE + 1;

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
    holds: Arc<Holds>,
}

impl DueScan {
    /// Begins a pass at the head's time. Returns `None` if nothing can be due.
    pub fn begin(head: &ShardHead, holds: &Arc<Holds>) -> Option<DueScan> {
        let start_ms = Self::earliest_ms(head, holds)?;
        if start_ms > head.clock_ms {
            return None;
        }

        // If everything is held, the pass ends at once, and only the head's time advances.
        let next_key = (!holds.cover_all()).then(|| due_from(start_ms));
        Some(DueScan {
            next_key,
            end: due_from(head.clock_ms + 1),
            holds: holds.clone(),
        })
    }

    /// Returns the time before which nothing in a shard can run; `None` if nothing ever can.
    pub fn earliest_ms(head: &ShardHead, holds: &Holds) -> Option<u64> {
        if have_holds_changed(head, holds) {
            return Some(FIRST_DUE_MS);
        }
        (head.next_timer_ms != NOT_DUE).then_some(head.next_timer_ms)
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
        let mut visit = |key: &[u8], summary: &[u8]| {
            if ids.len() == count || skipped_count == SKIPPED_MAX {
                self.next_key = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            let may_run =
                |id: &TimerId| !skipped.contains(&id.user) && !is_held(&self.holds, id, summary);
            match id_in_own_slots(transaction, key) {
                Some(id) if may_run(&id) => ids.push(id),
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
    let message_count = queue.count;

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
    id_of_due(key).filter(|id| is_in_own_slots(transaction.head(), id))
}

/// Whether a timer or a message belongs to this shard, and is no leftover of a split.
pub(crate) fn is_in_own_slots(head: &ShardHead, id: &TimerId) -> bool {
    head.own_slots
        .is_none_or(|own_slots| own_slots.range().has_key(&id.user))
}

/// Whether the holds cover the entry with this value. An unreadable one is not skipped: the command
/// for it asks the holds again, with the record itself.
fn is_held(holds: &Holds, id: &TimerId, summary: &[u8]) -> bool {
    if holds.is_empty() {
        return false;
    }
    decode::<StoredTimerSummary>(summary).is_ok_and(|summary| holds.cover(id, &summary))
}

/// Whether the head's time has passed entries because of other holds than these.
fn have_holds_changed(head: &ShardHead, holds: &Holds) -> bool {
    head.timer_holds != 0 && head.timer_holds != holds.fingerprint()
}

/// Moves [`ShardHead::next_timer_ms`] to the time of the first entry that is not both due and held.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn advance(transaction: &mut Transaction<'_>, holds: &Holds) -> Result<Done, Failure> {
    let Some(start_ms) = DueScan::earliest_ms(transaction.head(), holds) else {
        return Ok(Done {});
    };
    let next = if holds.cover_all() {
        NextEntry {
            due_at_ms: NOT_DUE,
            follows_held: true,
        }
    } else {
        find_next_entry(transaction, holds, start_ms)?
    };

    let head = transaction.head();
    let passed_holds = if next.follows_held {
        holds.fingerprint()
    } else if have_holds_changed(head, holds) {
        0
    } else {
        head.timer_holds
    };
    transaction.set_next_timer(next.due_at_ms, passed_holds);
    Ok(Done {})
}

/// Where the next pass begins.
struct NextEntry {
    /// [`NOT_DUE`] if there is no such entry.
    due_at_ms: u64,
    /// Whether entries that are held were skipped on the way.
    follows_held: bool,
}

fn find_next_entry(
    transaction: &Transaction<'_>,
    holds: &Holds,
    start_ms: u64,
) -> Result<NextEntry, Failure> {
    let mut next = NextEntry {
        due_at_ms: NOT_DUE,
        follows_held: false,
    };
    let mut skipped_count = 0;
    let mut visit = |key: &[u8], summary: &[u8]| {
        let due_at_ms = due_time(key).unwrap_or(start_ms);
        // A long scan stops only at a later time, or the next one would skip the same entries.
        let has_skipped_enough = skipped_count >= SKIPPED_MAX && due_at_ms > start_ms;

        let is_skipped = match id_in_own_slots(transaction, key) {
            _ if has_skipped_enough => false,
            None => true,
            // Each new entry would make the next scan walk over the held ones of the future again.
            Some(_) if due_at_ms > transaction.now_ms() => false,
            Some(id) => {
                let is_held = is_held(holds, &id, summary);
                next.follows_held |= is_held;
                is_held
            }
        };
        if !is_skipped {
            next.due_at_ms = due_at_ms;
            return ControlFlow::Break(());
        }
        skipped_count += 1;
        ControlFlow::Continue(())
    };
    let start = due_from(start_ms);
    let end = [DUE + 1];
    transaction.scan_table(Table::Objects, &start, Some(&end), &mut visit)?;
    Ok(next)
}
