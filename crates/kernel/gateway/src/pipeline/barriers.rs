//! Keeps a request with keys of several shards in order in all of them.
//!
//! Such a request travels in the lane of its first key, and reaches the other shards later, by way
//! of locks. So it is a barrier in each of its shards: it begins once the earlier requests to them
//! have been answered, and later ones wait for its answer. Requests to other shards pass it.

use std::collections::{BTreeSet, VecDeque};

use cirrus_proto::ShardMap;

/// The shards that a request names.
#[derive(Debug)]
struct Footprint {
    /// The request's place in the pipeline.
    number: u64,
    slots: Vec<u32>,
    shard_ids: BTreeSet<u32>,
    /// The size of the map from which `shard_ids` came.
    shard_count: u32,
}

impl Footprint {
    /// Returns the request's shards in `map`. They are looked up again only after a split.
    fn shard_ids(&mut self, map: &ShardMap) -> &BTreeSet<u32> {
        if self.shard_count != map.shard_count() {
            self.shard_ids = self.slots.iter().map(|slot| map.find(*slot).0).collect();
            self.shard_count = map.shard_count();
        }
        &self.shard_ids
    }
}

/// One pipeline's barriers, and the requests behind them. The pipeline's limits bound their number.
#[derive(Debug)]
pub(super) struct Barriers<T> {
    /// The barriers that have begun, and have not been answered. No two of them have a shard in
    /// common.
    running: Vec<Footprint>,
    /// Ordered by number.
    waiting: VecDeque<(Footprint, T)>,
}

impl<T> Default for Barriers<T> {
    fn default() -> Self {
        Barriers {
            running: Vec::new(),
            waiting: VecDeque::new(),
        }
    }
}

impl<T> Barriers<T> {
    /// Whether no barrier is running and no request waits. A request to a single shard may then
    /// bypass this queue.
    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.waiting.is_empty()
    }

    /// Adds a request, which waits until [`Barriers::take_ready`] returns it.
    pub(super) fn arrive(&mut self, number: u64, slots: Vec<u32>, request: T) {
        let place = self
            .waiting
            .partition_point(|(earlier, _)| earlier.number < number);
        // No map is without shards, so the ids are looked up when they are first needed.
        let footprint = Footprint {
            number,
            slots,
            shard_ids: BTreeSet::new(),
            shard_count: 0,
        };
        self.waiting.insert(place, (footprint, request));
    }

    /// Removes the running barrier with this request number, if there is one, so that the requests
    /// behind it may begin.
    pub(super) fn lift(&mut self, number: u64) {
        self.running.retain(|barrier| barrier.number != number);
    }

    /// Returns the requests that may begin now, in their order. `is_idle` says whether all requests
    /// to a shard that have begun were answered.
    pub(super) fn take_ready(&mut self, map: &ShardMap, is_idle: impl Fn(u32) -> bool) -> Vec<T> {
        // The shards of barriers and of requests that go on waiting. No later request may use them.
        let mut closed: BTreeSet<u32> = BTreeSet::new();
        for barrier in &mut self.running {
            closed.extend(barrier.shard_ids(map));
        }
        // The shards of the other ready requests, which `is_idle` does not know of yet.
        let mut entered: BTreeSet<u32> = BTreeSet::new();

        let mut ready = Vec::new();
        let mut place = 0;
        while closed.len() < map.shard_count() as usize
            && let Some((footprint, _)) = self.waiting.get_mut(place)
        {
            let shard_ids = footprint.shard_ids(map);
            let is_barrier = shard_ids.len() > 1;
            let is_busy = |shard_id: &u32| entered.contains(shard_id) || !is_idle(*shard_id);
            let is_blocked = !shard_ids.is_disjoint(&closed);
            let must_wait = is_blocked || (is_barrier && shard_ids.iter().any(is_busy));

            if must_wait || is_barrier {
                closed.extend(shard_ids);
            } else {
                entered.extend(shard_ids);
            }

            if must_wait {
                place += 1;
            } else if let Some((footprint, request)) = self.waiting.remove(place) {
                if is_barrier {
                    self.running.push(footprint);
                }
                ready.push(request);
            }
        }
        ready
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// A slot in each of four shards, and one in the half that a split takes from the first.
    const A: u32 = 0;
    const B: u32 = 5000;
    const C: u32 = 9000;
    const D: u32 = 13000;
    const UPPER_A: u32 = 4000;

    fn barriers(requests: &[&[u32]]) -> Barriers<u64> {
        let mut barriers = Barriers::default();
        (0..)
            .zip(requests)
            .for_each(|(number, slots)| barriers.arrive(number, slots.to_vec(), number));
        barriers
    }

    #[test]
    fn a_barrier_waits_for_earlier_requests_and_holds_later_ones_only_in_its_shards() {
        let map = ShardMap::even(4);
        let mut barriers = barriers(&[&[B], &[A, B], &[B], &[A], &[C]]);
        assert_eq!(barriers.take_ready(&map, |_| true), [0, 4]);
        assert_eq!(barriers.take_ready(&map, |shard_id| shard_id != 2), [0; 0]);
        assert_eq!(barriers.take_ready(&map, |shard_id| shard_id != 3), [1]);
        barriers.lift(4);
        assert_eq!(barriers.take_ready(&map, |_| true), [0; 0]);
        barriers.lift(1);
        assert_eq!(barriers.take_ready(&map, |_| true), [2, 3]);
        assert!(barriers.is_empty());
    }

    #[test]
    fn barriers_run_together_unless_they_share_a_shard() {
        let map = ShardMap::even(4);
        let mut barriers = barriers(&[&[A, B], &[C, D], &[B, C], &[A]]);
        assert_eq!(barriers.take_ready(&map, |_| true), [0, 1]);
        barriers.lift(0);
        assert_eq!(barriers.take_ready(&map, |_| true), [3]);
        barriers.lift(1);
        assert_eq!(barriers.take_ready(&map, |_| true), [2]);
    }

    #[test]
    fn a_barrier_follows_its_keys_into_a_new_shard() {
        let mut map = ShardMap::even(4);
        let mut barriers = barriers(&[&[B, UPPER_A], &[UPPER_A], &[A]]);
        assert_eq!(barriers.take_ready(&map, |_| true), [0]);
        map.split(1).unwrap();
        assert_eq!(barriers.take_ready(&map, |_| true), [2]);
    }
}
