//! Ranges of hash slots, and the check that a shard still has the slots which a request needs.

use std::fmt;

use crate::internal::v1::OwnSlots;
use crate::routing::{SLOT_COUNT, slot, slot_of_user, slots_of_shard};
use crate::v1::SlotRange;
use crate::{Failure, Reason, SHARD_COUNT_METADATA};

impl SlotRange {
    /// All slots.
    pub const ALL: SlotRange = SlotRange {
        first: 0,
        last: SLOT_COUNT as u32 - 1,
    };

    /// Returns the one slot of a key.
    pub fn of_key(key: &[u8]) -> SlotRange {
        SlotRange::only(slot(key))
    }

    /// Returns the one slot of a user's databases.
    pub fn of_user(user: &[u8]) -> SlotRange {
        SlotRange::only(slot_of_user(user))
    }

    fn only(slot: u16) -> SlotRange {
        SlotRange {
            first: slot.into(),
            last: slot.into(),
        }
    }

    /// Returns the slots with which a data shard begins in a new cluster of `shard_count` shards.
    pub fn at_founding(shard_id: u32, shard_count: u32) -> SlotRange {
        let (first, last) = slots_of_shard(shard_id, shard_count);
        SlotRange {
            first: first.into(),
            last: last.into(),
        }
    }

    /// Whether `other` is a valid range, and lies within this one.
    pub fn covers(self, other: SlotRange) -> bool {
        self.first <= other.first && other.first <= other.last && other.last <= self.last
    }

    /// Whether the key's slot is in the range.
    pub fn has_key(self, key: &[u8]) -> bool {
        self.covers(SlotRange::of_key(key))
    }

    /// Returns the lower and the upper half; `None` for a single slot.
    pub fn halves(self) -> Option<[SlotRange; 2]> {
        if self.first >= self.last {
            return None;
        }

        let middle = self.first.midpoint(self.last);
        let lower = SlotRange {
            first: self.first,
            last: middle,
        };
        let upper = SlotRange {
            first: middle + 1,
            last: self.last,
        };
        Some([lower, upper])
    }
}

impl fmt::Display for SlotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl OwnSlots {
    /// Returns the slots.
    pub fn range(self) -> SlotRange {
        SlotRange {
            first: self.first,
            last: self.last,
        }
    }

    /// Checks that the shard has all `needed` slots.
    ///
    /// # Errors
    /// NO_LEADER with [`Failure::shard_count_after_split`]. Clients of every version retry after
    /// this reason.
    pub fn check(self, needed: impl IntoIterator<Item = SlotRange>) -> Result<(), Failure> {
        if needed.into_iter().all(|needed| self.range().covers(needed)) {
            return Ok(());
        }
        let text = format!(
            "the shard was split, and has only slots {} now; the request had no effect, and is \
             safe to retry",
            self.range()
        );
        Err(Failure::new(Reason::NoLeader, text).with(SHARD_COUNT_METADATA, self.shard_count))
    }
}

impl Failure {
    /// If a shard refused a request because it was split, returns the number of shards that a
    /// current shard map has at least.
    pub fn shard_count_after_split(&self) -> Option<u32> {
        if self.reason != Reason::NoLeader {
            return None;
        }
        self.metadata.get(SHARD_COUNT_METADATA)?.parse().ok()
    }
}
