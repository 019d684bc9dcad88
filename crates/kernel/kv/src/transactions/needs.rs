//! What a run has missed in other shards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::ShardMap;
use cirrus_proto::internal::v1::{KeyRange, Lock, RemoteRead, Table};
use cirrus_proto::v1::SlotRange;

use super::footprint::{lock_name, user_of};

/// Maximum total size of the user names and keys that one run records as missed. The next run finds
/// the others.
const BYTES_MAX: usize = 1 << 20;
/// The bytes that each name, key or range counts towards that limit, in addition to its length.
const OVERHEAD_BYTES: usize = 32;
/// A run notes at most this many unlocked users of its home shard. The next run finds the others.
const HOME_USERS_MAX: usize = 1024;
/// The size at which the answers of one round are cut short, in bytes. Each shard gets its part of
/// it, but at least the minimum.
const ROUND_READ_BYTES: usize = 8 << 20;
const SHARD_READ_BYTES_MIN: usize = 64 << 10;
/// A round takes no further scan once it has this many reads of ranges. A scan of all users needs
/// one in each shard. The next run finds the other scans.
const ROUND_RANGES_MAX: usize = 16_384;

/// A round asks this many shards at the same time, and then checks the size of all answers so far.
/// Each answer may have a large value, so a request could otherwise get far more than its limit.
const SHARDS_AT_ONCE: usize = 64;

/// Divides a round's Locks, by shard id, into the groups that are sent at the same time.
pub fn steps_of_round(mut locks: BTreeMap<u32, Lock>) -> Vec<BTreeMap<u32, Lock>> {
    let mut steps = Vec::new();
    while let Some(first_later_id) = locks.keys().nth(SHARDS_AT_ONCE).copied() {
        let later = locks.split_off(&first_later_id);
        steps.push(locks);
        locks = later;
    }
    steps.push(locks);
    steps
}

/// Returns the size at which each answer of a round with this many shards is cut short, in bytes.
pub fn answer_bytes_max(shard_count: usize) -> u64 {
    let share_bytes = ROUND_READ_BYTES / shard_count.max(1);
    share_bytes.max(SHARD_READ_BYTES_MIN) as u64
}

/// A single key that a run has missed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MissedKey {
    pub(super) table: Table,
    pub(super) key: Bytes,
}

/// The users to lock, and the data to read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Needs {
    users: BTreeSet<Bytes>,
    keys: BTreeSet<MissedKey>,
    /// Each has its slots. Without a user, the range itself is locked.
    ranges: Vec<RemoteRead>,
    /// The size of all that was missed, including what there was no room for.
    bytes: usize,
    /// The unlocked users of the home shard that a run with locks has used. They are only locked
    /// after [`Needs::add_home_users`].
    home_users: BTreeSet<Bytes>,
    /// How often the run has used other shards' data before it first missed some.
    pub(super) progress: u64,
    /// Whether the run was skipped, since it was known what it would miss.
    pub(super) is_foreseen: bool,
    /// The shard's time during the run, in Unix milliseconds.
    pub(super) now_ms: u64,
    /// Set if the run has read the time although its shards' clocks are this far apart. No lock
    /// helps it then.
    pub clock_gap: Option<Duration>,
    /// The processor time that the run took, if it had locks.
    pub cpu: Duration,
}

impl Needs {
    /// Returns the needs of a run that has missed these reads.
    pub fn of_reads(reads: &[RemoteRead]) -> Needs {
        let mut needs = Needs::default();
        for read in reads {
            if let Some(user) = user_of(read) {
                needs.add_user(&user);
            }
            if read.end.is_some() {
                needs.add_range(read.clone());
            } else {
                needs.add_key(read.table(), &read.key);
            }
        }
        needs
    }

    /// Returns the reads that were missed.
    pub fn into_reads(self) -> Vec<RemoteRead> {
        let keys = self.keys.into_iter().map(|missed| RemoteRead {
            table: missed.table.into(),
            key: missed.key,
            ..RemoteRead::default()
        });
        keys.chain(self.ranges).collect()
    }

