//! Makes the writers of a large unit's keys wait.
//!
//! The unit holds a lock in the leader's memory, of which each user has one. This module knows
//! which keys that lock covers. It only keeps the unit from failing: the commit checks by itself
//! that nothing has changed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_kv::{Savepoint, Transaction};
use cirrus_proto::internal::v1::{RedisExecute, RedisJob, RedisKeyLock, Table};
use cirrus_proto::routing::routing_key;

use crate::inspection::{ParsedCommand, commands_of};
use crate::names;
use crate::runner::prefix_of;

/// A unit that names more keys locks all of its user's.
const NAMED_KEYS_MAX: usize = 256;

/// Returns the key of a user's local lock. Those of databases begin with another byte.
pub fn lock_name(user: &[u8]) -> Bytes {
    [b"redis/", user].concat().into()
}

/// Returns a lock on the keys that a request's commands name. A script may use others.
pub fn named_keys(request: &RedisExecute) -> RedisKeyLock {
    let prefix = prefix_of(request);
    let mut keys = BTreeSet::new();
    for ParsedCommand { spec, words } in commands_of(request) {
        let named = spec.keys_of(&words).take(NAMED_KEYS_MAX + 1);
        keys.extend(named.map(|key| names::stored(&prefix, key)));
        if keys.len() > NAMED_KEYS_MAX {
            return RedisKeyLock::default();
        }
    }
    RedisKeyLock {
        keys: Vec::from_iter(keys),
        ..RedisKeyLock::default()
    }
}

/// The locks that large units have taken in one shard. Some may have been released since.
#[derive(Default)]
pub struct KeyLocks {
    by_user: BTreeMap<Bytes, KeyLock>,
}

struct KeyLock {
    /// As they are stored. An empty set stands for all.
    keys: BTreeSet<Bytes>,
    job: RedisJob,
}

impl KeyLocks {
    pub(crate) fn add(&mut self, user: &[u8], lock: &RedisKeyLock) {
        let lock = KeyLock {
            keys: lock.keys.iter().cloned().collect(),
            job: lock.job.unwrap_or_default(),
        };
        self.by_user.insert(Bytes::copy_from_slice(user), lock);
    }

    pub(crate) fn remove(&mut self, user: &[u8]) {
        self.by_user.remove(user);
    }

    /// Returns the job of the unit that has last taken a user's lock.
    pub(crate) fn holder(&self, user: &[u8]) -> Option<RedisJob> {
        self.by_user.get(user).map(|lock| lock.job)
    }

    /// Returns the name of a lock that covers one of the keys that were written since `start`.
    #[inline]
    pub fn find_conflict(
        &mut self,
        transaction: &Transaction<'_>,
        start: Savepoint,
    ) -> Option<Bytes> {
        if self.by_user.is_empty() {
            return None;
        }
        let scheduling = transaction.scheduling();
        self.by_user
            .retain(|user, _| scheduling.is_locked(&lock_name(user)));

        let mut writes = transaction.written_after(start, Table::Data);
        let (key, _) = writes.find(|(key, _)| self.covers(key))?;
        Some(lock_name(routing_key(key)))
    }

    /// Returns the name of a lock that is held on any keys of these users.
    pub fn find_held(&self, users: &[Bytes], transaction: &Transaction<'_>) -> Option<Bytes> {
        let known = users.iter().filter(|user| self.by_user.contains_key(*user));
        let mut names = known.map(|user| lock_name(user));
        names.find(|name| transaction.scheduling().is_locked(name))
    }

    fn covers(&self, key: &[u8]) -> bool {
        let locked = self.by_user.get(routing_key(key));
        locked.is_some_and(|lock| lock.keys.is_empty() || lock.keys.contains(key))
    }
}
