//! What a run has missed in other shards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::ShardMap;
use cirrus_proto::internal::v1::{KeyRange, Lock, RemoteRead, Table};
use cirrus_proto::v1::SlotRange;

use super::footprint::lock_name;

/// A run notes names and keys of this size at most. The next run finds the others.
const BYTES_MAX: usize = 1 << 20;
/// What each of them counts besides its length.
const OVERHEAD_BYTES: usize = 32;

/// The users to lock, and the data to read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Needs {
    users: BTreeSet<Bytes>,
    keys: BTreeSet<(Table, Bytes)>,
    /// Each has its slots. Without a user, the range itself is locked.
    ranges: Vec<RemoteRead>,
    bytes: usize,
    /// The time that the run saw, in Unix milliseconds.
    pub now_ms: u64,
    /// The processor time that the run took, if it had locks.
    pub cpu: Duration,
}

impl Needs {
    /// Whether nothing was missed.
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    fn has_room(&mut self, bytes: usize) -> bool {
        self.bytes += bytes + OVERHEAD_BYTES;
        self.bytes <= BYTES_MAX
    }

    pub(super) fn add_user(&mut self, user: &[u8]) {
        if !self.users.contains(user) && self.has_room(user.len()) {
            self.users.insert(Bytes::copy_from_slice(user));
        }
    }

    /// Its user must have been added before, unless it is locked already. Once there is no room for
    /// a user, there is none for its keys.
    pub(super) fn add_key(&mut self, table: Table, key: &[u8]) {
        let entry = (table, Bytes::copy_from_slice(key));
        if !self.keys.contains(&entry) && self.has_room(key.len()) {
            self.keys.insert(entry);
        }
    }

    /// Returns the keys that were missed.
    pub(super) fn keys(&self) -> impl ExactSizeIterator<Item = &(Table, Bytes)> {
        self.keys.iter()
    }

    pub(super) fn add_range(&mut self, read: RemoteRead) {
        let bytes = read.key.len() + read.end.as_ref().map_or(0, Bytes::len) + read.user.len();
        if self.ranges.last() != Some(&read) && self.has_room(bytes) {
            self.ranges.push(read);
        }
    }

    /// Returns a Lock for each shard that is needed, with its slots, users, ranges and reads.
    pub fn by_shard(&self, map: &ShardMap) -> BTreeMap<u32, Lock> {
        fn lock_of(
            locks: &mut BTreeMap<u32, Lock>,
            (shard_id, slots): (u32, SlotRange),
        ) -> &mut Lock {
            locks.entry(shard_id).or_insert_with(|| Lock {
                slots: Some(slots),
                ..Lock::default()
            })
        }
        let mut locks = BTreeMap::new();
        let shard_of = |user: &[u8]| map.find(SlotRange::of_key(user).first);
        for user in &self.users {
            lock_of(&mut locks, shard_of(user)).users.push(user.clone());
        }
        for (table, key) in &self.keys {
            let read = RemoteRead {
                table: (*table).into(),
                key: key.clone(),
                ..RemoteRead::default()
            };
            lock_of(
                &mut locks,
                shard_of(&lock_name(*table, key).unwrap_or_default()),
            )
            .reads
            .push(read);
        }
        for read in &self.ranges {
            let wanted = read.slots.unwrap_or(SlotRange::ALL);
            for shard in map
                .shards()
                .filter(|(_, slots)| slots.first <= wanted.last && wanted.first <= slots.last)
            {
                let lock = lock_of(&mut locks, shard);
                if read.user.is_empty() {
                    lock.ranges.push(KeyRange {
                        start: read.key.clone(),
                        end: read.end.clone().unwrap_or_default(),
                    });
                }
                lock.reads.push(RemoteRead {
                    slots: Some(shard.1),
                    ..read.clone()
                });
            }
        }
        locks
    }
}
