//! Ranges of a table that are known to have no keys, so that scans jump over their tombstones.
//!
//! A deleted key leaves a tombstone until a compaction removes it, and a scan must step over each.
//! Without this, taking the first job of a queue would cost more with every job that was taken
//! before.
//!
//! ```text
//!   keys     ✝ ✝ ✝ ✝ ✝ ✝ ✝ ✝ ✝ ✝ job11 job12        a scan steps over many tombstones, and notes the range
//!   known    ├───────────────────┤                  later scans begin at its end
//!   put      ├───────┤ job05 ├───┤                  a new value is cut out of it
//! ```

use std::ops::Bound;
use std::sync::Arc;

use cirrus_proto::merge::Direction;
use either::Either;
use rpds::RedBlackTreeMapSync;

use super::store::NoteRange;

/// A scan notes a range if it has stepped over this many tombstones in a row. That takes about as
/// long as a jump.
pub(super) const TOMBSTONES_MAX: usize = 32;
/// Maximum memory for the ranges of one table, in bytes. Beyond it, half of them are forgotten,
/// which only costs time.
const BYTES_MAX: usize = 128 << 10;
/// A part of a range that was cut this often is only shortened by further keys, or a thousand new
/// keys would make a thousand ranges.
const CUTS_MAX: u8 = 6;
/// Memory that each range takes in addition to its keys.
const RANGE_BYTES: usize = 160;

/// A clone takes constant time, and does not see later changes.
#[derive(Clone, Default)]
pub(super) struct EmptyRanges {
    /// By their first keys. They do not overlap.
    ranges: RedBlackTreeMapSync<Arc<[u8]>, Range>,
    bytes: usize,
    /// Counts the calls of [`Self::insert`], so that the ranges can be ordered by age.
    inserted: u64,
}

#[derive(Clone)]
struct Range {
    /// The first key after the range; `None` if it reaches to the table's end.
    end: Option<Arc<[u8]>>,
    /// The value of `inserted` when a scan last noted it.
    noted: u64,
    /// About how many tombstones it has, or had before it was cut.
    tombstones: usize,
    /// How often a new key has cut it since a scan last noted it.
    cuts: u8,
    /// Whether the last cut has left this part above the key. Queues keep growing in one direction,
    /// so that side is then kept.
    is_upper: bool,
}

impl Range {
    fn bytes(&self, start: &[u8]) -> usize {
        RANGE_BYTES + start.len() + self.end.as_ref().map_or(0, |end| end.len())
    }

    /// Whether the range ends before `key`, with a gap in between.
    fn ends_before(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_some_and(|end| end < key)
    }
}

/// Returns the smallest key after `key`.
pub(super) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// The part of a range that a scan has not passed yet.
pub(super) struct Unvisited<'k> {
    direction: Direction,
    start: &'k [u8],
    end: Option<&'k [u8]>,
    /// Replaces `start` or `end` once a key was visited.
    boundary: Option<Vec<u8>>,
}

impl<'k> Unvisited<'k> {
    pub(super) fn new(direction: Direction, start: &'k [u8], end: Option<&'k [u8]>) -> Self {
        Unvisited {
            direction,
            start,
            end,
            boundary: None,
        }
    }

    pub(super) fn start(&self) -> &[u8] {
        match (self.direction, &self.boundary) {
            (Direction::Ascending, Some(boundary)) => boundary,
            _ => self.start,
        }
    }

    pub(super) fn end(&self) -> Option<&[u8]> {
        match (self.direction, &self.boundary) {
            (Direction::Descending, Some(boundary)) => Some(boundary),
            _ => self.end,
        }
    }

    pub(super) fn is_whole_range(&self) -> bool {
        self.boundary.is_none()
    }

    /// Notes that the scan has visited a key.
    pub(super) fn pass(&mut self, key: &[u8]) {
        let boundary = self.boundary.get_or_insert_default();
        boundary.clear();
        boundary.extend_from_slice(key);
        if self.direction == Direction::Ascending {
            boundary.push(0);
        }
    }

    /// Reports the part up to the scan's next key as empty. Without a next key, all of it is.
    pub(super) fn report_gap(
        &self,
        next_key: Option<&[u8]>,
        tombstones: usize,
        note_empty: &NoteRange<'_>,
    ) {
        match (next_key, self.direction) {
            (None, _) => note_empty(self.start(), self.end(), tombstones),
            (Some(key), Direction::Ascending) => note_empty(self.start(), Some(key), tombstones),
            (Some(key), Direction::Descending) => {
                note_empty(&successor(key), self.end(), tombstones)
            }
        }
    }
}

/// Whether `key` comes before the end of a range. `None` stands for the end of the table.
pub(super) fn is_before(key: &[u8], end: Option<&[u8]>) -> bool {
    end.is_none_or(|end| key < end)
}

