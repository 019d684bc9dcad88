//! Decides which commands may wait while the node's pool reads for them, and what is read.
//!
//! Keys are not prefetched when a command arrives, since warm commands would pay for a second
//! lookup. A run that has missed is repeated and not suspended, since other commands may change
//! what it has read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{Cost, Deferral, describe};
use cirrus_proto::internal::v1::Table;
use cirrus_storage::{Miss, PrefetchBudget, ShardState};

use crate::shard::evaluator::Evaluator;
use crate::shard::mailbox::Envelope;
use crate::shard::scheduler::Scheduler;

/// A command whose runs have used this much processor time holds its shard up instead of waiting
/// for a prefetch, since each prefetch repeats that work.
const DISCARDED_TIME_MAX: Duration = Duration::from_millis(4);
/// Maximum number of keys that are prefetched before a run has missed them.
const NAMED_KEYS_MAX: usize = 512;

/// The prefetches for which one command has waited.
#[derive(Default)]
pub(crate) struct Prefetches {
    budget: PrefetchBudget,
    /// The time of the runs that have ended with a miss.
    discarded_time: Duration,
    /// Whether the keys that the command names have been prefetched, which is done only once.
    has_named_keys: bool,
    /// The size of what has been prefetched since its last run.
    uncharged_bytes: usize,
}

impl Prefetches {
    /// Counts the bytes of a prefetch that has ended.
    pub(super) fn record_loaded(&mut self, bytes: usize) {
        self.uncharged_bytes += bytes;
    }

    /// Returns the bytes that the command's next run must charge, and forgets them.
    pub(super) fn take_uncharged_bytes(&mut self) -> usize {
        std::mem::take(&mut self.uncharged_bytes)
    }

    /// Counts a run that has ended with a miss. Returns whether a prefetch may help.
    #[must_use]
    fn record_miss(&mut self, miss: &Miss, run_time: Duration) -> bool {
        self.discarded_time += run_time;
        self.budget.try_spend(miss)
    }

    fn time_left(&self) -> Option<Duration> {
        if self.budget.is_exhausted() {
            return None;
        }
        DISCARDED_TIME_MAX.checked_sub(self.discarded_time)
    }
}

/// Returns how much processor time a command's next run may use and still end for a prefetch;
/// `None` if it must not end so.
pub(super) fn time_left(envelope: &Envelope) -> Option<Duration> {
    // Others must not overtake the cluster's own work, such as a user's timers, nor the steps of
    // transactions. And the result of a preparation only serves one run.
    let properties = describe(&envelope.command).properties();
    let is_clients_request = properties.isolated && properties.cost != Cost::Long;
    let is_step = properties.uses_local_lock || envelope.continues_transaction();
    if !is_clients_request || is_step || envelope.preparation.is_some() {
        return None;
    }

    match &envelope.prefetches {
        Some(prefetches) => prefetches.time_left(),
        None => Some(DISCARDED_TIME_MAX),
    }
}

/// Returns what a command needs whose run has ended with a miss, after `run_time`.
#[cold]
pub(super) fn deferral(
    miss: &Miss,
    run_time: Duration,
    envelope: &mut Envelope,
    evaluator: &dyn Evaluator,
    scheduler: &Scheduler,
    state: &Arc<ShardState>,
) -> Deferral {
    let prefetches = envelope.prefetches.get_or_insert_default();
    let may_help = prefetches.record_miss(miss, run_time);
    if !may_help {
        return Deferral::OwnThread;
    }

    // Only a missed value suggests that the command reads its other keys. Most puts do not.
    let mut misses = vec![miss.clone()];
    let table = Table::Data;
    let has_missed_value = matches!(miss, Miss::Key { table: missed, .. } if *missed == table);
    if has_missed_value && !prefetches.has_named_keys {
        prefetches.has_named_keys = true;
        let keys = named_keys(envelope, evaluator, scheduler);
        let named = keys.into_iter().map(|key| Miss::Key { table, key });
        misses.extend(named.filter(|named| named != miss));
    }

    let state = state.clone();
    let user = envelope.payer().to_vec();
    Deferral::Prefetch(Box::pin(async move {
        // If the error concerns the command, the command's own read reports it.
        let prefetched = state.prefetch(&user, misses).await;
        prefetched.unwrap_or_else(|failure| {
            tracing::debug!(%failure, "a prefetch has failed");
            0
        })
    }))
}

/// Returns the keys that a command names, and those of the commands behind it in its pipeline,
/// which would otherwise miss one after the other.
fn named_keys(envelope: &Envelope, evaluator: &dyn Evaluator, scheduler: &Scheduler) -> Vec<Bytes> {
    let mut keys = evaluator.named_keys(&envelope.command, NAMED_KEYS_MAX);
    for command in scheduler.next_in_pipeline(envelope) {
        let room = NAMED_KEYS_MAX.saturating_sub(keys.len());
        keys.extend(evaluator.named_keys(command, room));
    }
    keys.sort_unstable();
    keys.dedup();
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetches_end_once_the_discarded_runs_have_wasted_much_work() {
        let mut prefetches = Prefetches::default();
        let run_time = DISCARDED_TIME_MAX * 3 / 4;
        assert!(prefetches.record_miss(&Miss::key(Table::Data, b"a"), run_time));
        assert_eq!(prefetches.time_left(), Some(DISCARDED_TIME_MAX / 4));

        assert!(prefetches.record_miss(&Miss::key(Table::Data, b"b"), run_time));
        assert_eq!(prefetches.time_left(), None);
    }

    #[test]
    fn prefetches_end_once_one_has_not_helped() {
        let mut prefetches = Prefetches::default();
        let miss = Miss::key(Table::Data, b"a");
        assert!(prefetches.record_miss(&miss, Duration::ZERO));
        assert_eq!(prefetches.time_left(), Some(DISCARDED_TIME_MAX));

        assert!(!prefetches.record_miss(&miss, Duration::ZERO));
        assert_eq!(prefetches.time_left(), None);
    }
}
