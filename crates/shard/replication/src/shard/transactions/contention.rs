//! Keeps track of a shard's locks, and of the users for whom requests wait most.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Number of users whose waits are counted. A new one replaces the one with the fewest.
const USERS_MAX: usize = 32;
/// After this time, each count is halved.
const HALF_LIFE: Duration = Duration::from_secs(10);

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
pub struct ContentionMeter(Mutex<(Contention, Instant)>);

impl ContentionMeter {
    pub(crate) fn new() -> Self {
        ContentionMeter(Mutex::new((Contention::default(), Instant::now())))
    }

    fn update<T>(&self, update: impl FnOnce(&mut Contention) -> T) -> T {
        let (contention, halved_at) = &mut *self.0.lock();
        let halvings = (halved_at.elapsed().as_secs() / HALF_LIFE.as_secs()).min(63) as u32;
        if halvings > 0 {
            *halved_at = Instant::now();
            contention
                .hot_users
                .iter_mut()
                .for_each(|(_, waits)| *waits >>= halvings);
            contention.hot_users.retain(|(_, waits)| *waits > 0);
        }
        update(contention)
    }

    /// Counts that a request has had to wait for a user.
    pub fn note_wait(&self, user: &[u8]) {
        self.update(|Contention { hot_users, .. }| {
            match hot_users.iter_mut().find(|(name, _)| name == user) {
                Some((_, waits)) => *waits += 1,
                None => {
                    hot_users.truncate(USERS_MAX - 1);
                    hot_users.push((Bytes::copy_from_slice(user), 1));
                }
            }
            hot_users.sort_by_key(|(_, waits)| std::cmp::Reverse(*waits));
        });
    }

    /// Stores what a look at the locks has shown.
    pub fn note_locks(&self, locks: u64, oldest_lock_ms: u64) {
        self.update(|contention| {
            contention.locks = locks;
            contention.oldest_lock_ms = oldest_lock_ms;
        });
    }

    pub(super) fn get(&self) -> Contention {
        self.update(|contention| contention.clone())
    }
}
