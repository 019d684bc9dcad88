//! Grants the Locks of one batch together if they have the same home and the same users.
//! `sharing` in `cirrus-kv` explains what their transactions do with that.
//!
//! Such a Lock overtakes older waiters, but only within the batch. So none of these starves.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Lock, Locked, Reply, StoredLock, reply};

use super::Scheduler;
use super::waiters::{Wait, Waiter};

/// Each sharer rewrites the locks of all others, and passes its writes on to them.
const SHARERS_MAX: usize = 32;

/// What the Locks of a grant have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GrantKey {
    home_slot: u32,
    users: Vec<Bytes>,
}

impl GrantKey {
    fn of(lock: &Lock) -> Option<GrantKey> {
        lock.may_share.then(|| GrantKey {
            home_slot: lock.home_slot,
            users: lock.users.clone(),
        })
    }
}

struct Sharer {
    transaction_id: u64,
    /// A late copy of a Lock must not open the lock that its original has taken. That transaction
    /// would never hear of its sharers.
    token: u64,
}

/// The Locks that the current batch has granted, and that others may join.
#[derive(Default)]
pub(crate) struct Grants {
    sharers: BTreeMap<GrantKey, Vec<Sharer>>,
}

impl Grants {
    /// Returns the transactions that a Lock may join, if there are any.
    fn find_joinable(&self, lock: &Lock) -> Option<&[Sharer]> {
        let sharers = self.sharers.get(&GrantKey::of(lock)?)?;
        (sharers.len() < SHARERS_MAX).then_some(sharers)
    }

    pub(super) fn admits(&self, lock: &Lock) -> bool {
        self.find_joinable(lock).is_some()
    }

    /// Removes the locks that a Lock may join from those in its way.
    pub(crate) fn remove_joinable(&self, lock: &Lock, held: &mut Vec<StoredLock>) {
        if let Some(sharers) = self.find_joinable(lock) {
            held.retain(|other| !sharers.iter().any(|sharer| sharer.token == other.token));
        }
    }
}

impl Scheduler {
    pub(crate) fn grants(&self) -> &Grants {
        &self.grants
    }

    /// Notes a Lock that is done. If it has had to wait, wakes the waiting Locks that may join it.
    pub(super) fn add_to_grant(&mut self, lock: &Lock, locked: &Locked, has_waited: bool) {
        let (Some(key), Some(receipt)) = (GrantKey::of(lock), locked.receipt) else {
            return;
        };

        if has_waited && !self.grants.sharers.contains_key(&key) {
            self.waiters.wake_all(|waiter| waits_for(waiter, &key));
        }
        self.grants.sharers.entry(key).or_default().push(Sharer {
            transaction_id: lock.transaction_id,
            token: receipt.token,
        });
    }

    /// Ends the grants of a batch, and names the sharers in its replies.
    pub(crate) fn close_grants<'r>(&mut self, replies: impl Iterator<Item = &'r mut Reply>) {
        let mut grants_by_token = BTreeMap::new();
        for sharers in self.grants.sharers.values() {
            if sharers.len() > 1 {
                grants_by_token.extend(sharers.iter().map(|sharer| (sharer.token, sharers)));
            }
        }

        if !grants_by_token.is_empty() {
            for reply in replies {
                if let Some(reply::Kind::Locked(locked)) = &mut reply.kind
                    && let Some(receipt) = locked.receipt
                    && let Some(sharers) = grants_by_token.get(&receipt.token)
                {
                    locked.sharers = sharers.iter().map(|one| one.transaction_id).collect();
                }
            }
        }
        self.grants.sharers.clear();
    }
}

/// Whether a waiter is a Lock with this key, for which only other transactions are in the way.
fn waits_for(waiter: &Waiter, key: &GrantKey) -> bool {
    let Some(envelope) = &waiter.envelope else {
        return false;
    };
    let Some(Kind::Lock(lock)) = &envelope.command.kind else {
        return false;
    };

    let has_key = lock.may_share && lock.home_slot == key.home_slot && lock.users == key.users;
    has_key && matches!(waiter.wait, Wait::UserLocks { .. } | Wait::Reservation)
}
