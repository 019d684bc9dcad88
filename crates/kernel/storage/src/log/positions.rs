//! One shard's log on disk: its bounds, its vote, and the position of each entry.
//!
//! This is a pure data structure, like [`Tail`](super::tail::Tail). The tail contains all requested
//! changes, but this structure contains only those that have been fsynced. The writer and recovery
//! update it with the same methods, so recovery restores exactly the log that was written.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use cirrus_proto::internal::v1::{LogId, LogShard, Vote};

/// An entry's position on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) term: u64,
    /// The number of the entry's segment; 0 while it is unknown, see [`OnDisk::restated`].
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) length: u32,
    pub(super) crc: u32,
    /// Disk space that is attributed to the entry: its length, and its share of the record's header
    /// and padding.
    pub(super) charge: u32,
}

/// A placeholder for the term of a relocated entry until its new copy is replayed.
pub(super) const UNKNOWN_TERM: u64 = 0;

/// A summary whose first and last index are this far apart is taken for damage.
const INDEX_DISTANCE_LIMIT: usize = 1 << 32;

impl Position {
    /// Returns the placeholder for an entry whose position is unknown.
    fn missing(term: u64) -> Self {
        Self {
            term,
            ..Self::default()
        }
    }

    pub(super) fn is_missing(&self) -> bool {
        self.segment == 0
    }
}

/// The part of one shard's log that is on disk.
#[derive(Debug, Default)]
pub(super) struct OnDisk {
    /// The id of the replica to which the log belongs; 0 if this node has not had a replica of the
    /// shard yet.
    pub(super) replica_id: u64,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    last_purged: Option<LogId>,
    /// The index of the first entry. It has no meaning while there are no entries.
    first: u64,
    /// The positions of consecutive entries, from `first` on.
    positions: VecDeque<Position>,
    /// For each entry, the running total of all sizes up to and including its own. The total may
    /// include entries that were purged.
    ends: VecDeque<u64>,
    /// The running total before the first entry.
    start: u64,
}

impl OnDisk {
    /// Restores a shard's log from its summary in the first record of a segment. The entries'
    /// positions stay unknown until their relocated copies are replayed.
    pub(super) fn restated(shard: &LogShard) -> Result<Self, String> {
        let mut positions = VecDeque::new();
        if let Some(last) = shard.last {
            let distance = last.index.checked_sub(shard.first_index);
            let distance = distance.and_then(|distance| usize::try_from(distance).ok());
            // The record's checksum is valid, so this only guards against an absurdly high count.
            let before_last = match distance {
                Some(distance) if distance < INDEX_DISTANCE_LIMIT => distance,
                _ => return Err("the log's index bounds are invalid".to_owned()),
            };
            positions.resize(before_last, Position::missing(UNKNOWN_TERM));
            positions.push_back(Position::missing(last.term));
        }

        Ok(Self {
            replica_id: shard.replica_id,
            vote: shard.vote,
            committed: shard.committed,
            last_purged: shard.purged,
            first: shard.first_index,
            ends: vec![0; positions.len()].into(),
            positions,
            start: 0,
        })
    }

    /// Recalculates the running totals of the entries' sizes after recovery, since the sizes of
    /// relocated entries were unknown during replay.
    pub(super) fn measure(&mut self) {
        let mut total = self.start;
        for (position, end) in self.positions.iter().zip(&mut self.ends) {
            total += u64::from(position.length);
            *end = total;
        }
    }

    /// Returns the total size of all entries up to and including the one at `index`, counted as in
    /// [`Self::ends`].
    fn end_of(&self, index: u64) -> u64 {
        let Some(place) = self.place_of(index) else {
            return self.start;
        };
        match self.ends.get(place) {
            Some(end) => *end,
            None => self.last_end(),
        }
    }

    /// Returns the running total after the last entry.
    #[inline]
    fn last_end(&self) -> u64 {
        self.ends.back().copied().unwrap_or(self.start)
    }

