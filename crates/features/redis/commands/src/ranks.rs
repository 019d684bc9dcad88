//! Ranks: the places of a collection's elements, counted from 0.

use std::ops::Range;

/// One end of a collection, or of a range of its ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The lowest ranks: the left of a list, the lowest scores, or the oldest entries.
    Front,
    /// The highest ranks.
    Back,
}

impl End {
    pub(crate) fn opposite(self) -> End {
        match self {
            End::Front => End::Back,
            End::Back => End::Front,
        }
    }
}

/// Converts two inclusive indexes, which count from the end if they are negative. Whatever lies
/// outside the collection is left out.
pub(crate) fn from_indexes(first: i64, last: i64, length: u64) -> Range<u64> {
    let length = length as i64;
    let from_front = |index: i64| if index < 0 { index + length } else { index };

    let end = from_front(last).saturating_add(1).clamp(0, length);
    let start = from_front(first).clamp(0, end);
    start as u64..end as u64
}

/// Returns at most `count` of these ranks, from one of their ends.
pub(crate) fn take(ranks: Range<u64>, count: u64, from: End) -> Range<u64> {
    let count = count.min(ranks.end - ranks.start);
    match from {
        End::Front => ranks.start..ranks.start + count,
        End::Back => ranks.end - count..ranks.end,
    }
}
