//! Counts the timers and messages of a shard that need an operator. It reads only the index of
//! failures, so those that simply wait cost nothing.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_kv::tables::timer_keys::{NOT_DUE, due_from, id_of_failure};
use cirrus_kv::timers::{decode, queue_of};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredTimerSummary, Table};
use cirrus_proto::v1::{TimerHealth, TimerId, TimerState};

use crate::due_index::is_in_own_slots;

/// A census reads at most this many entries.
const ENTRIES_MAX: usize = 20_000;
/// A timer or a message that will be tried again counts once it has failed this often, or for this
/// long. Shorter troubles are part of the usual work.
const FAILING_ATTEMPTS_MIN: u32 = 3;
const FAILING_MS_MIN: u64 = 60_000;

/// Returns the shard's counts. The fields about pauses and jobs stay empty.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn census(transaction: &Transaction<'_>) -> Result<TimerHealth, Failure> {
    let mut health = TimerHealth::default();

    let mut entries = Vec::new();
    let mut visit = |key: &[u8], summary: &[u8]| {
        if entries.len() == ENTRIES_MAX {
            health.is_incomplete = true;
            return ControlFlow::Break(());
        }
        entries.push((id_of_failure(key), Bytes::copy_from_slice(summary)));
        ControlFlow::Continue(())
    };
    let start = due_from(NOT_DUE);
    let end = due_from(NOT_DUE + 1);
    transaction.scan_table(Table::Objects, &start, Some(&end), &mut visit)?;

    for (id, summary) in entries {
        if let Some(id) = id
            && is_in_own_slots(transaction.head(), &id)
        {
            let summary: StoredTimerSummary = decode(summary)?;
            count(transaction, &id, &summary, &mut health)?;
        }
    }
    Ok(health)
}

/// Adds one entry of the index to the counts.
fn count(
    transaction: &Transaction<'_>,
    id: &TimerId,
    summary: &StoredTimerSummary,
    health: &mut TimerHealth,
) -> Result<(), Failure> {
    let failing_ms = transaction
        .now_ms()
        .saturating_sub(summary.failing_since_ms);
    let keeps_failing = summary.attempts >= FAILING_ATTEMPTS_MIN || failing_ms >= FAILING_MS_MIN;

    match summary.state() {
        TimerState::Failed => health.failed += 1,
        TimerState::Retrying if keeps_failing => health.failing += 1,
        TimerState::Paused => {
            health.set_aside_by_restore += 1;
            return Ok(());
        }
        TimerState::Retrying | TimerState::Waiting | TimerState::Unspecified => return Ok(()),
    }

    if let Some(queue) = queue_of(transaction, id)?
        && queue.first_sequence == id.sequence
    {
        health.blocked_queues += 1;
        health.blocked_messages += queue.count;
    }
    Ok(())
}
