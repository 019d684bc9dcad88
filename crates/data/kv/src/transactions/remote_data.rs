//! What a transaction has locked and read in other shards.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{LockReceipt, Locked, LockedUser, RemoteRead, Table};
use cirrus_proto::v1::SlotRange;
use prost::Message as _;

use super::footprint::is_within;
use crate::effect;
use crate::state::isolated::Replay;
use crate::state::per_table::{PerTable, range};

/// The answers to a transaction's Locks. Nobody else can change this data until the locks are
/// released.
#[derive(Clone, Debug, Default)]
pub struct RemoteData {
    /// What each run gets.
    pub replay: Replay,
    /// Set once the transaction has exceeded a limit. Its procedure then fails with this, so that
    /// the command can record the failure.
    pub refusal: Option<Failure>,
    receipts: Vec<LockReceipt>,
    locked: BTreeSet<Bytes>,
    users: BTreeMap<Bytes, LockedUser>,
    /// `None`: the key is known to be missing.
    entries: PerTable<BTreeMap<Bytes, Option<Bytes>>>,
    /// The ranges in which all other keys are missing.
    ranges: Vec<RemoteRead>,
    revision: u64,
    bytes: usize,
}

impl RemoteData {
    /// Creates it for a transaction without locks.
    pub fn new(replay: Replay) -> RemoteData {
        RemoteData {
            replay,
            ..RemoteData::default()
        }
    }

    /// Adds the answer to a Lock on these users.
    pub fn add(&mut self, users: Vec<Bytes>, locked: Locked) {
        self.bytes += locked.encoded_len();
        self.revision = self.revision.max(locked.revision);
        self.receipts.extend(locked.receipt);
        self.locked.extend(users);
        for user in locked.users {
            // The first generation counts, since values may have been read with it.
            self.users.entry(user.name.clone()).or_insert(user);
        }
        for read in locked.reads {
            match read.end {
                Some(_) => self.ranges.push(read),
                None => drop(self.entries[read.table()].entry(read.key).or_default()),
            }
        }
        for entry in locked.entries {
            self.entries[entry.table()]
                .insert(entry.key.clone(), effect::value_after(&entry).cloned());
        }
    }

    /// Returns the receipts of all locks.
    pub fn receipts(&self) -> &[LockReceipt] {
        &self.receipts
    }

    /// Returns the users whose data was locked or read.
    pub fn users(&self) -> impl Iterator<Item = &LockedUser> {
        self.users.values()
    }

    /// Returns the highest revision that one of the shards had. No locked value has a higher
    /// version.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the size of all answers, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_locked(&self, user: &[u8]) -> bool {
        self.locked.contains(user)
    }

    pub(super) fn stored_bytes(&self, user: &[u8]) -> u64 {
        self.users.get(user).map_or(0, |user| user.stored_bytes)
    }

    /// Returns an entry of the user with this lock name; `None` if it is not known.
    pub(super) fn get(&self, table: Table, key: &[u8], user: &[u8]) -> Option<Option<Bytes>> {
        self.entries[table].get(key).cloned().or_else(|| {
            let slot = SlotRange::of_key(user).first;
            self.range_at(table, key, slot, user).map(|_| None)
        })
    }

    /// Finds a range that has this key, for a user or, if the name is empty, for all users in a
    /// slot.
    fn range_at(&self, table: Table, key: &[u8], slot: u32, user: &[u8]) -> Option<&RemoteRead> {
        self.ranges.iter().rev().find(|read| {
            read.table() == table
                && read
                    .slots
                    .is_some_and(|slots| (slots.first..=slots.last).contains(&slot))
                && (read.user.is_empty() || read.user == user)
                && is_within(key, &read.key, read.end.as_deref().unwrap_or_default())
        })
    }

    /// Returns the first key from `start` on about which nothing is known in one of these slots;
    /// `None` if all keys are known.
    pub(super) fn first_unknown(
        &self,
        table: Table,
        start: &[u8],
        slots: SlotRange,
        user: &[u8],
    ) -> Option<Bytes> {
        let mut first = None::<&[u8]>;
        let mut slot = slots.first;
        while slot <= slots.last {
            let mut until = Some(start);
            let mut last_slot = slots.last;
            while let Some(read) = until.and_then(|key| self.range_at(table, key, slot, user)) {
                until = read.end.as_deref().filter(|end| !end.is_empty());
                last_slot = last_slot.min(read.slots.map_or(slot, |slots| slots.last));
            }
            first = first.into_iter().chain(until).min();
            slot = last_slot + 1;
        }
        first.map(Bytes::copy_from_slice)
    }

    /// Returns the values with `start <= key < end`. The range must not be empty.
    pub(super) fn values<'d>(
        &'d self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = (&'d [u8], Option<&'d [u8]>)> {
        range(&self.entries[table], start, end).map(|(key, value)| (&key[..], value.as_deref()))
    }
}
