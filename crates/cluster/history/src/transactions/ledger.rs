//! A shard's locks and commit records, rebuilt from a copy of its state and from its log.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_archive::Archive;
use cirrus_kv::effect;
use cirrus_kv::transactions::{commits, locks};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Chunk, Effect, StoredCommit, StoredLock, Table};
use cirrus_proto::v1::SlotRange;

/// A lock's transaction, and its token.
pub(crate) type LockId = (u64, u64);

/// It has only the transactions that are open, so it is as small as these records were in the
/// shard.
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
    has_prefix(effect, commits::PREFIX)
        .then(|| copied_value(effect))
        .flatten()
        .map(commits::decode)
        .transpose()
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
                self.buckets.insert(
                    key(),
                    locks::decode(copied_value(effect).unwrap_or_default())?,
                );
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
        self.buckets
            .values()
            .flatten()
            .map(|lock| (lock.transaction_id, lock.token))
    }

    /// Returns the locks that were taken up to a time on users in the wanted slots. Nobody writes
    /// under a lock on a range alone.
    pub(crate) fn locks_on(
        &self,
        is_wanted: impl Fn(SlotRange) -> bool,
        until_ms: u64,
    ) -> impl Iterator<Item = LockId> {
        let counts = move |lock: &&StoredLock| {
            lock.locked_at_ms <= until_ms
                && lock
                    .users
                    .iter()
                    .any(|user| is_wanted(SlotRange::of_key(user)))
        };
        self.buckets
            .values()
            .flatten()
            .filter(counts)
            .map(|lock| (lock.transaction_id, lock.token))
    }

    /// Returns the commit records of a shard with these slots. The copies that it has inherited in
    /// a split do not count.
    pub(crate) fn own_commits(
        &self,
        slots: Option<SlotRange>,
    ) -> impl Iterator<Item = &StoredCommit> {
        self.commits
            .values()
            .filter(move |commit| is_own(commit, slots))
    }

    /// Returns the one of these records that an effect would delete.
    pub(crate) fn forgotten_by(
        &self,
        effect: &Effect,
        slots: Option<SlotRange>,
    ) -> Option<&StoredCommit> {
        let deletes = has_prefix(effect, commits::PREFIX) && effect::value_after(effect).is_none();
        self.commits
            .get(&effect.key)
            .filter(|commit| deletes && is_own(commit, slots))
    }
}

fn is_own(commit: &StoredCommit, slots: Option<SlotRange>) -> bool {
    slots.is_some_and(|slots| slots.covers(one_slot(commit.home_slot)))
}
