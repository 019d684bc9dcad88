//! The transactions that a replica coordinates, and that may still commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_kv::transactions::Inheritance;
use parking_lot::{Mutex, MutexGuard};

/// What an open transaction has inherited under shared locks.
pub(super) struct Heir {
    pub(super) inheritance: Inheritance,
    /// The [epoch](crate::shard::term::Leadership::epoch) in which it has first inherited. In a
    /// later one, the writes may belong to a proposal that has failed.
    pub(super) epoch: u64,
}

/// The open transactions, by id. Most never inherit anything.
#[derive(Clone, Default)]
pub(crate) struct OpenTransactions {
    heirs: Arc<Mutex<BTreeMap<u64, Option<Heir>>>>,
}

impl OpenTransactions {
    pub(crate) fn contains(&self, transaction_id: u64) -> bool {
        self.lock().contains_key(&transaction_id)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Option<Heir>>> {
        self.heirs.lock()
    }
}
