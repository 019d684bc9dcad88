//! What a transaction has locked and read in other shards.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{LockReceipt, Locked, LockedUser, RemoteRead, Table};
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::SlotRange;
use prost::Message as _;

use super::footprint::{is_within, lock_name};
use super::sharing::{Inheritance, SharedLock};
use super::wide_scans::Unread;
use crate::effect;
use crate::state::per_table::{PerTable, range};

/// What a transaction knows about an entry of another shard.
pub(super) enum RemoteValue {
    /// It has not read the entry yet.
    Unknown,
    /// The entry does not exist.
    Absent,
    Present(Bytes),
}

impl RemoteValue {
    pub(super) fn is_known(&self) -> bool {
        !matches!(self, RemoteValue::Unknown)
    }
}

/// How far the ranges that were read reach, without a gap, from some key and some slot on.
struct Coverage<'d> {
    /// The boundary of the keys that they do not have; `None` if they have all.
    first_unknown: Option<&'d [u8]>,
    /// The last slot that all of them have.
    last_slot: u32,
}

/// The answers to a transaction's Locks. Until the locks are released, only the transactions that
/// share them can change this data: see [`Inheritance`].
#[derive(Clone, Debug, Default)]
pub struct RemoteData {
    transaction_id: u64,
    /// The time that the next run sees instead of its shard's, in Unix milliseconds. Such a run may
    /// only use what is locked, even in its home shard.
    pub fixed_time_ms: Option<u64>,
    /// Whether a run may read the time even across a gap between the shards' clocks.
    pub ignores_clock_gaps: bool,
    /// Set once the transaction has exceeded a limit. Its procedure then fails with this, so that
    /// the command can record the failure.
    pub refusal: Option<Failure>,
    receipts: Vec<LockReceipt>,
    shared_locks: Vec<SharedLock>,
    /// The names of the users that are locked.
    locked: BTreeSet<Bytes>,
    /// Those users, and the owners of all that was read.
    users: BTreeMap<Bytes, LockedUser>,
    /// `None`: the key is known to be missing.
    entries: PerTable<BTreeMap<Bytes, Option<Bytes>>>,
    /// The ranges in which all other keys are missing, by their first slots. A scan has some in
    /// each shard, and looks for those of each shard.
    ranges: BTreeMap<u32, Vec<RemoteRead>>,
    /// The greatest distance between the first and the last slot of one of these ranges.
    slot_distance_max: u32,
    revision: u64,
    catalog_index: u64,
    bytes: usize,
}

impl RemoteData {
    /// Creates it for a transaction without locks.
    pub fn new(transaction_id: u64) -> RemoteData {
        RemoteData {
            transaction_id,
            ..RemoteData::default()
        }
    }

    /// Adds the answer to a Lock on these users.
    pub fn add(&mut self, users: Vec<Bytes>, locked: Locked) {
        self.bytes += locked.encoded_len();
        self.revision = self.revision.max(locked.revision);
        self.catalog_index = self.catalog_index.max(locked.catalog_index);
        if !locked.sharers.is_empty() {
            self.shared_locks.push(SharedLock {
                users: users.clone(),
                sharers: locked.sharers,
            });
        }
        self.locked.extend(users);
        if let Some(receipt) = locked.receipt {
            self.receipts.push(receipt);
        }

        for user in locked.users {
            // If the user is known already, the earlier record stays, since values may have been
            // read with its generation.
            self.users.entry(user.name.clone()).or_insert(user);
        }

        // The answer's reads are the ranges that were read, and the single keys that are missing.
        for read in locked.reads {
            if read.end.is_some() {
                self.add_range(read);
            } else {
                self.entries[read.table()].entry(read.key).or_insert(None);
            }
        }

        for entry in locked.entries {
            let value = effect::value_after(&entry).cloned();
            self.entries[entry.table()].insert(entry.key, value);
        }
    }

    fn add_range(&mut self, read: RemoteRead) {
        // A range without slots has no entries.
        let Some(slots) = read.slots else {
            return;
        };
        let slot_distance = slots.last.saturating_sub(slots.first);
        self.slot_distance_max = self.slot_distance_max.max(slot_distance);
        self.ranges.entry(slots.first).or_default().push(read);
    }

    /// Returns the receipts of all locks.
    pub fn receipts(&self) -> &[LockReceipt] {
        &self.receipts
    }

    /// Returns the locks that other transactions hold, too.
    pub fn shared_locks(&self) -> &[SharedLock] {
        &self.shared_locks
    }

