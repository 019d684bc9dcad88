//! Lets transactions of one home shard hold a lock together, so that a hot user serves many of them
//! in the time of one.
//!
//! A shard grants the Locks of one batch together if they have the same home and the same users. So
//! all have read the same data, and each answer names all sharers. The home's executor then runs
//! them one after the other, and passes each one's writes on to those that are still open:
//!
//! | | home | the shard of `shop` |
//! | --- | --- | --- |
//! | 1 | | one entry: A and B lock `shop`, and read 10 |
//! | 2 | A reads 10, and writes 11; B inherits that | |
//! | 3 | B reads 11, and writes 12; its commit record names A | |
//! | 4 | | B's Unlock waits for A's, so that 12 stays |
//!
//! Invariants:
//! - A transaction only inherits writes to users that it has held since before those were made. So
//!   nobody else can have written in between.
//! - Writes under a shared lock are applied in the order of their commits, by Unlocks and by a
//!   restore.
//! - Nobody commits on top of inherited pages. A recovery can lose a predecessor's writes and keep
//!   its successor's, which would damage a database or a collection.

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, StoredCommit, Table};

use super::footprint::lock_name;

/// A lock that several transactions hold.
#[derive(Clone, Debug)]
pub struct SharedLock {
    pub(super) users: Vec<Bytes>,
    /// The ids of all of them.
    pub sharers: Vec<u64>,
}

impl SharedLock {
    /// Returns those of a sharer's writes that the others must see.
    pub fn writes_among(&self, remote_writes: &[Effect]) -> Vec<Effect> {
        let is_under_lock = |write: &&Effect| {
            let owner = lock_name(write.table(), &write.key);
            owner.is_some_and(|owner| self.users.iter().any(|user| **user == *owner))
        };
        remote_writes
            .iter()
            .filter(is_under_lock)
            .cloned()
            .collect()
    }
}

/// What other transactions have committed under the locks that they share with an open one.
#[derive(Debug, Default)]
pub struct Inheritance {
    /// Not sealed, and in the order of their commits.
    writes: Vec<Effect>,
    predecessors: Vec<u64>,
    depth: u32,
}

impl Inheritance {
    /// Adds the writes of the latest predecessor.
    pub fn add(&mut self, predecessor: &StoredCommit, writes: &[Effect]) {
        self.writes.extend_from_slice(writes);
        self.predecessors.push(predecessor.transaction_id);
        self.depth = self.depth.max(predecessor.depth.saturating_add(1));
    }

    /// Whether the heir may commit on top of it.
    pub fn has_only_keys(&self) -> bool {
        self.writes.iter().all(|write| write.table() == Table::Data)
    }

    /// Notes in the heir's commit record that it comes after its predecessors.
    pub fn order(&self, commit: &mut StoredCommit) {
        commit.predecessors.clone_from(&self.predecessors);
        commit.depth = self.depth;
    }

    pub(super) fn writes(&self) -> &[Effect] {
        &self.writes
    }
}
