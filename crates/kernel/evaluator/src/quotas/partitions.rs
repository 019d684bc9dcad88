//! Spreads the tenants over ledgers with locks of their own.
//!
//! Requests for different users seldom share a ledger. Those of one account all share that
//! account's ledger, since its permits are counted for the whole node.
//!
//! A thread holds at most one ledger of each kind, and takes the caller's before the user's. So no
//! two threads can wait for each other.

use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::routing::slot;
use parking_lot::{Mutex, MutexGuard};

use super::ledger::{Bill, Ledger, PARTITIONS, Totals};
use super::{CALLERS, Ids, TenantKey, USERS};

/// All ledgers of a node: for [`CALLERS`], and for [`USERS`].
pub(super) struct Partitions([Vec<Mutex<Ledger>>; 2]);

/// The locked ledgers of one request's tenants, under the indexes [`CALLERS`] and [`USERS`].
pub(super) struct Ledgers<'p>([Option<MutexGuard<'p, Ledger>>; 2]);

/// Returns a user's id, given a hash of its name. The id's remainder is the user's partition.
/// That follows from the slot, since the hash differs between two runs of a simulation.
#[inline]
pub(super) fn user_id(name: &[u8], hash: u64) -> u64 {
    let partitions = PARTITIONS as u64;
    let partition = u64::from(slot(name)) % partitions;
    hash - hash % partitions + partition
}

fn ledgers_of_one_kind() -> Vec<Mutex<Ledger>> {
    let totals = Arc::new(Totals::default());
    (0..PARTITIONS)
        .map(|_| Mutex::new(Ledger::new(totals.clone())))
        .collect()
}

impl Partitions {
    pub(super) fn new() -> Partitions {
        Partitions([ledgers_of_one_kind(), ledgers_of_one_kind()])
    }

    /// Locks the ledgers of a request's tenants.
    #[inline]
    pub(super) fn lock(&self, ids: Ids) -> Ledgers<'_> {
        let lock = |ledger: usize| {
            Some(self.lock_one(TenantKey {
                ledger,
                id: ids[ledger]?,
            }))
        };
        let callers = lock(CALLERS);
        let users = lock(USERS);
        Ledgers([callers, users])
    }

    /// Locks the ledger of one tenant.
    #[inline]
    pub(super) fn lock_one(&self, tenant: TenantKey) -> MutexGuard<'_, Ledger> {
        let partition = tenant.id % PARTITIONS as u64;
        self.0[tenant.ledger][partition as usize].lock()
    }

    /// Returns all ledgers of one kind. The thread must hold none when it locks one of them.
    pub(super) fn of_kind(&self, ledger: usize) -> &[Mutex<Ledger>] {
        &self.0[ledger]
    }

    /// Returns the debt that a bill causes among the tenants of one kind. The thread must hold no
    /// ledger.
    pub(super) fn debt_from(&self, bill: &Bill, ledger: usize) -> Duration {
        let mut creditors = 0;
        for partition in self.of_kind(ledger) {
            if bill.has_enough(creditors) {
                break;
            }
            creditors += partition.lock().count_creditors(bill);
        }
        bill.debt(creditors)
    }
}

impl Index<usize> for Ledgers<'_> {
    type Output = Ledger;

    #[inline]
    fn index(&self, ledger: usize) -> &Ledger {
        self.0[ledger]
            .as_deref()
            .expect("a request only uses the ledgers of its own tenants")
    }
}

impl IndexMut<usize> for Ledgers<'_> {
    #[inline]
    fn index_mut(&mut self, ledger: usize) -> &mut Ledger {
        self.0[ledger]
            .as_deref_mut()
            .expect("a request only uses the ledgers of its own tenants")
    }
}
