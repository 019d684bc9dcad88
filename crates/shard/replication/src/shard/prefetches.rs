//! Decides which commands may wait while the node's pool reads for them, and what is read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{Cost, describe};
use cirrus_proto::internal::v1::Table;
use cirrus_storage::{Miss, ShardState};

use crate::shard::evaluator::{Deferral, Evaluator};
use crate::shard::mailbox::Envelope;
use crate::shard::scheduler::Scheduler;

/// A command that has missed this often holds its shard up instead, so that it does not starve.
const PREFETCHES_MAX: u8 = 16;
/// The same once its runs have used this much processor time, since each prefetch repeats that
/// work.
const DISCARDED_TIME_MAX: Duration = Duration::from_millis(4);
/// Maximum number of keys that are prefetched before a run has missed them.
const NAMED_KEYS_MAX: usize = 512;

/// The prefetches for which one command has waited.
#[derive(Default)]
pub(crate) struct Prefetches {
    count: u8,
    /// The time of the runs that have ended with a miss.
    discarded_time: Duration,
    last_miss: Option<Miss>,
    /// Whether a prefetch has not helped: the cache has not kept the data, or the read has failed.
    was_futile: bool,
    /// Whether the keys that the command names have been prefetched, which is done only once.
    has_named_keys: bool,
    /// The size of what has been prefetched since its last run.
    pub(super) uncharged_bytes: usize,
}

impl Prefetches {
    fn record(&mut self, miss: &Miss, run_time: Duration) {
        self.count += 1;
        self.discarded_time += run_time;
        self.was_futile = self.last_miss.as_ref() == Some(miss);
        self.last_miss = Some(miss.clone());
    }

    fn time_left(&self) -> Option<Duration> {
        if self.was_futile || self.count >= PREFETCHES_MAX {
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
    prefetches.record(miss, run_time);
    if prefetches.was_futile {
        return Deferral::OwnThread;
    }

    // Only a missed value suggests that the command reads its other keys. Most puts do not.
    let mut misses = vec![miss.clone()];
    let table = Table::Data;
    if matches!(
        miss,
        Miss::Key {
            table: Table::Data,
            ..
        }
    ) && !prefetches.has_named_keys
    {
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

    /// Returns how many runs end with a miss, until one must read for itself.
    fn discarded_runs(key_of_run: impl Fn(u8) -> u8, run_time: Duration) -> u8 {
        let mut prefetches = Prefetches::default();
        while prefetches.time_left().is_some() {
            let miss = Miss::key(Table::Data, &[key_of_run(prefetches.count)]);
            prefetches.record(&miss, run_time);
        }
        prefetches.count
    }

    #[test]
    fn prefetches_end_if_they_do_not_help_are_many_or_waste_much_work() {
        assert_eq!(discarded_runs(|_| 0, Duration::ZERO), 2);
        assert_eq!(
            discarded_runs(|run| run % 2, Duration::ZERO),
            PREFETCHES_MAX
        );
        assert_eq!(discarded_runs(|run| run, DISCARDED_TIME_MAX * 2 / 5), 3);
    }
}
