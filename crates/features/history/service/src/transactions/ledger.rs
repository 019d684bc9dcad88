//! A shard's locks and commit records, rebuilt from a copy of its state and from its log.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_archive::Archive;
use cirrus_kv::effect;
use cirrus_kv::transactions::{commits, locks};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Chunk, Effect, LockReceipt, StoredCommit, StoredLock, Table};
use cirrus_proto::v1::SlotRange;

/// Names a lock. The token tells it from one that a late copy of the same request has taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LockId {
    pub(crate) transaction_id: u64,
    pub(crate) token: u64,
}

impl LockId {
    fn of(lock: &StoredLock) -> LockId {
        LockId {
            transaction_id: lock.transaction_id,
            token: lock.token,
        }
    }

    /// Returns the lock for which a commit record has this receipt.
    pub(crate) fn of_receipt(commit: &StoredCommit, receipt: &LockReceipt) -> LockId {
        LockId {
            transaction_id: commit.transaction_id,
            token: receipt.token,
        }
    }
}

/// A shard's locks and commit records. It has only the transactions that are open, so it is as
/// small as these records were in the shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    /// Both by their keys in `TABLE_META`.
    buckets: BTreeMap<Bytes, Vec<StoredLock>>,
    commits: BTreeMap<Bytes, StoredCommit>,
}

fn has_prefix(effect: &Effect, prefix: &[u8]) -> bool {
    effect.table() == Table::Meta && effect.key.starts_with(prefix)
}

/// Returns a copy of an effect's value, which keeps no large buffer alive.
fn copied_value(effect: &Effect) -> Option<Bytes> {
    effect::value_after(effect).map(|stored| Bytes::copy_from_slice(stored))
}

/// Returns the commit record that an effect stores, if it stores one.
pub(crate) fn commit_stored_by(effect: &Effect) -> Result<Option<StoredCommit>, Failure> {
    if !has_prefix(effect, commits::PREFIX) {
        return Ok(None);
    }
    copied_value(effect).map(commits::decode).transpose()
}

pub(crate) fn one_slot(slot: u32) -> SlotRange {
    SlotRange {
        first: slot,
        last: slot,
    }
}

impl Ledger {
    pub(crate) fn may_have_locks(chunk: &Chunk) -> bool {
        chunk.table() == Table::Meta && Archive::may_have_prefix(chunk, locks::PREFIX)
    }

    /// Applies the pairs of a copy of the state, or the effects of a command.
    pub(crate) fn apply(&mut self, effects: &[Effect]) -> Result<(), Failure> {
        for effect in effects {
            let key = || Bytes::copy_from_slice(&effect.key);
            if has_prefix(effect, locks::PREFIX) {
                // A deleted bucket counts as an empty one.
                let stored = copied_value(effect).unwrap_or_default();
                self.buckets.insert(key(), locks::decode(stored)?);
            } else if let Some(commit) = commit_stored_by(effect)? {
                self.commits.insert(key(), commit);
            } else if has_prefix(effect, commits::PREFIX) {
                self.commits.remove(&effect.key);
            }
        }
        Ok(())
    }

    /// Returns the locks. One may come several times.
    pub(crate) fn locks(&self) -> impl Iterator<Item = LockId> {
        self.buckets.values().flatten().map(LockId::of)
    }

    /// Returns the locks that were taken up to a time on users in the wanted slots. Nobody writes
    /// under a lock on a range alone.
    pub(crate) fn locks_on(
        &self,
        is_wanted: impl Fn(SlotRange) -> bool,
        until_ms: u64,
    ) -> impl Iterator<Item = LockId> {
        let is_relevant = move |lock: &&StoredLock| {
            let mut slots = lock.users.iter().map(|user| SlotRange::of_key(user));
            lock.locked_at_ms <= until_ms && slots.any(&is_wanted)
        };
        self.buckets
            .values()
            .flatten()
            .filter(is_relevant)
            .map(LockId::of)
    }

    /// Returns the commit records of a shard with these slots. The copies that it has inherited in
    /// a split do not count.
    pub(crate) fn home_commits(
        &self,
        slots: Option<SlotRange>,
    ) -> impl Iterator<Item = &StoredCommit> {
        self.commits
            .values()
            .filter(move |commit| is_at_home(commit, slots))
    }

    /// Returns the commit record that an effect would delete, unless a shard with these slots has
    /// only inherited it.
    pub(crate) fn forgotten_by(
        &self,
        effect: &Effect,
        slots: Option<SlotRange>,
    ) -> Option<&StoredCommit> {
        let deletes_commit =
            has_prefix(effect, commits::PREFIX) && effect::value_after(effect).is_none();
        if !deletes_commit {
            return None;
        }
        let commit = self.commits.get(&effect.key)?;
        is_at_home(commit, slots).then_some(commit)
    }
}

/// Whether a shard with these slots is the home of the record's transaction.
fn is_at_home(commit: &StoredCommit, slots: Option<SlotRange>) -> bool {
    slots.is_some_and(|slots| slots.covers(one_slot(commit.home_slot)))
}
