//! Keeps track of the segments and their live data (the entries that are still needed), and decides
//! which segments to free.
//!
//! Segments are freed strictly in order, oldest first, so that their numbers have no gaps and a
//! missing file is noticed. The oldest segment can be freed once it has no live entries. An idle
//! shard's entries would therefore keep it, and all later segments, on disk forever. To prevent
//! this, while live data makes up less than a quarter of the log's size, the oldest segment's live
//! entries are copied to the log's end ("relocated"). That increases the amount of written data by
//! at most a third, and limits the log to four times its live data.

use std::collections::{HashMap, VecDeque};

use super::positions::Position;

/// While the log has at most this many segments, no entries are relocated.
const SEGMENTS_KEPT: usize = 4;

/// Entries are relocated while the log is more than this many times as large as its live data.
const SIZE_PER_LIVE_BYTE_MAX: u64 = 4;

struct Segment {
    number: u64,
    file_bytes: u64,
    /// Disk space that the live entries take, in bytes.
    live_bytes: u64,
    /// For each shard, the entries that may be in this segment.
    indexes: HashMap<u32, IndexBounds>,
}

/// The lowest and the highest index of some entries.
#[derive(Clone, Copy)]
struct IndexBounds {
    first: u64,
    last: u64,
}

/// The segments that have records, from the oldest to the newest.
#[derive(Default)]
pub(super) struct Space {
    segments: VecDeque<Segment>,
}

impl Space {
    /// Adds a new segment at the end of the log.
    pub(super) fn push(&mut self, number: u64, file_bytes: u64) {
        debug_assert!(
            self.segments
                .back()
                .is_none_or(|last| last.number + 1 == number),
            "segments are numbered without gaps"
        );
        self.segments.push_back(Segment {
            number,
            file_bytes,
            live_bytes: 0,
            indexes: HashMap::new(),
        });
    }

    /// Updates the size of the last segment's file after it has grown.
    pub(super) fn grown(&mut self, file_bytes: u64) {
        if let Some(last) = self.segments.back_mut() {
            last.file_bytes = last.file_bytes.max(file_bytes);
        }
    }

    fn segment_mut(&mut self, number: u64) -> Option<&mut Segment> {
        let oldest = self.segments.front()?;
        let place = number.checked_sub(oldest.number)?;
        self.segments.get_mut(usize::try_from(place).ok()?)
    }

    /// Adds consecutive entries, which were all written to one segment, to the live data.
    pub(super) fn written(&mut self, shard_id: u32, first: u64, positions: &[Position]) {
        let Some(first_position) = positions.first() else {
            return;
        };
        let Some(segment) = self.segment_mut(first_position.segment) else {
            return;
        };

        for position in positions {
            segment.live_bytes += u64::from(position.charge);
        }

        let last = first + (positions.len() as u64 - 1);
        let written = IndexBounds { first, last };
        let bounds = segment.indexes.entry(shard_id).or_insert(written);
        bounds.first = bounds.first.min(first);
        bounds.last = bounds.last.max(last);
    }

    /// Removes an entry from the live data.
    pub(super) fn freed(&mut self, position: Position) {
        let Some(segment) = self.segment_mut(position.segment) else {
            return;
        };

        let charge = u64::from(position.charge);
        debug_assert!(
            segment.live_bytes >= charge,
            "a segment's live bytes include every entry in it"
        );
        segment.live_bytes = segment.live_bytes.saturating_sub(charge);
    }

    /// If the oldest segment has no live data, removes it from the list and returns its number.
    pub(super) fn take_dead(&mut self) -> Option<u64> {
        // The newest segment stays, since it is being written.
        if self.segments.len() < 2 {
            return None;
        }

        let dead = self
            .segments
            .pop_front_if(|oldest| oldest.live_bytes == 0)?;
        Some(dead.number)
    }

    /// Whether the oldest segment's live entries should be relocated.
    pub(super) fn is_sparse(&self) -> bool {
        self.segments.len() > SEGMENTS_KEPT
            && self.live_bytes() < self.file_bytes() / SIZE_PER_LIVE_BYTE_MAX
    }

    /// Returns the number of the oldest segment, a shard that may still have entries in it, and the
    /// lowest and highest index of these entries. Relocate them, call [`Self::relocated`], and then
    /// call this again for the next shard.
    pub(super) fn oldest(&self) -> Option<(u64, u32, (u64, u64))> {
        let oldest = self.segments.front()?;
        let (shard_id, bounds) = oldest.indexes.iter().next()?;
        Some((oldest.number, *shard_id, (bounds.first, bounds.last)))
    }

    /// Marks a shard's entries in the oldest segment as relocated: those before `next`, or all of
    /// them if `next` is `None`.
    pub(super) fn relocated(&mut self, shard_id: u32, next: Option<u64>) {
        let Some(oldest) = self.segments.front_mut() else {
            return;
        };

        if let Some(next) = next
            && let Some(bounds) = oldest.indexes.get_mut(&shard_id)
            && next <= bounds.last
        {
            bounds.first = next;
        } else {
            oldest.indexes.remove(&shard_id);
        }
    }

    /// Returns the number of segments.
    pub(super) fn segments(&self) -> usize {
        self.segments.len()
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.live_bytes).sum()
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.file_bytes).sum()
    }
}
