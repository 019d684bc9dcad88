//! Lends snapshots of a replica's state to a reader that keeps one between requests.
//!
//! The replica owns them, and the reader has a weak reference. So a reader cannot keep a stopped
//! replica's files open, or old values on the disk, even if the quarantine abandons its stack.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::threads;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Shard;
use crate::state_view::OwnedSnapshot;

/// How long a snapshot stays readable after a newer one was lent.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The snapshots that a replica has lent, the newest last.
#[derive(Default)]
pub(super) struct Loans(Mutex<Vec<Loan>>);

struct Loan {
    snapshot: Arc<OwnedSnapshot>,
    /// `None` for the newest.
    due_at: Option<Instant>,
}

impl Loan {
    fn has_ended(&self) -> bool {
        let is_overdue = self.due_at.is_some_and(|due_at| due_at <= Instant::now());
        is_overdue || Arc::weak_count(&self.snapshot) == 0
    }
}

impl Shard {
    /// Takes a snapshot of the state. It stays readable until the replica is dropped, or for a
    /// minute after the next one. Somebody must call [`Self::reclaim_snapshots`] regularly.
    pub fn lend_snapshot(&self) -> Weak<OwnedSnapshot> {
        let snapshot = Arc::new(OwnedSnapshot::of(&self.state));
        let lent = Arc::downgrade(&snapshot);

        let mut loans = self.loans.0.lock();
        if let Some(previous) = loans.last_mut() {
            previous.due_at = Some(Instant::now() + GRACE_PERIOD);
        }
        loans.push(Loan {
            snapshot,
            due_at: None,
        });
        lent
    }

    /// Drops the lent snapshots that are unused or overdue.
    pub fn reclaim_snapshots(&self) {
        let mut loans = self.loans.0.lock();
        let ended: Vec<Loan> = loans.extract_if(.., |loan| loan.has_ended()).collect();
        drop(loans);

        // The last reader of a replaced state closes its files, which must not hold up this thread.
        if !ended.is_empty() {
            drop(threads::spawn_blocking(move || drop(ended)));
        }
    }
}
