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
        (1..=head.clock_ms)
            .contains(&head.next_timer_ms)
            .then(|| DueScan {
                next_key: Some(due_from(head.next_timer_ms)),
                end: due_from(head.clock_ms + 1),
            })
    }

    /// Whether it has returned all entries.
    pub fn has_ended(&self) -> bool {
        self.next_key.is_none()
    }

    /// Returns up to `count` further timers and queues, the earliest first. Each comes with the
    /// most calls that it can make. Passes over those of the `skipped` users, and may then return
    /// fewer.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn next(
        &mut self,
        tx: &Transaction<'_>,
        count: usize,
        skipped: &BTreeSet<Bytes>,
    ) -> Result<Vec<(TimerId, u64)>, Failure> {
        let Some(start) = self.next_key.take() else {
            return Ok(Vec::new());
        };
        let mut ids = Vec::new();
        let mut visited = 0;
        tx.scan_table(Table::Objects, &start, Some(&self.end), &mut |key, _| {
            if ids.len() == count || visited - ids.len() == SKIPPED_MAX {
                self.next_key = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            visited += 1;
            ids.extend(own_id(tx, key).filter(|id| !skipped.contains(&id.user)));
            ControlFlow::Continue(())
        })?;
        let with_calls = |id| {
            let calls =
                queue_of(tx, &id)?.map_or(1, |queue| queue.next_sequence - queue.first_sequence);
            // Commands for the messages behind one that has failed would probably only repeat its
            // wait.
            let has_failed = calls > 1
                && Timer::due(tx, &id)?.is_some_and(|first| first.stored.failure.is_some());
            Ok((id, if has_failed { 1 } else { calls }))
        };
        ids.into_iter().map(with_calls).collect()
    }
}

fn own_id(tx: &Transaction<'_>, key: &[u8]) -> Option<TimerId> {
    id_of_due(key).filter(|id| {
        tx.head()
            .own_slots
            .is_none_or(|own| own.range().has_key(&id.user))
    })
}

/// Raises [`ShardHead::next_timer_ms`] to the time of the first entry.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn advance(tx: &mut Transaction<'_>) -> Result<Done, Failure> {
    let before_ms = tx.head().next_timer_ms;
    let mut next_ms = 0;
    let mut skipped = 0;
    tx.scan_table(
        Table::Objects,
        &due_from(before_ms),
        Some(&[DUE + 1]),
        &mut |key, _| {
            let due_at_ms = due_time(key).unwrap_or(before_ms);
            if own_id(tx, key).is_some() || (skipped >= SKIPPED_MAX && due_at_ms > before_ms) {
                next_ms = due_at_ms;
                return ControlFlow::Break(());
            }
            skipped += 1;
            ControlFlow::Continue(())
        },
    )?;
    tx.head_mut().next_timer_ms = next_ms;
    Ok(Done {})
}
