//! Stops a run that reads or writes what other transactions have locked.

use std::collections::btree_map::Entry;

use cirrus_proto::internal::v1::{StoredLock, Table};

use super::{ALL_USERS, Isolation};
use crate::ViewError;
use crate::transactions::footprint::is_within;
use crate::transactions::locks;

impl<'v> Isolation<'v> {
    /// Discards the run if a lock in this bucket is in the way, and notes the locks that are.
    fn check_bucket(
        &self,
        bucket: u8,
        user: &[u8],
        is_in_the_way: impl Fn(&StoredLock) -> bool,
    ) -> Result<(), ViewError> {
        if !locks::has_bucket(self.lock_buckets, bucket) {
            return Ok(());
        }

        let notes = &mut *self.notes.borrow_mut();
        let locks = match notes.buckets.entry(bucket) {
            Entry::Occupied(loaded) => loaded.into_mut(),
            Entry::Vacant(absent) => {
                let mut loaded = locks::load(self.local, bucket)
                    .map_err(|failure| ViewError(failure.message))?;
                if let Some(remote) = self.remote {
                    loaded.retain(|lock| lock.transaction_id != remote.transaction_id());
                }
                absent.insert(loaded)
            }
        };
        if !locks.iter().any(&is_in_the_way) {
            return Ok(());
        }

        self.is_discarded.set(true);
        let obstacles = locks.iter().filter(|lock| is_in_the_way(lock));
        notes.blocked.add_holders(obstacles);
        notes.blocked.add_user(user);
        Ok(())
    }

    /// Discards the run if another transaction has locked this user.
    #[inline]
    pub(super) fn check_user(&self, user: &[u8]) -> Result<(), ViewError> {
        self.note_local_user(user);
        if let Some(remote) = self.remote {
            self.note_home_user(remote, user);
        }
        if self.lock_buckets == 0 {
            return Ok(());
        }
        self.check_bucket(locks::bucket_of(user), user, |lock| {
            lock.users.iter().any(|locked| locked == user)
        })
    }

    /// Discards the run if any user is locked.
    pub(super) fn check_all_users(&self) -> Result<(), ViewError> {
        self.note_neighbour_slots(self.shard_slots);
        for bucket in 0..locks::RANGE_BUCKET {
            self.check_bucket(bucket, ALL_USERS, |_| true)?;
        }
        Ok(())
    }

    /// Discards the run if a lock keeps it from writing an entry of this shard.
    pub(super) fn check_local_write(
        &self,
        table: Table,
        key: &[u8],
        user: &[u8],
    ) -> Result<(), ViewError> {
        self.check_user(user)?;
        self.check_bucket(locks::RANGE_BUCKET, user, |lock| {
            table == Table::Data && locks_range_with(lock, key)
        })
    }

    /// Discards the run if it lacks something that it needs to write an entry of another shard.
    pub(super) fn check_remote_write(&self, table: Table, key: &[u8], user: &[u8]) {
        if !self.has_locked(user) {
            // A key is fetched together with the lock, since the next run may read it. Other
            // entries are not: a database that has not been fetched looks empty, so this run writes
            // pages that the next one may never read.
            if table == Table::Data {
                self.miss_key(table, key, user);
            } else {
                self.miss_user(user);
            }
            return;
        }

        // The user's quota needs the size of the value that is replaced.
        let needs_old_value = table == Table::Data && self.stored_bytes(user) > 0;
        if needs_old_value && !self.remote_value(table, key, user).is_known() {
            self.miss_key(table, key, user);
        }
        self.note_progress();
        self.note_remote_write(user);
    }
}

/// Whether one of a lock's ranges has this key.
fn locks_range_with(lock: &StoredLock, key: &[u8]) -> bool {
    lock.ranges
        .iter()
        .any(|range| is_within(key, &range.start, &range.end))
}
