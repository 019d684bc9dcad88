//! Remembers where a transaction's scans have found their first value.
//!
//! A call that empties a queue scans for its first key, deletes that, and scans again. Each scan
//! would step over all earlier deletions, so the call's time would grow with their square.

use bytes::Bytes;
use cirrus_proto::merge::Direction;

use crate::KeyRange;
use crate::state::isolated::Reach;

/// Maximum number of scans that are remembered. A call may take keys from this many queues in turn.
const SCANS_MAX: usize = 16;

/// What decides which values a scan visits.
#[derive(Debug, PartialEq)]
pub(crate) struct ScanId {
    direction: Direction,
    range: KeyRange,
    reach: OwnedReach,
}

#[derive(Debug, PartialEq)]
enum OwnedReach {
    Users(Vec<Vec<u8>>),
    Shard,
    Cluster,
}

impl ScanId {
    pub(crate) fn new(direction: Direction, range: KeyRange, reach: Reach<'_>) -> ScanId {
        let reach = match reach {
            Reach::Users(users) => {
                OwnedReach::Users(users.iter().map(|user| user.to_vec()).collect())
            }
            Reach::Shard => OwnedReach::Shard,
            Reach::Cluster => OwnedReach::Cluster,
        };
        ScanId {
            direction,
            range,
            reach,
        }
    }
}

/// A scan that has no value before `first_key`.
#[derive(Debug)]
struct Emptied {
    scan: ScanId,
    first_key: Bytes,
}

/// The latest scans of values, the newest last.
#[derive(Debug, Default)]
pub(crate) struct EmptiedRanges(Vec<Emptied>);

impl EmptiedRanges {
    /// Returns the part of a scan's range that may have values.
    pub(crate) fn rest_of(&self, scan: &ScanId) -> KeyRange {
        let whole = scan.range.clone();
        match self.0.iter().find(|emptied| emptied.scan == *scan) {
            Some(emptied) => whole.rest(
                scan.direction,
                scan.direction.boundary_before(&emptied.first_key),
            ),
            None => whole,
        }
    }

    /// Notes the first key for which a scan has found a value.
    pub(crate) fn note_first(&mut self, scan: ScanId, first_key: Bytes) {
        self.0.retain(|emptied| emptied.scan != scan);
        if self.0.len() == SCANS_MAX {
            self.0.remove(0);
        }
        self.0.push(Emptied { scan, first_key });
    }

    /// Notes that a key has got a value.
    #[inline]
    pub(crate) fn note_stored(&mut self, key: &Bytes) {
        for Emptied { scan, first_key } in &mut self.0 {
            let is_in_range =
                *key >= scan.range.start && scan.range.end().is_none_or(|end| **key < *end);
            if is_in_range && scan.direction.compare(key, first_key).is_lt() {
                *first_key = key.clone();
            }
        }
    }

    /// Forgets all scans, since deletions have been undone.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
