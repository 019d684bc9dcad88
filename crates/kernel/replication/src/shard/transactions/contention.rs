//! Keeps track of a shard's locks, and of the users for whom requests wait most.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Number of users whose waits are counted. A new one replaces the one with the fewest.
const USERS_MAX: usize = 32;
/// After this time, each count is halved.
const HALF_LIFE: Duration = Duration::from_secs(10);
/// A `u64` cannot be shifted further.
const HALVINGS_MAX: u64 = 63;

/// How much a shard's requests get in each other's way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contention {
    /// Number of transactions that hold locks.
    pub locks: u64,
    /// The age of the oldest lock.
    pub oldest_lock_ms: u64,
    /// The users for whom requests have waited most in about the last 20 s, with the number of
    /// waits, the highest first.
    pub hot_users: Vec<(Bytes, u64)>,
}

/// Measures a shard's [`Contention`].
pub struct ContentionMeter {
    state: Mutex<MeterState>,
    /// Number of reads that wait for locks now.
    waiting_reads: AtomicUsize,
}

/// A read that counts as waiting for a lock, until this is dropped.
pub(crate) struct WaitingRead<'m> {
    meter: &'m ContentionMeter,
}

impl Drop for WaitingRead<'_> {
    fn drop(&mut self) {
        self.meter.waiting_reads.fetch_sub(1, Ordering::Relaxed);
    }
}

struct MeterState {
    contention: Contention,
    halved_at: Instant,
}

impl MeterState {
    /// Halves the counts of waits once for each half-life that has passed.
    fn decay(&mut self) {
        let half_lives = self.halved_at.elapsed().as_secs() / HALF_LIFE.as_secs();
        if half_lives == 0 {
            return;
        }
        self.halved_at = Instant::now();

        let hot_users = &mut self.contention.hot_users;
        for (_, waits) in hot_users.iter_mut() {
            *waits >>= half_lives.min(HALVINGS_MAX);
        }
        hot_users.retain(|(_, waits)| *waits > 0);
    }
}

impl ContentionMeter {
    pub(crate) fn new() -> Self {
        let state = MeterState {
            contention: Contention::default(),
            halved_at: Instant::now(),
        };
        ContentionMeter {
            state: Mutex::new(state),
            waiting_reads: AtomicUsize::new(0),
        }
    }

    /// Counts a read as waiting for a lock.
    pub(crate) fn begin_read_wait(&self) -> WaitingRead<'_> {
        self.waiting_reads.fetch_add(1, Ordering::Relaxed);
        WaitingRead { meter: self }
    }

    pub(crate) fn has_waiting_reads(&self) -> bool {
        self.waiting_reads.load(Ordering::Relaxed) > 0
    }

    /// Locks the state, and brings its counts up to date.
    fn current_state(&self) -> MutexGuard<'_, MeterState> {
        let mut state = self.state.lock();
        state.decay();
        state
    }

    /// Counts that a request has had to wait for a user.
    pub fn note_wait(&self, user: &[u8]) {
        let mut state = self.current_state();
        let hot_users = &mut state.contention.hot_users;

        match hot_users.iter_mut().find(|(name, _)| name == user) {
            Some((_, waits)) => *waits += 1,
            None => {
                // The list is sorted, so the user that makes room has the fewest waits.
                hot_users.truncate(USERS_MAX - 1);
                hot_users.push((Bytes::copy_from_slice(user), 1));
            }
        }
        hot_users.sort_by_key(|(_, waits)| Reverse(*waits));
    }

    /// Records how many transactions currently hold locks, and the age of the oldest lock.
    pub fn note_locks(&self, locks: u64, oldest_lock_ms: u64) {
        let mut state = self.current_state();
        state.contention.locks = locks;
        state.contention.oldest_lock_ms = oldest_lock_ms;
    }

    pub(super) fn get(&self) -> Contention {
        self.current_state().contention.clone()
    }
}
