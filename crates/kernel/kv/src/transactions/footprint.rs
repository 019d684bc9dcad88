//! The users and ranges of keys that something uses in one shard.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Lock, RemoteRead, Table};
use cirrus_proto::routing::{key_of_user, routing_key};

use crate::tables::collection_keys::is_collection_entry;
use crate::tables::owner_of;
use crate::tables::timer_keys::is_timer_entry;

/// What a command waits for, a Lock asks for, or a read uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    /// The names under which the users are locked.
    pub users: BTreeSet<Bytes>,
    /// Whether it reads a range of keys. A user's keys may lie anywhere, so that concerns all
    /// users.
    pub has_range: bool,
}

impl Footprint {
    /// Returns what a Lock asks for.
    pub fn of_lock(lock: &Lock) -> Footprint {
        Footprint {
            users: lock.users.iter().cloned().collect(),
            has_range: !lock.ranges.is_empty(),
        }
    }

    /// Returns what another shard's reads use.
    pub fn of_reads(reads: &[RemoteRead]) -> Footprint {
        let mut footprint = Footprint::default();
        for read in reads {
            match user_of(read) {
                Some(user) => {
                    footprint.users.insert(user);
                }
                None => footprint.has_range = true,
            }
        }
        footprint
    }

    /// Returns the footprint of a key, or of all keys of the user with this lock name.
    pub fn of_key(key: &[u8]) -> Footprint {
        Footprint {
            users: [Bytes::copy_from_slice(routing_key(key))].into(),
            has_range: false,
        }
    }

    /// Returns the footprint of a scan of `start <= key < end`.
    pub fn of_scan(start: &[u8], end: Option<&[u8]>) -> Footprint {
        match only_user(start, end) {
            Some(user) => Footprint::of_key(user),
            None => Footprint::everything(),
        }
    }

    /// Returns the footprint of a read that may see any user.
    pub fn everything() -> Footprint {
        Footprint {
            users: BTreeSet::new(),
            has_range: true,
        }
    }

    /// Whether the two cannot be locked at the same time.
    pub fn overlaps(&self, other: &Footprint) -> bool {
        if self.has_range && !other.users.is_empty() {
            return true;
        }
        if other.has_range && !self.users.is_empty() {
            return true;
        }
        !self.users.is_disjoint(&other.users)
    }

    /// Adds another footprint.
    pub fn add(&mut self, other: Footprint) {
        self.users.extend(other.users);
        self.has_range |= other.has_range;
    }
}

/// Returns the name under which a user's databases are locked. It is the user's own, unless that
/// has a closing brace, which ends the hash tag early. The slot of a lock's name is always that of
/// the locked data.
pub fn lock_name_of_user(user: &[u8]) -> Cow<'_, [u8]> {
    if !user.contains(&b'}') {
        return Cow::Borrowed(user);
    }
    let key = key_of_user(user);
    Cow::Owned(routing_key(&key).to_vec())
}

/// Returns the name under which an entry is locked; `None` if it belongs to no user.
#[inline]
pub(super) fn lock_name(table: Table, key: &[u8]) -> Option<Cow<'_, [u8]>> {
    if table == Table::Data {
        return Some(Cow::Borrowed(routing_key(key)));
    }

    let owner = owner_of(table, key, true)?;
    // The owner of a timer or a collection is a routing key already.
    let needs_tag =
        owner.contains(&b'}') && !is_timer_entry(table, key) && !is_collection_entry(table, key);
    if needs_tag {
        return Some(Cow::Owned(lock_name_of_user(&owner).into_owned()));
    }
    Some(owner)
}

/// Returns the user whose lock a read needs; `None` for a range that is locked itself.
pub(super) fn user_of(read: &RemoteRead) -> Option<Bytes> {
    let is_range = read.end.is_some();
    if !is_range {
        let user = lock_name(read.table(), &read.key)?;
        return Some(Bytes::from(user.into_owned()));
    }
    if read.user.is_empty() {
        return None;
    }
    Some(read.user.clone())
}

/// Returns where the text between the braces of a key's hash tag is; `None` if it has no tag.
pub(super) fn find_hash_tag(key: &[u8]) -> Option<Range<usize>> {
    let tag = routing_key(key);
    if tag.len() == key.len() {
        return None;
    }
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    Some(start..start + tag.len())
}

/// Returns the user of all keys with `start <= key < end`, if they all begin with the same complete
/// hash tag.
pub(crate) fn only_user<'k>(start: &'k [u8], end: Option<&[u8]>) -> Option<&'k [u8]> {
    let tag = find_hash_tag(start)?;
    let end = end?;

    // The first key after all those that begin with `x{ada}` is `x{ada|`.
    let past_tag = [&start[..tag.end], &[b'}' + 1]].concat();
    if end > past_tag.as_slice() {
        return None;
    }
    Some(&start[tag])
}

/// Whether `start <= key < end`. An empty `end` stands for no end.
pub(super) fn is_within(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    start <= key && (end.is_empty() || key < end)
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::SlotRange;

    use super::*;

    #[test]
    fn only_a_range_within_a_complete_tag_has_one_user() {
        let of = |start: &'static str, end: &str| only_user(start.as_bytes(), Some(end.as_bytes()));
        assert_eq!(
            [of("{ada}", "{ada|"), of("x{ada}1", "x{ada}2")],
            [Some(&b"ada"[..]); 2]
        );
        assert_eq!(
            [
                of("{ada", "{adb"),
                of("{ada}", "{adb}"),
                of("ada", "adb"),
                of("{}a", "{}b")
            ],
            [None; 4]
        );
        assert_eq!(only_user(b"{ada}", None), None);
    }

    #[test]
    fn a_lock_lies_in_the_slot_of_its_databases() {
        for user in ["ada", "a}b", "{x}", "}", "{"].map(str::as_bytes) {
            assert_eq!(
                SlotRange::of_key(&lock_name_of_user(user)),
                SlotRange::of_user(user),
                "{user:?}"
            );
        }
    }
}