/// Returns `[start, end)` as bounds for a lookup in a sorted map.
pub(super) fn bounds<'k>(
    start: &'k [u8],
    end: Option<&'k [u8]>,
) -> (Bound<&'k [u8]>, Bound<&'k [u8]>) {
    let upper = match end {
        // A map panics if a range ends before it starts, so such a range is made empty.
        Some(end) => Bound::Excluded(end.max(start)),
        None => Bound::Unbounded,
    };
    (Bound::Included(start), upper)
}

impl EmptyRanges {
    /// Returns the last range that begins at or before a key, with its first key. `None` stands for
    /// the end of the table.
    fn at_or_before(&self, key: Option<&[u8]>) -> Option<(Arc<[u8]>, Range)> {
        let up_to = (
            Bound::Unbounded,
            key.map_or(Bound::Unbounded, Bound::Included),
        );
        self.ranges
            .range::<[u8], _>(up_to)
            .next_back()
            .map(|(start, range)| (start.clone(), range.clone()))
    }

    /// Stores a range, unless it has no room for any key. It must not overlap another one.
    fn add(&mut self, start: Arc<[u8]>, range: Range) {
        if is_before(&start, range.end.as_deref()) {
            self.bytes += range.bytes(&start);
            self.ranges.insert_mut(start, range);
        }
    }

    fn remove(&mut self, start: &[u8], range: &Range) {
        self.bytes -= range.bytes(start);
        self.ranges.remove_mut(start);
    }

    /// Notes that no key is in `[start, end)`, and joins the ranges that this one touches.
    pub(super) fn insert(&mut self, start: &[u8], end: Option<&[u8]>, mut tombstones: usize) {
        if !is_before(start, end) {
            return;
        }

        // Absorb the ranges that overlap or touch the new one, from the last to the first.
        let mut start = Arc::<[u8]>::from(start);
        let mut end = end.map(Arc::<[u8]>::from);
        while let Some((other_start, other)) = self.at_or_before(end.as_deref()) {
            if other.ends_before(&start) {
                break;
            }
            self.remove(&other_start, &other);
            tombstones = tombstones.max(other.tombstones);
            start = start.min(other_start);
            end = match (end, other.end) {
                (Some(end), Some(other_end)) => Some(end.max(other_end)),
                // One of them reaches to the table's end.
                _ => None,
            };
        }

        self.inserted += 1;
        self.add(
            start,
            Range {
                end,
                noted: self.inserted,
                tombstones,
                cuts: 0,
                is_upper: false,
            },
        );
        self.evict();
    }

    /// Forgets about half of the ranges if they take too much memory.
    fn evict(&mut self) {
        if self.bytes <= BYTES_MAX {
            return;
        }

        let mut candidates: Vec<_> = self
            .ranges
            .iter()
            .map(|(start, range)| (start.clone(), range.clone()))
            .collect();
        self.ranges = Default::default();
        self.bytes = 0;

        // A quarter of the memory goes to the ranges with the most tombstones for their size, so
        // that a user's many small ranges cannot push out a large one.
        candidates
            .sort_by_key(|(start, range)| range.tombstones * RANGE_BYTES / range.bytes(start));
        self.refill(&mut candidates, BYTES_MAX / 4);

        // Another quarter goes to the newest ones.
        candidates.sort_by_key(|(_, range)| range.noted);
        self.refill(&mut candidates, BYTES_MAX / 2);
    }

    /// Moves ranges here from the end of `candidates`, until all together take `target_bytes`.
    fn refill(&mut self, candidates: &mut Vec<(Arc<[u8]>, Range)>, target_bytes: usize) {
        while self.bytes < target_bytes {
            let Some((start, range)) = candidates.pop() else {
                break;
            };
            self.add(start, range);
        }
    }

    /// Cuts a key that gets a value out of the range that contains it, if there is one.
    #[inline]
    pub(super) fn exclude(&mut self, key: &[u8]) {
        if self.ranges.is_empty() {
            return;
        }
        let Some((start, range)) = self.at_or_before(Some(key)) else {
            return;
        };
        if !is_before(key, range.end.as_deref()) {
            return;
        }

        self.remove(&start, &range);

        // After many cuts, only one part stays: the one on the same side as at the last cut.
        let keeps_both = range.cuts < CUTS_MAX;
        let cuts = range.cuts.saturating_add(1);
        if keeps_both || !range.is_upper {
            let lower = Range {
                end: Some(key.into()),
                cuts,
                is_upper: false,
                ..range
            };
            self.add(start, lower);
        }
        if keeps_both || range.is_upper {
            let upper = Range {
                cuts,
                is_upper: true,
                ..range
            };
            self.add(successor(key).into(), upper);
        }
        self.evict();
    }

