//! What reaches the scheduler from outside the executor, and the names by which it refers to
//! waiters and locks.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use cirrus_diagnosis::KilledAttempt;
use cirrus_kv::Preparation;
use cirrus_kv::transactions::Needs;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Age, NodeLockWait};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Something that has happened outside the executor, and may let waiters go on.
pub(crate) enum Event {
    Prepared(Place, Prepared),
    Prefetched {
        place: Place,
        bytes: usize,
    },
    TaskEnded(Place, Result<(), Failure>),
    /// A command that had left the executor has its answer.
    Answered(Place),
    Unlocked(Arc<LockRequest>),
    ListLockWaits(oneshot::Sender<Vec<NodeLockWait>>),
    KillWaiter {
        number: u64,
        reply_to: oneshot::Sender<Option<KilledAttempt>>,
    },
}

/// How a preparation has ended.
pub(crate) enum Prepared {
    Done(Box<dyn Preparation>),
    /// It has missed data of other shards.
    Incomplete(Needs),
    Failed(Failure),
}

/// A waiter's position in the list. Older ones are smaller. A transaction across shards has the
/// same age in all shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(super) began_at_ms: u64,
    pub(super) tie_breaker: u64,
    /// Tells apart the Locks of one transaction.
    pub(super) serial: u64,
}

impl Place {
    /// Returns a position before all waiters of this age, and after all older ones.
    pub(super) fn first_of(age: Age) -> Place {
        Place {
            began_at_ms: age.began_at_ms,
            tie_breaker: age.tie_breaker,
            serial: 0,
        }
    }

    pub(crate) fn age(self) -> Age {
        Age {
            began_at_ms: self.began_at_ms,
            tie_breaker: self.tie_breaker,
        }
    }
}

/// What a lock's holder and the scheduler share.
pub(crate) struct LockRequest {
    pub(super) id: u64,
    pub(super) key: Bytes,
    pub(super) is_dropped: AtomicBool,
    /// When the last of the commands that wait for the lock gives up.
    pub(super) wanted_until: Mutex<Option<Instant>>,
}

impl LockRequest {
    /// Tells the lock's holder that a command waits for the lock until `gives_up_at`.
    pub(super) fn note_waiter(&self, gives_up_at: Instant) {
        let mut wanted_until = self.wanted_until.lock();
        *wanted_until = wanted_until.max(Some(gives_up_at));
    }
}
