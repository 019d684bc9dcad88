//! Hashes a replica's state as of a certain log index, so that replicas can be compared. Later
//! entries can be applied while the hash is being calculated.
//!
//! A caller registers the index before the state machine reaches it ([`ApplyStops`]). The state
//! machine then writes everything up to that entry, and pauses for a few milliseconds until a
//! snapshot of the state has been taken. The hash is calculated from that snapshot, while the state
//! machine continues.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{ShardState, StateHash, StorageError};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::raft::applied_index::AppliedIndex;
use crate::raft::splits::leftovers_in;

/// How long the state machine waits for a snapshot. A snapshot that is taken later belongs to a
/// later index, which the result names.
const STOP_BOUND: Duration = Duration::from_secs(1);

/// How long the hashing sleeps before it checks whether its caller has given up. A node cannot stop
/// before its hashing has ended.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// The value of `next` if no index is registered.
const NONE: u64 = u64::MAX;

/// The indexes at which the state machine must pause.
pub(crate) struct ApplyStops {
    /// The lowest registered index, which the state machine checks after each entry.
    next: AtomicU64,
    waiting: Mutex<BTreeMap<u64, Vec<oneshot::Sender<Pause>>>>,
}

/// A pause of the state machine at a registered index. Dropping this ends the pause.
pub(crate) struct Pause {
    _resume: oneshot::Sender<()>,
}

impl Default for ApplyStops {
    fn default() -> Self {
        ApplyStops {
            next: AtomicU64::new(NONE),
            waiting: Mutex::default(),
        }
    }
}

impl ApplyStops {
    /// Registers an index. The receiver gets the pause once the state machine has reached it.
    fn ask(&self, index: u64) -> oneshot::Receiver<Pause> {
        let (sender, stopped) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        waiting.entry(index).or_default().push(sender);
        self.update_next(&waiting);
        stopped
    }

    /// Removes callers that have given up.
    fn remove_cancelled(&self) {
        let mut waiting = self.waiting.lock();
        waiting.retain(|_, senders| {
            senders.retain(|sender| !sender.is_closed());
            !senders.is_empty()
        });
        self.update_next(&waiting);
    }

    /// Sets `next` to the lowest registered index.
    fn update_next(&self, waiting: &BTreeMap<u64, Vec<oneshot::Sender<Pause>>>) {
        let lowest = waiting.keys().next().copied().unwrap_or(NONE);
        self.next.store(lowest, Ordering::Release);
    }

    /// Returns once the entry is applied. If the state machine could be paused there in time, it
    /// stays paused until the result is dropped. `applied` waits for the entry, with a time limit.
    pub(crate) async fn pause_at(
        &self,
        index: u64,
        applied_index: &AppliedIndex,
        applied: impl Future<Output = Result<(), Failure>>,
    ) -> Result<Option<Pause>, Failure> {
        let stopped = self.ask(index);
        // Check this only after `ask`, since the state machine can pause only at entries that it
        // reaches after the index was registered.
        if applied_index.next() > index {
            drop(stopped);
            self.remove_cancelled();
            return Ok(None);
        }

        let outcome = tokio::select! {
            biased;
            stopped = stopped => Ok(stopped.ok()),
            // Installing a snapshot can skip the entry. In that case, the state machine does not
            // pause there.
            applied = applied => applied.map(|()| None),
        };
        self.remove_cancelled();

        match outcome {
            Ok(pause) => Ok(pause),
            // The wait has failed, but the entry was applied after all.
            Err(_) if applied_index.next() > index => Ok(None),
            Err(failure) => Err(Failure {
                reason: Reason::DeadlineExceeded,
                ..failure
            }),
        }
    }

    /// Whether the state machine must pause after this entry.
    pub(crate) fn are_at(&self, index: u64) -> bool {
        index >= self.next.load(Ordering::Acquire)
    }

    /// Pauses until the callers for this index have their snapshots, or a time limit has passed.
    /// Callers that asked for an earlier index are too late, so their requests are dropped.
    pub(crate) async fn stop_at(&self, index: u64) {
        let mut resumptions = Vec::new();
        for caller in self.take_callers_at(index) {
            let (resume, resumed) = oneshot::channel();
            // This fails if the caller has given up.
            if caller.send(Pause { _resume: resume }).is_ok() {
                resumptions.push(resumed);
            }
        }

        // If a sender is dropped, its receiver returns an error, which also ends the wait.
        let all_resumed = futures::future::join_all(resumptions);
        if tokio::time::timeout(STOP_BOUND, all_resumed).await.is_err() {
            tracing::warn!(
                index,
                "timed out taking a snapshot for a consistency check; the replica continues to \
                 apply the log"
            );
        }
    }

