//! Notes what a read-only call reads, so that a live query knows which changes concern it.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_kv::transactions::{Footprint, Reach};
use cirrus_lua::KeyScope;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{KeyRange, ReadSet};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{SqlDatabase, SqlStatement};

/// Maximum number of users whose data a live query may read. A [`ReadSet`] names one more at most,
/// which shows that there were too many.
pub const READ_USERS_MAX: usize = 256;
/// Beyond this size, a key or a database stands for all data of its user.
const BYTES_MAX: usize = 64 << 10;
const ENTRY_BYTES: usize = 32;
/// Beyond this number, the last range grows.
const RANGES_MAX: usize = READ_USERS_MAX;

/// What a call has read so far. To stay small, it may cover more than was read, but never less.
#[derive(Default)]
pub(super) struct Reads {
    keys: BTreeSet<Bytes>,
    users: BTreeSet<Bytes>,
    ranges: Vec<KeyRange>,
    databases: Vec<SqlDatabase>,
    reads_caller: bool,
    bytes: usize,
}

impl Reads {
    pub(super) fn into_message(self) -> ReadSet {
        let Reads {
            keys,
            users,
            ranges,
            databases,
            reads_caller,
            ..
        } = self;
        ReadSet {
            keys: keys.into_iter().collect(),
            users: users.into_iter().collect(),
            ranges,
            databases,
            reads_caller,
            reads_time: false,
        }
    }

    /// Counts an entry of this size, and returns whether it fits. Once one does not, no other will.
    fn reserve(&mut self, bytes: usize) -> bool {
        self.bytes += bytes + ENTRY_BYTES;
        self.bytes <= BYTES_MAX
    }

    /// Notes all data of a user. One user beyond the limit is kept, to show that there were too
    /// many.
    fn add_user(&mut self, user: &[u8]) {
        if self.users.len() <= READ_USERS_MAX && !self.users.contains(user) {
            self.users.insert(Bytes::copy_from_slice(user));
        }
    }

    /// Notes a key, or its whole user if there is no room.
    fn add_key(&mut self, key: &[u8]) {
        if self.keys.contains(key) {
            return;
        }

        if self.reserve(key.len()) {
            self.keys.insert(Bytes::copy_from_slice(key));
        } else {
            self.add_user(routing_key(key));
        }
    }

    /// Notes a database, or its whole user if there is no room.
    fn add_database(&mut self, database: &SqlDatabase) {
        if self.databases.contains(database) {
            return;
        }

        if self.reserve(database.user.len() + database.dbname.len()) {
            self.databases.push(database.clone());
        } else {
            self.add_user(&database.user);
        }
    }

    /// Notes a range of keys. An empty `end` means that it has none.
    fn add_range(&mut self, start: &[u8], end: &[u8]) {
        let covers = |known: &KeyRange| &known.start[..] <= start && extends_to(known, end);
        if self.ranges.iter().any(covers) {
            return;
        }

        let mut range = KeyRange {
            start: Bytes::copy_from_slice(start),
            end: Bytes::copy_from_slice(end),
        };

        // If there is no room, one range that spans both replaces the last one.
        let has_room = self.ranges.len() != RANGES_MAX && self.reserve(start.len() + end.len());
        if !has_room && let Some(last) = self.ranges.pop() {
            if extends_to(&last, end) {
                range.end = last.end;
            }
            range.start = range.start.min(last.start);
        }
        self.ranges.push(range);
    }
}

/// Whether a range ends at `end` or later. An empty end is later than all keys.
fn extends_to(range: &KeyRange, end: &[u8]) -> bool {
    if range.end.is_empty() {
        return true;
    }
    !end.is_empty() && end <= &range.end[..]
}

/// A scope that notes all reads that another one allows.
pub(super) struct ReadRecorder<'a> {
    pub(super) scope: &'a dyn KeyScope,
    pub(super) reads: &'a RefCell<Reads>,
}

impl KeyScope for ReadRecorder<'_> {
    fn check_whole_user(&self, user: &[u8]) -> Result<(), Failure> {
        self.scope.check_whole_user(user)
    }

    fn check(&self, key: &[u8]) -> Result<(), Failure> {
        self.scope.check(key)?;
        self.reads.borrow_mut().add_key(key);
        Ok(())
    }

    fn check_write(&self, key: &[u8]) -> Result<(), Failure> {
        self.scope.check_write(key)
    }

    fn note_caller_read(&self) {
        self.reads.borrow_mut().reads_caller = true;
    }

    fn reach(&self) -> Reach<'_> {
        self.scope.reach()
    }

    fn check_scan(&self, start: &[u8], end: Option<&[u8]>) -> Result<(), Failure> {
        self.scope.check_scan(start, end)?;
        let mut reads = self.reads.borrow_mut();
        match self.scope.reach() {
            // The range spans several users, but the call sees only its own in it.
            Reach::Users(users) if Footprint::of_scan(start, end).has_range => {
                for user in users {
                    reads.add_user(user);
                }
            }
            _ => reads.add_range(start, end.unwrap_or_default()),
        }
        Ok(())
    }

    fn shows(&self, key: &[u8]) -> bool {
        self.scope.shows(key)
    }

    fn check_stash(&self) -> Result<(), Failure> {
        self.scope.check_stash()
    }

    fn check_database(&self, database: &SqlDatabase, writes: bool) -> Result<(), Failure> {
        self.scope.check_database(database, writes)?;
        self.reads.borrow_mut().add_database(database);
        Ok(())
    }

    fn check_statements(
        &self,
        database: &SqlDatabase,
        statements: &[SqlStatement],
    ) -> Result<(), Failure> {
        self.scope.check_statements(database, statements)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_fit_is_still_covered() {
        let mut reads = Reads::default();
        (0..10_000).for_each(|number| reads.add_key(format!("{{ada}}{number}").as_bytes()));
        reads.add_range(b"m", b"n");
        reads.add_range(b"m5", b"n");
        reads.add_range(b"c", b"d");
        let ReadSet {
            keys,
            users,
            ranges,
            ..
        } = reads.into_message();
        assert!(keys.len() < 2000 && users == ["ada"]);
        assert_eq!(
            ranges,
            [KeyRange {
                start: "c".into(),
                end: "n".into()
            }]
        );
    }
}
