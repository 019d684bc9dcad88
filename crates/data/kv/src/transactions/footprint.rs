//! The users and ranges of keys that something uses in one shard.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Lock, Table};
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

    /// Returns the footprint of a key, or of all keys of the user with this lock name.
    pub fn of_key(key: &[u8]) -> Footprint {
        Footprint {
            users: [Bytes::copy_from_slice(routing_key(key))].into(),
            has_range: false,
        }
    }

    /// Returns the footprint of a scan of `start <= key < end`.
    pub fn of_scan(start: &[u8], end: Option<&[u8]>) -> Footprint {
        only_user(start, end).map_or_else(Footprint::everything, Footprint::of_key)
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
        self.has_range && !other.users.is_empty()
            || other.has_range && !self.users.is_empty()
            || !self.users.is_disjoint(&other.users)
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
    match user.contains(&b'}') {
        true => routing_key(&key_of_user(user)).to_vec().into(),
        false => user.into(),
    }
}

/// Returns the name under which an entry is locked; `None` if it belongs to no user.
#[inline]
pub(super) fn lock_name(table: Table, key: &[u8]) -> Option<Cow<'_, [u8]>> {
    if table == Table::Data {
        return Some(routing_key(key).into());
    }
    let owner = owner_of(table, key, true)?;
    // The owner of a timer or a collection is a routing key already.
    let needs_tag =
        owner.contains(&b'}') && !is_timer_entry(table, key) && !is_collection_entry(table, key);
    Some(if needs_tag {
        lock_name_of_user(&owner).into_owned().into()
    } else {
        owner
    })
}

/// Returns the user of all keys with `start <= key < end`, if they all begin with the same complete
/// hash tag.
pub(super) fn only_user<'k>(start: &'k [u8], end: Option<&[u8]>) -> Option<&'k [u8]> {
    let user = Some(routing_key(start)).filter(|user| user.len() < start.len())?;
    let close = start.iter().position(|byte| *byte == b'{')? + 1 + user.len();
    (end? <= &[&start[..close], &[b'}' + 1]].concat()[..]).then_some(user)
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
