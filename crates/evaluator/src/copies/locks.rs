//! Makes the writers of a database take turns.
//!
//! These locks are only in the leader's memory, and only keep transactions from failing: a commit checks by itself that its database is
//! unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use cirrus_sql::DatabaseId;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// The locks of a node's databases.
#[derive(Default)]
pub(crate) struct WriteLocks {
    locks: Mutex<BTreeMap<DatabaseId, Lock>>,
    /// Number of exclusive holders. Without any, a request pays only for reading this.
    held: AtomicUsize,
}

#[derive(Default)]
struct Lock {
    /// It is fair, so a command is not starved by transactions that keep coming.
    queue: Arc<tokio::sync::Mutex<()>>,
    /// Number of holders and waiters.
    guards: usize,
    is_exclusive: bool,
}

/// A turn at a database's lock, which ends when this is dropped.
pub(crate) struct LockGuard {
    locks: Arc<WriteLocks>,
    id: DatabaseId,
    is_exclusive: bool,
    turn: Option<OwnedMutexGuard<()>>,
}

impl WriteLocks {
    /// Whether the executor must not write to the database.
    #[inline]
    pub(crate) fn is_locked(&self, id: &DatabaseId) -> bool {
        self.held.load(SeqCst) > 0 && self.locks.lock().get(id).is_some_and(|lock| lock.is_exclusive)
    }

    /// Waits for a turn, during which only the executor writes.
    pub(crate) async fn for_executor(self: &Arc<Self>, id: &DatabaseId) -> LockGuard {
        let queue = {
            let mut locks = self.locks.lock();
            let lock = locks.entry(id.clone()).or_default();
            lock.guards += 1;
            lock.queue.clone()
        };
        // The guard comes first, so that a waiter who gives up is no longer counted.
        let mut guard = LockGuard { locks: self.clone(), id: id.clone(), is_exclusive: false, turn: None };
        guard.turn = Some(queue.lock_owned().await);
        guard
    }

    /// Waits for a turn, during which nobody else writes.
    pub(crate) async fn exclusive(self: &Arc<Self>, id: &DatabaseId) -> LockGuard {
        let mut guard = self.for_executor(id).await;
        self.locks.lock().entry(id.clone()).or_default().is_exclusive = true;
        self.held.fetch_add(1, SeqCst);
        guard.is_exclusive = true;
        guard
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        let mut locks = self.locks.locks.lock();
        let Some(lock) = locks.get_mut(&self.id) else { return };
        if self.is_exclusive {
            lock.is_exclusive = false;
            self.locks.held.fetch_sub(1, SeqCst);
        }
        lock.guards -= 1;
        if lock.guards == 0 {
            locks.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_command_has_its_turn_between_two_transactions_and_nothing_is_left() {
        let (locks, id) = (Arc::new(WriteLocks::default()), DatabaseId::new(0, "ada", "notes"));
        let first = locks.exclusive(&id).await;
        let (mut command, mut second) = (locks.for_executor(&id).boxed(), locks.exclusive(&id).boxed());
        assert!((&mut command).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        assert!(locks.exclusive(&id).now_or_never().is_none(), "this one gives up");
        assert!(locks.is_locked(&id) && !locks.is_locked(&DatabaseId::new(0, "ada", "other")));
        drop(first);
        let turn = command.await;
        assert!((&mut second).now_or_never().is_none() && !locks.is_locked(&id));
        drop(turn);
        drop(second.await);
        assert!(locks.locks.lock().is_empty());
    }
}