    /// Returns the parts of `[start, end)` that may have keys, in order.
    pub(super) fn remainder<'k>(
        &'k self,
        direction: Direction,
        start: &'k [u8],
        end: Option<&'k [u8]>,
    ) -> impl Iterator<Item = (&'k [u8], Option<&'k [u8]>)> {
        match direction {
            Direction::Ascending => Either::Left(self.ascending_remainder(start, end)),
            Direction::Descending => Either::Right(self.descending_remainder(start, end)),
        }
    }

    fn descending_remainder<'k>(
        &'k self,
        start: &'k [u8],
        end: Option<&'k [u8]>,
    ) -> impl Iterator<Item = (&'k [u8], Option<&'k [u8]>)> {
        let mut empty_ranges = self.ranges.range::<[u8], _>(bounds(&[], end)).rev();

        // Each part reaches from the start of one empty range down to the end of the previous one.
        let mut next_end = end;
        std::iter::from_fn(move || {
            while is_before(start, next_end) {
                let part_end = next_end;
                let Some((empty_start, empty)) = empty_ranges.next() else {
                    next_end = Some(start);
                    return Some((start, part_end));
                };

                next_end = Some(&empty_start[..]);
                if let Some(empty_end) = empty.end.as_deref()
                    && is_before(empty_end, part_end)
                {
                    return Some((empty_end.max(start), part_end));
                }
            }
            None
        })
    }

    fn ascending_remainder<'k>(
        &'k self,
        start: &'k [u8],
        end: Option<&'k [u8]>,
    ) -> impl Iterator<Item = (&'k [u8], Option<&'k [u8]>)> {
        // The last range that begins before `start` may reach beyond it.
        let earlier = self
            .ranges
            .range::<[u8], _>((Bound::Unbounded, Bound::Excluded(start)))
            .next_back();
        let within = self.ranges.range::<[u8], _>(bounds(start, end));
        let mut empty_ranges = earlier.into_iter().chain(within);

        // Each part reaches from the end of one empty range to the start of the next.
        let mut next_start = Some(start);
        let parts = std::iter::from_fn(move || {
            let part_start = next_start.take()?;
            let Some((empty_start, empty)) = empty_ranges.next() else {
                return Some((part_start, end));
            };
            // No part follows a range that reaches to the table's end.
            if let Some(empty_end) = empty.end.as_deref() {
                // The earlier range may end before `start`.
                next_start = Some(empty_end.max(part_start));
            }
            Some((part_start, Some(&empty_start[..])))
        });

        // A part has no room for a key if an empty range covers its start.
        parts.filter(|(part_start, part_end)| is_before(part_start, *part_end))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn is_read(ranges: &EmptyRanges, (start, end): (u8, Option<u8>), key: u8) -> bool {
        let start = [start];
        let end = end.map(|end| [end]);
        let mut parts = ranges.remainder(
            Direction::Ascending,
            &start,
            end.as_ref().map(|end| &end[..]),
        );
        parts.any(|(from, to)| from <= &[key][..] && is_before(&[key], to))
    }

    proptest! {
        #[test]
        fn only_what_was_noted_and_has_got_no_value_since_is_left_out(
            steps in prop::collection::vec((any::<bool>(), 0..16_u8, prop::option::of(0..16_u8)), 0..24),
            scan in (0..16_u8, prop::option::of(0..16_u8)),
        ) {
            let mut ranges = EmptyRanges::default();
            let mut is_empty = [false; 16];
            let is_in = |(start, end): (u8, Option<u8>), key| start <= key && end.is_none_or(|end| key < end);
            for (is_put, key, end) in steps {
                if is_put {
                    ranges.exclude(&[key]);
                    is_empty[usize::from(key)] = false;
                    continue;
                }
                ranges.insert(&[key], end.map(|end| [end]).as_ref().map(|end| &end[..]), 1);
                for inside in (0..16).filter(|inside| is_in((key, end), *inside)) {
                    is_empty[usize::from(inside)] = true;
                    prop_assert!(!is_read(&ranges, (0, None), inside));
                }
            }
            for key in 0..16 {
                let is_read = is_read(&ranges, scan, key);
                prop_assert!(if is_in(scan, key) { is_read || is_empty[usize::from(key)] } else { !is_read }, "{key}");
            }
        }
    }

    #[test]
    fn memory_stays_bounded_and_the_newest_and_largest_ranges_stay() {
        let mut ranges = EmptyRanges::default();
        ranges.insert(b"queue/0", Some(b"queue/9"), 8192);
        for number in 0..10_000_u32 {
            ranges.insert(
                &(2 * number).to_be_bytes(),
                Some(&(2 * number + 1).to_be_bytes()),
                32,
            );
            assert!(ranges.bytes <= BYTES_MAX);
        }
        assert_eq!(
            ranges
                .remainder(
                    Direction::Ascending,
                    &19_998_u32.to_be_bytes(),
                    Some(&19_999_u32.to_be_bytes())
                )
                .count(),
            0
        );
        assert_eq!(
            ranges
                .remainder(Direction::Ascending, b"queue/0", Some(b"queue/9"))
                .count(),
            0
        );
        ranges.insert(b"", None, 1);
        (0..1000_u32).for_each(|number| ranges.exclude(&number.reverse_bits().to_be_bytes()));
        assert!(ranges.ranges.size() <= 1 << CUTS_MAX);
    }
}
