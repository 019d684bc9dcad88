//! Lets a shard's open transactions end before a planned change would abort them.
//!
//! A transaction that spans requests lives in its leader's memory, so it does not survive a
//! hand-over or a split. Before either, the shard is quiesced:
//!
//! ```text
//!                      quiesce              the change             resume
//! open transactions ──────┼──► end, or GRACE    │                     │
//! new transactions  ──────┤ wait                │                     ├──► are routed again
//! other requests    ──────┼─────────────────────┴─────────────────────┴──►
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::Shard;
use crate::health::disk_health::DiskHealth;

/// How long open transactions may delay a planned change. That is enough for a transaction of one
/// second and its commit. New transactions wait this long, too, so it must stay well below their
/// deadlines.
pub(crate) const GRACE: Duration = Duration::from_millis(1500);
/// Nobody waits for a transaction that has been open for this long, since it is unlikely to end
/// soon.
const LONG_RUNNING_FROM: Duration = Duration::from_secs(5);

/// A replica's open transactions, and whether it admits new ones.
#[derive(Clone, Default)]
pub struct Quiescence {
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    /// When each open transaction was admitted. Later transactions have higher keys.
    admitted_at: BTreeMap<u64, Instant>,
    next_key: u64,
    /// The number of planned changes that are under way. A stop can overlap with another change.
    changes: usize,
    /// The number of planned changes that have ended, whether they have succeeded or not.
    ended_changes: u64,
}

impl State {
    /// Whether a transaction is open that was not long-running yet at this time.
    fn has_short_transaction(&self, at: Instant) -> bool {
        let youngest = self.admitted_at.values().next_back();
        youngest.is_some_and(|admitted_at| at < *admitted_at + LONG_RUNNING_FROM)
    }
}

/// Marks the moment at which a request that may open a transaction has arrived.
#[derive(Clone, Copy)]
pub struct ArrivalMark {
    ended_changes: u64,
}

/// Counts a transaction as open until this is dropped.
pub struct TransactionPermit {
    state: watch::Sender<State>,
    key: u64,
}

impl Drop for TransactionPermit {
    fn drop(&mut self) {
        self.state.send_modify(|state| {
            state.admitted_at.remove(&self.key);
        });
    }
}

/// Keeps new transactions out of a shard until this is dropped. So a change that fails or is
/// cancelled cannot leave the shard quiesced.
#[must_use]
pub struct Quiesced {
    state: watch::Sender<State>,
}

impl Drop for Quiesced {
    fn drop(&mut self) {
        self.state.send_modify(|state| {
            state.changes -= 1;
            state.ended_changes += 1;
        });
    }
}

impl Quiescence {
    /// Returns the mark for a request that arrives now.
    pub fn mark_arrival(&self) -> ArrivalMark {
        ArrivalMark {
            ended_changes: self.state.borrow().ended_changes,
        }
    }

    /// Admits a transaction that is about to be reported to its client as open. Call this only once
    /// it has its lock: a queue of waiting transactions would not end in time.
    ///
    /// Returns `None` if a planned change is under way, or has ended since the request's arrival,
    /// since the transaction may then be on the wrong node or in the wrong shard.
    pub fn admit(&self, arrival: ArrivalMark) -> Option<TransactionPermit> {
        let mut admitted_key = None;
        self.state.send_if_modified(|state| {
            if state.changes == 0 && state.ended_changes == arrival.ended_changes {
                admitted_key = Some(state.next_key);
                state.admitted_at.insert(state.next_key, Instant::now());
                state.next_key += 1;
            }
            // Nobody waits for a transaction to begin.
            false
        });

        Some(TransactionPermit {
            key: admitted_key?,
            state: self.state.clone(),
        })
    }

    /// Waits until no planned change is under way, but not beyond the deadline.
    pub async fn wait_until_resumed(&self, deadline: Instant) {
        let mut states = self.state.subscribe();
        let resumed = states.wait_for(|state| state.changes == 0);
        // The caller goes on in the same way after the deadline.
        let _ = timeout_at(deadline, resumed).await;
    }

    /// Stops admitting transactions, and waits for the open ones, for `grace` at most.
    async fn quiesce(&self, grace: Duration) -> Quiesced {
        self.state.send_modify(|state| state.changes += 1);
        let quiesced = Quiesced {
            state: self.state.clone(),
        };

        let began = Instant::now();
        let mut states = self.state.subscribe();
        let ended = states.wait_for(|state| !state.has_short_transaction(began));
        // The change goes ahead in any case.
        let _ = timeout(grace, ended).await;
        quiesced
    }

    fn open_count(&self) -> usize {
        self.state.borrow().admitted_at.len()
    }
}

impl Shard {
    /// Returns the record of the open transactions that span requests.
    pub fn quiescence(&self) -> &Quiescence {
        &self.quiescence
    }

    /// Prepares a planned hand-over or split: makes new transactions wait until the result is
    /// dropped, and gives the open ones a moment to end. Returns at once if there are none, or if
    /// this node's `disk` hangs or has failed, which makes the change urgent.
    pub async fn quiesce(&self, disk: DiskHealth) -> Quiesced {
        let is_urgent = disk.is_unavailable();
        let grace = if is_urgent { Duration::ZERO } else { GRACE };
        let quiesced = self.quiescence.quiesce(grace).await;

        let transactions = self.quiescence.open_count();
        if transactions > 0 {
            tracing::info!(
                shard = self.id,
                transactions,
                "a planned change goes ahead although SQL transactions are open"
            );
        }
        quiesced
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn begin(quiescence: &Quiescence) -> Option<TransactionPermit> {
        quiescence.admit(quiescence.mark_arrival())
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_waits_until_the_open_transactions_have_ended_and_admits_no_others() {
        let quiescence = Quiescence::default();
        let open = begin(&quiescence);
        let began = Instant::now();

        let clients = async {
            sleep(SECOND).await;
            assert!(begin(&quiescence).is_none());
            drop(open);
        };
        let (quiesced, ()) = tokio::join!(quiescence.quiesce(GRACE), clients);
        assert_eq!(began.elapsed(), SECOND);
        assert!(begin(&quiescence).is_none());

        drop(quiesced);
        assert!(begin(&quiescence).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_transaction_delays_a_change_by_the_grace_and_a_long_running_one_not_at_all() {
        let quiescence = Quiescence::default();
        assert!(quiescence.quiesce(GRACE).now_or_never().is_some());

        let _open = begin(&quiescence);
        let began = Instant::now();
        drop(quiescence.quiesce(GRACE).await);
        assert_eq!(began.elapsed(), GRACE);

        sleep(LONG_RUNNING_FROM).await;
        assert!(quiescence.quiesce(GRACE).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_change_lifts_the_wait_unless_another_is_under_way() {
        let quiescence = Quiescence::default();
        let _open = begin(&quiescence);
        let other = quiescence.quiesce(Duration::ZERO).await;

        assert!(timeout(SECOND, quiescence.quiesce(GRACE)).await.is_err());
        assert!(begin(&quiescence).is_none());

        drop(other);
        let resumed = quiescence.wait_until_resumed(Instant::now() + SECOND);
        assert!(resumed.now_or_never().is_some());
        assert!(begin(&quiescence).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_transaction_that_was_prepared_before_a_change_is_not_admitted_after_it() {
        let quiescence = Quiescence::default();
        let arrival = quiescence.mark_arrival();
        drop(quiescence.quiesce(GRACE).await);
        assert!(quiescence.admit(arrival).is_none());
    }
}
