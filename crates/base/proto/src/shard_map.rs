//! The shard map, which says which shard has which slots.
//!
//! A cluster begins with evenly spread slots. Each split halves one shard, and the new shard gets
//! the next id. Splits run one at a time, so of two maps of a cluster, the one with more shards is
//! the newer one.

use crate::Failure;
use crate::internal::v1::StoredLayout;
use crate::routing::{slot, slot_of_user};
use crate::v1::{SlotRange, Split};

/// Maximum number of data shards. More shards would need too many threads and files on a node.
pub const SHARDS_MAX: u32 = 1024;
/// The shard that holds the catalog. Data shards are numbered from 1.
pub const CATALOG_SHARD: u32 = 0;

/// The slots of all data shards. Every slot belongs to exactly one of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardMap {
    /// The slots of shard 1, 2, and so on.
    ranges: Vec<SlotRange>,
    /// Where each shard ends, in the order of the slots.
    ends: Vec<RangeEnd>,
}

/// The end of one shard's slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RangeEnd {
    last_slot: u32,
    shard_id: u32,
}

impl ShardMap {
    /// Returns the map of a new cluster.
    pub fn even(shard_count: u32) -> ShardMap {
        let shard_count = shard_count.clamp(1, SHARDS_MAX);
        let ranges = (1..=shard_count)
            .map(|shard_id| SlotRange::at_founding(shard_id, shard_count))
            .collect();
        ShardMap::indexed(ranges)
    }

    /// Returns the map in which shard 1, 2, and so on have these slots; `None` unless each slot
    /// occurs once.
    pub fn of_ranges(ranges: Vec<SlotRange>) -> Option<ShardMap> {
        let map = ShardMap::indexed(ranges);

        // In the order of their ends, each range must begin right after the one before it.
        let mut next_slot = 0;
        for end in &map.ends {
            let range = map.slots_of(end.shard_id)?;
            if range.first != next_slot || !SlotRange::ALL.covers(range) {
                return None;
            }
            next_slot = range.last + 1;
        }

        let has_all_slots = next_slot > SlotRange::ALL.last;
        has_all_slots.then_some(map)
    }

    /// Returns the map in which shard 1, 2, and so on have these slots, without checking them.
    fn indexed(ranges: Vec<SlotRange>) -> ShardMap {
        let mut ends = Vec::with_capacity(ranges.len());
        for (shard_id, range) in (1..).zip(&ranges) {
            ends.push(RangeEnd {
                last_slot: range.last,
                shard_id,
            });
        }
        ends.sort_unstable();
        ShardMap { ranges, ends }
    }

    /// Returns the position in `ends` of the shard that has a slot.
    #[inline]
    fn position_of(&self, slot: u32) -> usize {
        self.ends.partition_point(|end| end.last_slot < slot)
    }

    /// Returns the number of data shards, which is also the highest id.
    pub fn shard_count(&self) -> u32 {
        self.ranges.len() as u32
    }

    /// Returns each shard's id and slots, by id.
    pub fn shards(&self) -> impl Iterator<Item = (u32, SlotRange)> {
        (1..).zip(self.ranges.iter().copied())
    }

    /// Returns a shard's slots; `None` if the map has no such data shard.
    pub fn slots_of(&self, shard_id: u32) -> Option<SlotRange> {
        // Data shards are numbered from 1.
        let index = shard_id.checked_sub(1)?;
        self.ranges.get(index as usize).copied()
    }

    /// Returns the shard that has a slot, and all its slots. Numbers beyond the last slot count as
    /// that one.
    pub fn find(&self, slot: u32) -> (u32, SlotRange) {
        let position = self.position_of(slot.min(SlotRange::ALL.last));
        let shard_id = self.ends[position].shard_id;
        (shard_id, self.ranges[shard_id as usize - 1])
    }

    /// Returns the shard that holds a key.
    pub fn shard_of(&self, key: &[u8]) -> u32 {
        let (shard_id, _) = self.find(slot(key).into());
        shard_id
    }

    /// Returns the shard that holds a user's databases, and all keys with the hash tag `{user}`.
    pub fn shard_of_user(&self, user: &[u8]) -> u32 {
        let (shard_id, _) = self.find(slot_of_user(user).into());
        shard_id
    }

