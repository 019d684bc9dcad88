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
        let slots = || {
            schedule
                .more_keys
                .iter()
                .chain([&schedule.key])
                .map(|key| u32::from(slot(key)))
        };
        let slots = SlotRange {
            first: slots().min()?,
            last: slots().max()?,
        };
        (slots.first < slots.last).then_some(SpreadSchedule {
            name: schedule.name,
            slots,
        })
    }

    /// Whether all of the schedule's keys are in one shard of this map.
    pub fn works_with(&self, map: &ShardMap) -> bool {
        map.find(self.slots.first).1.covers(self.slots)
    }

    /// Whether the schedule works in a shard with these slots, but in neither of its halves.
    pub fn breaks_if_split(&self, shard: SlotRange) -> bool {
        shard.covers(self.slots)
            && !shard
                .halves()
                .into_iter()
                .flatten()
                .any(|half| half.covers(self.slots))
    }
}