    /// Returns the data as it is after the writes of the transaction's predecessors.
    pub fn with_inheritance(&self, inheritance: &Inheritance) -> RemoteData {
        let mut current = self.clone();
        for write in inheritance.writes() {
            // The answer to the shared Lock may have been lost.
            let user = lock_name(write.table(), &write.key);
            if user.is_some_and(|user| self.has_locked(&user)) {
                let value = effect::value_after(write).cloned();
                current.entries[write.table()].insert(write.key.clone(), value);
            }
        }
        current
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

    /// Returns the highest index of the catalog's log that one of the locked shards requires.
    pub fn catalog_index(&self) -> u64 {
        self.catalog_index
    }

    /// Returns the size of all answers, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the latest time that a shard had when it was locked, in Unix milliseconds; 0 without
    /// locks.
    pub fn latest_lock_ms(&self) -> u64 {
        let times_ms = self.receipts.iter().map(|receipt| receipt.locked_at_ms);
        times_ms.max().unwrap_or(0)
    }

    pub(super) fn transaction_id(&self) -> u64 {
        self.transaction_id
    }

    /// Returns the time of the latest lock in a user's shard. It is in that shard's log, so a value
    /// that has expired by then never comes back.
    pub(super) fn locked_at_ms(&self, user: &[u8]) -> Option<u64> {
        self.receipts
            .iter()
            .filter(|receipt| receipt.slots.is_some_and(|slots| slots.has_key(user)))
            .map(|receipt| receipt.locked_at_ms)
            .max()
    }

    pub(super) fn has_locked(&self, user: &[u8]) -> bool {
        self.locked.contains(user)
    }

    pub(super) fn stored_bytes(&self, user: &[u8]) -> u64 {
        self.users.get(user).map_or(0, |user| user.stored_bytes)
    }

    /// Returns what is known about an entry of the user with this lock name.
    pub(super) fn get(&self, table: Table, key: &[u8], user: &[u8]) -> RemoteValue {
        match self.entries[table].get(key) {
            Some(Some(value)) => return RemoteValue::Present(value.clone()),
            Some(None) => return RemoteValue::Absent,
            None => {}
        }

        let slot = SlotRange::of_key(user).first;
        match self.range_at(Direction::Ascending, table, key, slot, user) {
            Some(_) => RemoteValue::Absent,
            None => RemoteValue::Unknown,
        }
    }

    /// Finds a range that was read with this slot, and with what a scan visits next at a boundary.
    /// It was read either for this user or for all users. The empty name finds only ranges of the
    /// second kind.
    fn range_at(
        &self,
        direction: Direction,
        table: Table,
        boundary: &[u8],
        slot: u32,
        user: &[u8],
    ) -> Option<&RemoteRead> {
        let first_slots = slot.saturating_sub(self.slot_distance_max)..=slot;
        let nearby = self.ranges.range(first_slots).flat_map(|(_, reads)| reads);
        nearby.rev().find(|read| {
            let has_slot = read
                .slots
                .is_some_and(|slots| (slots.first..=slots.last).contains(&slot));
            let has_user = read.user.is_empty() || read.user == user;
            if read.table() != table || !has_slot || !has_user {
                return false;
            }

            let end = read.end.as_deref().unwrap_or_default();
            match direction {
                Direction::Ascending => is_within(boundary, &read.key, end),
                Direction::Descending => {
                    let reaches_boundary = direction.compare_boundaries(end, boundary).is_le();
                    reaches_boundary && (boundary.is_empty() || *read.key < *boundary)
                }
            }
        })
    }

    /// Returns, for each part of these slots, the first boundary from `start` on beyond which
    /// nothing is known. Leaves out the parts whose keys are all known.
    pub(super) fn unread(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        slots: SlotRange,
        user: &[u8],
    ) -> Vec<Unread> {
        // Each shard has answered for its own slots, and may have got further than the others.
        let mut unread = Vec::new();
        let mut slot = slots.first;
        while slot <= slots.last {
            let remaining_slots = SlotRange {
                first: slot,
                last: slots.last,
            };
            let coverage = self.coverage(direction, table, start, remaining_slots, user);
            if let Some(boundary) = coverage.first_unknown {
                unread.push(Unread {
                    slots: SlotRange {
                        first: slot,
                        last: coverage.last_slot,
                    },
                    boundary: Bytes::copy_from_slice(boundary),
                });
            }
            slot = coverage.last_slot + 1;
        }
        unread
    }

    /// Finds how far the keys of the first of these slots are known without a gap, by following
    /// adjacent fetched ranges from `start` on.
    fn coverage<'d>(
        &'d self,
        direction: Direction,
        table: Table,
        start: &'d [u8],
        slots: SlotRange,
        user: &[u8],
    ) -> Coverage<'d> {
        let mut first_unknown = Some(start);
        let mut last_slot = slots.last;
        while let Some(key) = first_unknown
            && let Some(read) = self.range_at(direction, table, key, slots.first, user)
        {
            let far_bound = match direction {
                Direction::Ascending => read.end.as_deref().unwrap_or_default(),
                Direction::Descending => &read.key,
            };
            // A range with an empty bound goes on to the edge of the table.
            first_unknown = Some(far_bound).filter(|bound| !bound.is_empty());
            let last_slot_read = read.slots.map_or(slots.first, |read_slots| read_slots.last);
            last_slot = last_slot.min(last_slot_read);
        }

        Coverage {
            first_unknown,
            last_slot,
        }
    }

    /// Returns the values with `start <= key < end`. The range must not be empty.
    pub(super) fn values<'d>(
        &'d self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&'d [u8], Option<&'d [u8]>)> {
        range(&self.entries[table], start, end).map(|(key, value)| (&key[..], value.as_deref()))
    }
}