    /// Returns where an entry is in `positions` and `ends`, which may be past their end; `None` if
    /// the index is below the first one.
    #[inline]
    fn place_of(&self, index: u64) -> Option<usize> {
        let place = index.checked_sub(self.first)?;
        Some(usize::try_from(place).unwrap_or(usize::MAX))
    }

    /// Returns the total size of the entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        self.last_end() - self.end_of(index)
    }

    /// Returns the lowest index such that the entries after it, up to and including `last`, take at
    /// most `bytes`; `None` if all entries up to `last` fit.
    pub(super) fn index_before(&self, last: u64, bytes: u64) -> Option<u64> {
        // The entries that remain must begin at this running total, or later.
        let lowest_start = self.end_of(last).saturating_sub(bytes);
        if self.start >= lowest_start {
            return None;
        }

        let place = self.ends.partition_point(|end| *end < lowest_start);
        Some(self.first + place as u64)
    }

    /// Returns the summary of the shard's log that the first record of every segment contains;
    /// `None` if the shard has no data.
    pub(super) fn restate(&self, shard_id: u32) -> Option<LogShard> {
        let empty = LogShard {
            shard_id,
            ..LogShard::default()
        };
        let mut summary = LogShard {
            vote: self.vote,
            committed: self.committed,
            purged: self.last_purged,
            replica_id: self.replica_id,
            ..empty
        };
        if let Some((first_index, last)) = self.entries() {
            summary.first_index = first_index;
            summary.last = Some(last);
        }

        if summary == empty {
            return None;
        }
        Some(summary)
    }

    pub(super) fn last_purged(&self) -> Option<LogId> {
        self.last_purged
    }

    /// Returns the index of the first entry and the id of the last.
    pub(super) fn entries(&self) -> Option<(u64, LogId)> {
        let last = LogId {
            term: self.positions.back()?.term,
            index: self.first + self.positions.len() as u64 - 1,
        };
        Some((self.first, last))
    }

    /// Returns the position of the entry at `index`; `None` if there is no such entry.
    pub(super) fn position(&self, index: u64) -> Option<&Position> {
        self.positions.get(self.place_of(index)?)
    }

    /// Returns the index of the first entry whose position is unknown.
    pub(super) fn first_missing(&self) -> Option<u64> {
        let place = self.positions.iter().position(Position::is_missing)?;
        Some(self.first + place as u64)
    }

    /// Returns the entries in `segment` whose indexes are in `indexes`.
    pub(super) fn lying_in(
        &self,
        segment: u64,
        indexes: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (u64, Position)> {
        let start = self.first.max(*indexes.start());
        let skipped = self.place_of(start).unwrap_or(0);
        let positions = self.positions.iter().copied().skip(skipped);
        (start..=*indexes.end())
            .zip(positions)
            .filter(move |(_, position)| position.segment == segment)
    }

    /// Sets the last entry's term if it is unknown. The summary in the oldest segment contains only
    /// the term of the log's last entry. If that entry is truncated, the term of the new last entry
    /// is unknown.
    pub(super) fn learn_last_term(&mut self, term: u64) {
        if let Some(last) = self.positions.back_mut()
            && last.is_missing()
            && last.term == UNKNOWN_TERM
        {
            last.term = term;
        }
    }

    /// Checks that an entry continues the log.
    pub(super) fn check_append(&self, log_id: LogId) -> Result<(), String> {
        let last = self.entries().map(|(_, last)| last);
        let Some(previous) = last.or(self.last_purged) else {
            return Ok(());
        };

        if previous.index.checked_add(1) != Some(log_id.index) {
            return Err(format!(
                "the entry before it is missing (found {} before)",
                previous.index
            ));
        }
        if previous.term > log_id.term {
            return Err(format!("term {} after term {}", log_id.term, previous.term));
        }
        Ok(())
    }

    /// Adds the entry at `index`, which continues the log.
    pub(super) fn append(&mut self, index: u64, position: Position) {
        if self.positions.is_empty() {
            self.first = index;
        }
        debug_assert_eq!(
            self.first + self.positions.len() as u64,
            index,
            "a shard's entries have no gaps"
        );
        debug_assert_eq!(
            self.ends.len(),
            self.positions.len(),
            "each entry has a running total"
        );

        let end = self.last_end() + u64::from(position.length);
        self.ends.push_back(end);
        self.positions.push_back(position);
    }

    /// Moves the entry at `index` to a new position. Returns the old one; `None` if there is no
    /// such entry.
    pub(super) fn relocate(&mut self, index: u64, position: Position) -> Option<Position> {
        let place = self.place_of(index)?;
        let current = self.positions.get_mut(place)?;
        Some(std::mem::replace(current, position))
    }

    /// Begins the log of a new replica. Calls `freed` with each known position of the old one.
    pub(super) fn begin_replica(&mut self, replica_id: u64, mut freed: impl FnMut(Position)) {
        let old = std::mem::take(self);
        for position in old.positions {
            if !position.is_missing() {
                freed(position);
            }
        }
        self.replica_id = replica_id;
    }

    /// Removes the entries from `index` on, and calls `freed` with the position of each.
    pub(super) fn truncate_from(&mut self, index: u64, mut freed: impl FnMut(Position)) {
        let kept = self.place_of(index).unwrap_or(0).min(self.positions.len());
        for position in self.positions.drain(kept..) {
            freed(position);
        }
        self.ends.truncate(kept);
    }

    /// Removes the entries up to and including `log_id`, and calls `freed` with the position of
    /// each.
    pub(super) fn purge(&mut self, log_id: LogId, mut freed: impl FnMut(Position)) {
        while self.first <= log_id.index
            && let Some(position) = self.positions.pop_front()
        {
            freed(position);
            if let Some(end) = self.ends.pop_front() {
                self.start = end;
            }
            self.first += 1;
        }
        self.last_purged = Some(log_id);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn position(length: u32) -> Position {
        Position {
            term: 1,
            segment: 1,
            offset: 0,
            length,
            crc: 0,
            charge: length,
        }
    }

    #[test]
    fn sizes_follow_appends_truncations_and_purges() {
        let mut log = OnDisk::default();
        assert_eq!((log.bytes_after(0), log.index_before(7, 0)), (0, None));
        for index in 5..=9 {
            log.append(index, position(10));
        }
        assert_eq!(
            [0, 4, 5, 8, 9, 50].map(|index| log.bytes_after(index)),
            [50, 50, 40, 10, 0, 0]
        );
        assert_eq!(log.index_before(9, 50), None);
        assert_eq!(
            [49, 40, 39, 10, 9, 0].map(|bytes| log.index_before(9, bytes).unwrap()),
            [5, 5, 6, 8, 9, 9]
        );
        assert_eq!(
            log.index_before(7, 10),
            Some(6),
            "counted back from an entry that is not the last"
        );

        log.truncate_from(8, |_| {});
        assert_eq!(log.bytes_after(5), 20);
        log.purge(LogId { term: 1, index: 5 }, |_| {});
        assert_eq!((log.bytes_after(0), log.index_before(7, 19)), (20, Some(6)));
        log.append(8, position(100));
        assert_eq!(
            (log.bytes_after(6), log.index_before(8, 100)),
            (110, Some(7))
        );
        log.purge(LogId { term: 1, index: 20 }, |_| {});
        assert_eq!((log.bytes_after(0), log.index_before(20, 0)), (0, None));
        log.append(21, position(7));
        assert_eq!((log.bytes_after(0), log.bytes_after(21)), (7, 0));
    }

    #[test]
    fn sizes_of_relocated_entries_are_counted_once_they_are_known() {
        let restated = LogShard {
            first_index: 3,
            last: Some(LogId { term: 1, index: 5 }),
            ..LogShard::default()
        };
        let mut log = OnDisk::restated(&restated).unwrap();
        log.append(6, position(1));
        for index in 3..=5 {
            log.relocate(index, position(10)).unwrap();
        }
        log.measure();
        assert_eq!(
            [2, 3, 5, 6].map(|index| log.bytes_after(index)),
            [31, 21, 1, 0]
        );
    }
}