    /// Gives the upper half of a shard's slots to a new shard, and describes that.
    ///
    /// # Errors
    /// INVALID_FIELD if the shard does not exist or has only one slot, or if the map is full.
    pub fn split(&mut self, shard_id: u32) -> Result<Split, Failure> {
        let count = self.shard_count();
        let invalid = |problem| Failure::invalid_field("shard_id", problem);
        let slots = self
            .slots_of(shard_id)
            .ok_or_else(|| invalid(format!("must be 1 to {count}, not {shard_id}")))?;
        let [lower, upper] = slots.halves().ok_or_else(|| {
            invalid(format!(
                "shard {shard_id} has only one slot, so the shard cannot be split; spread its data \
                 over more hash tags"
            ))
        })?;
        if count >= SHARDS_MAX {
            return Err(invalid(format!(
                "the cluster has {count} shards, which is the limit, so no shard can be split"
            )));
        }

        let new_shard_id = count + 1;
        self.ranges[shard_id as usize - 1] = lower;
        self.ranges.push(upper);

        // The old shard now ends earlier, and the new one ends where the old one did.
        let position = self.position_of(upper.last);
        self.ends[position].last_slot = lower.last;
        let new_end = RangeEnd {
            last_slot: upper.last,
            shard_id: new_shard_id,
        };
        self.ends.insert(position + 1, new_end);

        Ok(Split {
            shard_id,
            new_shard_id,
            slots: Some(upper),
            ..Split::default()
        })
    }
}

impl StoredLayout {
    /// Returns the map of a cluster that began with `first_shard_count` shards, after the complete
    /// splits and up to `planned` further ones.
    ///
    /// # Errors
    /// INVALID_FIELD if a split is impossible. The catalog stores no such layout.
    pub fn shard_map(&self, first_shard_count: u32, planned: usize) -> Result<ShardMap, Failure> {
        let mut map = ShardMap::even(first_shard_count);
        for shard_id in &self.splits {
            map.split(*shard_id)?;
        }

        for plan in self.planned_splits.iter().take(planned) {
            let actual = map.split(plan.shard_id)?;
            if actual.new_shard_id != plan.new_shard_id || actual.slots != plan.slots {
                return Err(Failure::invalid_internal_field(
                    "layout",
                    "has a split that is inconsistent with the earlier splits",
                ));
            }
        }
        Ok(map)
    }

    /// Returns the shards whose splits have begun or are complete, in the order of the new shards'
    /// ids.
    pub fn begun_splits(&self) -> impl Iterator<Item = u32> {
        let complete = self.splits.iter().copied();
        let running = self.running_split().map(|split| split.shard_id);
        complete.chain(running)
    }

    /// Returns the split that has begun, and is not known to be complete.
    pub fn running_split(&self) -> Option<&Split> {
        self.planned_splits.first().filter(|split| split.running)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn every_slot_has_one_shard_until_the_map_is_full() {
        let mut map = ShardMap::even(3);
        while map.split(2).is_ok() {}
        assert!(map.split(2).unwrap_err().message.contains("only one slot"));
        assert!(map.split(0).is_err() && map.split(u32::MAX).is_err());
        let made = (0..5000)
            .filter(|number| map.split(number * 7919 % map.shard_count() + 1).is_ok())
            .count();
        assert_eq!(map.shard_count(), SHARDS_MAX, "after {made} splits");
        assert_eq!(ShardMap::of_ranges(map.ranges.clone()).as_ref(), Some(&map));
        for slot in 0..=SlotRange::ALL.last {
            assert!(map.find(slot).1.covers(SlotRange {
                first: slot,
                last: slot
            }));
        }
    }

    #[test]
    fn ranges_with_gaps_or_overlaps_are_no_map() {
        for ranges in [
            &[][..],
            &[(0, 9)],
            &[(0, 9), (11, 16383)],
            &[(0, 9), (9, 16383)],
            &[(0, u32::MAX)],
        ] {
            let ranges = ranges
                .iter()
                .map(|&(first, last)| SlotRange { first, last })
                .collect();
            assert_eq!(ShardMap::of_ranges(ranges), None);
        }
    }
}