    /// Removes all callers up to an index, and returns those that asked for exactly that one.
    fn take_callers_at(&self, index: u64) -> Vec<oneshot::Sender<Pause>> {
        let mut waiting = self.waiting.lock();
        let later = waiting.split_off(&(index + 1));
        let callers = waiting.remove(&index).unwrap_or_default();

        *waiting = later;
        self.update_next(&waiting);
        callers
    }
}

/// Hashes a state on a blocking thread, and ends the pause once it has a snapshot. Dropping the
/// future stops the hashing.
pub(crate) async fn hash_paused(
    state: Arc<ShardState>,
    pause: Option<Pause>,
    bytes_per_second: u64,
) -> Result<StateHash, Failure> {
    // Nothing is sent. The channel closes when this future is dropped.
    let (caller, _waiting) = oneshot::channel();
    let hashing = threads::spawn_blocking(move || hash(&state, pause, bytes_per_second, &caller));

    // The outer `Result` says whether the blocking task finished, and the inner one whether the
    // state was readable.
    match hashing.await {
        Ok(Ok(Some(state_hash))) => Ok(state_hash),
        Ok(Ok(None)) => Err(Failure::internal("hashing a replica's state was cancelled")),
        Ok(Err(error)) => Err(Failure::internal(error)),
        Err(error) => Err(Failure::internal(format!("hashing a state: {error}"))),
    }
}

/// Takes a snapshot, ends the pause, and hashes the snapshot at a limited rate. Returns `None` if
/// the caller has given up.
fn hash(
    state: &ShardState,
    pause: Option<Pause>,
    bytes_per_second: u64,
    caller: &oneshot::Sender<()>,
) -> Result<Option<StateHash>, StorageError> {
    let pinned = state.pin();
    let snapshot = pinned.snapshot();
    drop(pause);

    let started = Instant::now();
    snapshot.hash(leftovers_in(&snapshot)?, &mut |bytes_hashed| {
        // Sleep for as long as the hashing is ahead of its rate.
        let seconds_at_rate = bytes_hashed as f64 / bytes_per_second.max(1) as f64;
        let ahead_by = Duration::from_secs_f64(seconds_at_rate).saturating_sub(started.elapsed());
        sleep_unless_given_up(ahead_by, caller);

        if caller.is_closed() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    })
}

fn sleep_unless_given_up(duration: Duration, caller: &oneshot::Sender<()>) {
    let mut remaining = duration;
    while !remaining.is_zero() && !caller.is_closed() {
        let part = remaining.min(SLEEP_MAX);
        threads::sleep(part);
        remaining -= part;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test]
    async fn apply_stops_at_the_index_until_the_snapshot_is_taken() {
        let stops = Arc::new(ApplyStops::default());
        assert!(!stops.are_at(u64::MAX - 1), "nobody waits");
        let missed = stops.ask(4);
        let mut stopped = stops.ask(5);
        let later = stops.ask(7);
        assert!(!stops.are_at(3) && stops.are_at(5));

        let applying = tokio::spawn({
            let stops = stops.clone();
            async move { stops.stop_at(5).await }
        });
        let held = (&mut stopped).await.unwrap();
        assert!(!applying.is_finished());
        drop(held);
        applying.await.unwrap();
        assert!(missed.await.is_err(), "entry 4 was passed");
        assert!(!stops.are_at(6) && stops.are_at(7));
        drop(later);
        stops.remove_cancelled();
        assert!(!stops.are_at(7), "nobody waits any more");
    }

    #[tokio::test(start_paused = true)]
    async fn apply_does_not_wait_for_those_who_went_away_or_sleep() {
        let stops = ApplyStops::default();
        drop(stops.ask(1));
        stops.stop_at(1).await;
        let asleep = stops.ask(2);
        let started = tokio::time::Instant::now();
        stops.stop_at(2).await;
        assert_eq!(started.elapsed().as_secs(), STOP_BOUND.as_secs());
        drop(asleep);
    }
}
