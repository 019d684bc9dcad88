//! Finds the schedules that a split would break, or has broken, because their keys have no common
//! hash tag. That only matters until the feature level allows transactions across shards.

use cirrus_proto::ShardMap;
use cirrus_proto::routing::slot;
use cirrus_proto::v1::{Schedule, SlotRange};

/// A schedule whose keys are in several slots.
#[derive(Clone, Debug)]
pub struct SpreadSchedule {
    /// The schedule's name.
    pub name: String,
    /// From the lowest of those slots to the highest.
    slots: SlotRange,
}

impl SpreadSchedule {
    /// Returns `None` if no split can separate the schedule's keys.
    pub fn of(schedule: Schedule) -> Option<SpreadSchedule> {
        let mut first = u32::from(slot(&schedule.key));
        let mut last = first;
        for key in &schedule.more_keys {
            let key_slot = u32::from(slot(key));
            first = first.min(key_slot);
            last = last.max(key_slot);
        }

        if first == last {
            return None;
        }
        Some(SpreadSchedule {
            name: schedule.name,
            slots: SlotRange { first, last },
        })
    }

    /// Whether all of the schedule's keys are in one shard of this map.
    pub fn works_with(&self, map: &ShardMap) -> bool {
        let (_, shard_slots) = map.find(self.slots.first);
        shard_slots.covers(self.slots)
    }

    /// Whether the schedule works in a shard with these slots, but in neither of its halves.
    pub fn breaks_if_split(&self, shard: SlotRange) -> bool {
        let fits_in_a_half = match shard.halves() {
            Some([lower, upper]) => lower.covers(self.slots) || upper.covers(self.slots),
            None => false,
        };
        shard.covers(self.slots) && !fits_in_a_half
    }
}
