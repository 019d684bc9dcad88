//! Locks that exist only in a leader's memory. A SQL transaction holds one on its database.
//!
//! They only keep their holders from failing: a holder's commit checks by itself that what it has
//! read is unchanged. So it does no harm that another leader, or the new shard of a split, knows
//! nothing of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Event, LockRequest};
use crate::shard::mailbox::Mailbox;

/// An exclusive lock in the memory of a shard's leader. Dropping this releases it.
pub struct LocalLock {
    pub(crate) request: Arc<LockRequest>,
    mailbox: Mailbox,
}

impl LocalLock {
    /// Creates a lock that is not granted yet.
    pub(crate) fn request(key: Bytes, mailbox: &Mailbox) -> LocalLock {
        let request = LockRequest {
            id: rand::random(),
            key,
            is_dropped: AtomicBool::new(false),
            wanted_until: Mutex::new(None),
        };
        LocalLock {
            request: Arc::new(request),
            mailbox: mailbox.clone(),
        }
    }

    /// Returns the random number by which waiters know this holder of the lock.
    pub fn id(&self) -> u64 {
        self.request.id
    }

    /// Whether a command waits for this lock. One whose client has left counts until its deadline.
    pub fn is_contended(&self) -> bool {
        self.request
            .wanted_until
            .lock()
            .is_some_and(|until| Instant::now() < until)
    }
}

impl Drop for LocalLock {
    fn drop(&mut self) {
        self.request.is_dropped.store(true, Ordering::Release);
        self.mailbox.notify(Event::Unlocked(self.request.clone()));
    }
}

/// A request that was granted.
#[derive(Clone)]
pub(crate) struct Holder {
    pub(super) request: Arc<LockRequest>,
    pub(super) granted_at: Instant,
}

/// The holders of a shard's local locks, by key.
#[derive(Default)]
pub(crate) struct LocalLocks {
    holders: BTreeMap<Bytes, Holder>,
}

impl LocalLocks {
    pub(crate) fn holder(&self, key: &[u8]) -> Option<&Holder> {
        self.holders.get(key)
    }

    pub(super) fn grant(&mut self, request: &Arc<LockRequest>) {
        // The release of a dropped request may have been handled already, and no other would
        // follow.
        if request.is_dropped.load(Ordering::Acquire) {
            return;
        }

        let holder = Holder {
            request: request.clone(),
            granted_at: Instant::now(),
        };
        let other_holder = self.holders.insert(request.key.clone(), holder);
        assert!(
            other_holder.is_none(),
            "a command was evaluated while the lock that it takes was held"
        );
    }

    /// Does nothing if the request was never granted.
    pub(super) fn release(&mut self, request: &LockRequest) {
        let holder = self.holder(&request.key);
        if holder.is_some_and(|holder| holder.request.id == request.id) {
            self.holders.remove(&request.key);
        }
    }
}