    /// Whether a part of a scan is needed.
    pub fn has_ranges(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Whether a user or a key is needed, and not only more pages, or more of a scan.
    pub(super) fn has_users_or_keys(&self) -> bool {
        !self.users.is_empty() || self.keys.iter().any(|missed| missed.table == Table::Data)
    }

    /// Whether nothing was missed.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Returns the first of the users to lock, in the order of their names.
    pub fn first_user(&self) -> Option<&[u8]> {
        self.users.first().map(|user| &user[..])
    }

    /// Returns the user that must be locked, if only single keys of that one are needed.
    pub fn only_owner_of_keys(&self) -> Option<&[u8]> {
        let has_only_keys = self.keys.iter().all(|missed| missed.table == Table::Data);
        let is_only = self.users.len() == 1 && self.ranges.is_empty() && has_only_keys;
        self.first_user().filter(|_| is_only)
    }

    /// Whether only single entries are needed, and only of users for whom `is_expected` holds.
    pub(super) fn has_only_entries(&self, is_expected: impl Fn(&[u8]) -> bool) -> bool {
        self.ranges.is_empty() && self.users.iter().all(|user| is_expected(user))
    }

    /// Counts something that was missed, and returns whether there is room to record it.
    fn count(&mut self, bytes: usize) -> bool {
        self.bytes += bytes + OVERHEAD_BYTES;
        self.bytes <= BYTES_MAX
    }

    pub(super) fn add_user(&mut self, user: &[u8]) {
        if self.users.contains(user) {
            return;
        }

        let has_room = self.count(user.len());
        if has_room {
            self.users.insert(Bytes::copy_from_slice(user));
        }
    }

    pub(super) fn note_home_user(&mut self, user: &[u8]) {
        if self.home_users.len() < HOME_USERS_MAX && !self.home_users.contains(user) {
            self.home_users.insert(Bytes::copy_from_slice(user));
        }
    }

    pub(super) fn has_home_users(&self) -> bool {
        !self.home_users.is_empty()
    }

    /// Adds the home shard's users that were noted to those to lock.
    pub(super) fn add_home_users(&mut self) {
        for user in std::mem::take(&mut self.home_users) {
            self.add_user(&user);
        }
    }

    /// Notes a key to read. Its user must have been added before, unless it is locked already. Once
    /// there is no room for a user, there is none for its keys.
    pub(super) fn add_key(&mut self, table: Table, key: &[u8]) {
        let missed = MissedKey {
            table,
            key: Bytes::copy_from_slice(key),
        };
        if self.keys.contains(&missed) {
            return;
        }

        let has_room = self.count(key.len());
        if has_room {
            self.keys.insert(missed);
        }
    }

    pub(super) fn add_range(&mut self, read: RemoteRead) {
        if self.ranges.last() == Some(&read) {
            return;
        }

        let end_bytes = read.end.as_ref().map_or(0, Bytes::len);
        let allowance = read.allowance.as_ref();
        let horizon_bytes = allowance.map_or(0, |allowance| allowance.horizon.len());
        let has_room = self.count(read.key.len() + end_bytes + horizon_bytes + read.user.len());
        if has_room {
            self.ranges.push(read);
        }
    }

    /// Returns the keys that were missed.
    pub(super) fn keys(&self) -> &BTreeSet<MissedKey> {
        &self.keys
    }

    /// Returns a Lock for each shard that is needed, with its slots, users, ranges and reads.
    pub fn by_shard(&self, map: &ShardMap) -> BTreeMap<u32, Lock> {
        let mut round = Round {
            map,
            locks: BTreeMap::new(),
            range_count: 0,
        };
        for user in &self.users {
            round.lock_for_user(user).users.push(user.clone());
        }
        for missed in &self.keys {
            round.add_key(missed);
        }
        for read in &self.ranges {
            if round.range_count >= ROUND_RANGES_MAX {
                break;
            }
            round.add_range(read);
        }
        round.locks
    }
}

/// Collects one round of Locks.
struct Round<'m> {
    map: &'m ShardMap,
    /// By shard.
    locks: BTreeMap<u32, Lock>,
    /// The number of reads of ranges in all of them.
    range_count: usize,
}

impl Round<'_> {
    fn add_key(&mut self, missed: &MissedKey) {
        let user = lock_name(missed.table, &missed.key).unwrap_or_default();
        let read = RemoteRead {
            table: missed.table.into(),
            key: missed.key.clone(),
            ..RemoteRead::default()
        };
        self.lock_for_user(&user).reads.push(read);
    }

    /// Asks each shard that has some of the range's slots for its part.
    fn add_range(&mut self, read: &RemoteRead) {
        let wanted = read.slots.unwrap_or(SlotRange::ALL);
        for (shard_id, slots) in self.map.shards() {
            if slots.last < wanted.first || wanted.last < slots.first {
                continue;
            }

            self.range_count += 1;
            let lock = self.lock_for_shard(shard_id, slots);
            // A range of one user's keys is protected by the lock on that user.
            if read.user.is_empty() {
                lock.ranges.push(KeyRange {
                    start: read.key.clone(),
                    end: read.end.clone().unwrap_or_default(),
                });
            }
            lock.reads.push(RemoteRead {
                slots: Some(slots),
                ..read.clone()
            });
        }
    }

    fn lock_for_user(&mut self, user: &[u8]) -> &mut Lock {
        let (shard_id, slots) = self.map.find(SlotRange::of_key(user).first);
        self.lock_for_shard(shard_id, slots)
    }

    fn lock_for_shard(&mut self, shard_id: u32, slots: SlotRange) -> &mut Lock {
        self.locks.entry(shard_id).or_insert_with(|| Lock {
            slots: Some(slots),
            ..Lock::default()
        })
    }
}
