//! One shard's log on disk: its bounds, its vote, and the position of each entry.
//!
//! This is a pure data structure, like [`Tail`](super::tail::Tail). The tail contains all requested
//! changes, but this structure contains only those that have been fsynced. The writer and recovery
//! update it with the same methods, so recovery restores exactly the log that was written.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use cirrus_proto::internal::v1::{LogId, LogShard, Vote};

/// An entry's position on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

impl Position {
    fn missing(term: u64) -> Self {
        Self {
            term,
            segment: 0,
            offset: 0,
            length: 0,
            crc: 0,
            charge: 0,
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
    first: u64,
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
            let count = last
                .index
                .checked_sub(shard.first_index)
                .and_then(|count| usize::try_from(count).ok());
            // The record's checksum is valid, so this only guards against an absurdly high count.
            let count = count
                .filter(|count| *count < 1 << 32)
                .ok_or("the bounds make no sense")?;
            positions.resize(count, Position::missing(UNKNOWN_TERM));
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

    /// Recalculates the running totals, since the sizes of relocated entries were unknown during
    /// replay.
    pub(super) fn measure(&mut self) {
        let mut end = self.start;
        for (position, sum) in self.positions.iter().zip(&mut self.ends) {
            end += u64::from(position.length);
            *sum = end;
        }
    }

    /// Returns the total size of all entries up to and including the one at `index`, counted as in
    /// [`Self::ends`].
    fn end_of(&self, index: u64) -> u64 {
        match index
            .checked_sub(self.first)
            .map(|place| usize::try_from(place).unwrap_or(usize::MAX))
        {
            Some(place) => self
                .ends
                .get(place)
                .or(self.ends.back())
                .copied()
                .unwrap_or(self.start),
            None => self.start,
        }
    }

    /// Returns the total size of the entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        self.ends.back().map_or(0, |end| end - self.end_of(index))
    }

    /// Returns the lowest index such that the entries after it, up to and including `last`, take at
    /// most `bytes`; `None` if all entries up to `last` fit.
    pub(super) fn index_before(&self, last: u64, bytes: u64) -> Option<u64> {
        let wanted = self.end_of(last).saturating_sub(bytes);
        if self.start >= wanted {
            return None;
        }
        Some(self.first + self.ends.partition_point(|end| *end < wanted) as u64)
    }

    /// Returns the summary of the shard's log that the first record of every segment contains;
    /// `None` if the shard has no data.
    pub(super) fn restate(&self, shard_id: u32) -> Option<LogShard> {
        let entries = self.entries();
        let nothing = LogShard {
            shard_id,
            ..LogShard::default()
        };
        let shard = LogShard {
            vote: self.vote,
            committed: self.committed,
            purged: self.last_purged,
            first_index: entries.map_or(0, |(first, _)| first),
            last: entries.map(|(_, last)| last),
            replica_id: self.replica_id,
            ..nothing
        };
        (shard != nothing).then_some(shard)
    }

    pub(super) fn last_purged(&self) -> Option<LogId> {
        self.last_purged
    }

    /// Returns the index of the first entry and the id of the last.
    pub(super) fn entries(&self) -> Option<(u64, LogId)> {
        let last = self.positions.back()?;
        Some((
            self.first,
            LogId {
                term: last.term,
                index: self.first + self.positions.len() as u64 - 1,
            },
        ))
    }

    pub(super) fn position(&self, index: u64) -> Option<&Position> {
        self.positions
            .get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Returns the index of the first entry whose position is unknown.
    pub(super) fn first_missing(&self) -> Option<u64> {
        self.positions
            .iter()
            .position(Position::is_missing)
            .map(|place| self.first + place as u64)
    }

    /// Returns the entries in `segment` whose indexes are in `indexes`.
    pub(super) fn lying_in(
        &self,
        segment: u64,
        indexes: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (u64, Position)> {
        let start = self.first.max(*indexes.start());
        let skip = usize::try_from(start - self.first).unwrap_or(usize::MAX);
        let positions = (start..=*indexes.end()).zip(self.positions.iter().copied().skip(skip));
        positions.filter(move |(_, position)| position.segment == segment)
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
        let Some(previous) = self.entries().map(|(_, last)| last).or(self.last_purged) else {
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
        debug_assert_eq!(self.first + self.positions.len() as u64, index);
        self.ends
            .push_back(self.ends.back().unwrap_or(&self.start) + u64::from(position.length));
        self.positions.push_back(position);
    }

    /// Moves the entry at `index` to a new position. Returns the old one; `None` if there is no
    /// such entry.
    pub(super) fn relocate(&mut self, index: u64, position: Position) -> Option<Position> {
        let place = usize::try_from(index.checked_sub(self.first)?).ok()?;
        Some(std::mem::replace(self.positions.get_mut(place)?, position))
    }

    /// Begins the log of a new replica.
    pub(super) fn begin_replica(&mut self, replica_id: u64, freed: impl FnMut(Position)) {
        std::mem::take(self)
            .positions
            .into_iter()
            .filter(|position| !position.is_missing())
            .for_each(freed);
        self.replica_id = replica_id;
    }

    pub(super) fn truncate_from(&mut self, index: u64, mut freed: impl FnMut(Position)) {
        let kept = usize::try_from(index.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.positions
            .drain(kept.min(self.positions.len())..)
            .for_each(&mut freed);
        self.ends.truncate(kept);
    }

    pub(super) fn purge(&mut self, log_id: LogId, mut freed: impl FnMut(Position)) {
        while let Some((first, _)) = self.entries()
            && first <= log_id.index
        {
            self.positions.pop_front().into_iter().for_each(&mut freed);
            self.start = self.ends.pop_front().unwrap_or(self.start);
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
