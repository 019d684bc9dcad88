//! Counts by name, in bounded memory.
//!
//! A table follows Misra and Gries. Each row has a score, to which its weights are added. When the
//! table is full, all scores fall by their median, and the rows without a score are dropped. So a
//! name with more than 2 / capacity of all weight always stays, however late it first appears.

use std::cmp::Reverse;
use std::hash::BuildHasher as _;

use cirrus_proto::v1::{HotLine, HotName, HotProcedure, HotStatement, TopResponse};
use hashbrown::{DefaultHashBuilder, HashTable};

use crate::names::{beginning_of, short_name};

/// What a request may do to the names in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// It only reads.
    Read,
    /// It may write.
    Write,
}

/// What was counted in a window.
pub struct Tally {
    /// The number of requests.
    pub requests: u64,
    users: Table<HotName>,
    keys: Table<HotName>,
    procedures: Table<HotProcedure>,
    statements: Table<HotStatement>,
    lines: Table<HotLine>,
    has_merged_approximate: bool,
}

impl Tally {
    /// Creates a tally whose tables each have at most `capacity` rows.
    pub fn new(capacity: usize) -> Tally {
        Tally {
            requests: 0,
            users: Table::new(capacity),
            keys: Table::new(capacity),
            procedures: Table::new(capacity),
            statements: Table::new(capacity),
            lines: Table::new(capacity),
            has_merged_approximate: false,
        }
    }

    /// Counts a request for a user.
    pub fn add_user(&mut self, user: &[u8], access: Access) {
        self.users.add_request(user, access);
    }

    /// Counts a request for a key.
    pub fn add_key(&mut self, key: &[u8], access: Access) {
        self.keys.add_request(key, access);
    }

    /// Counts runs of a statement.
    pub fn add_statement(&mut self, statement: &HotStatement) {
        self.statements.add(statement);
    }

    pub(crate) fn add_procedure(&mut self, procedure: &HotProcedure) {
        self.procedures.add(procedure);
    }

    pub(crate) fn add_line(&mut self, line: &HotLine) {
        self.lines.add(line);
    }

    /// Adds the tables of another tally's response.
    pub fn merge(&mut self, other: &TopResponse) {
        self.users.add_all(&other.users);
        self.keys.add_all(&other.keys);
        self.procedures.add_all(&other.procedures);
        self.statements.add_all(&other.statements);
        self.lines.add_all(&other.lines);
        self.has_merged_approximate |= other.is_approximate;
    }

    /// Returns the heaviest `limit` rows of each table.
    pub fn into_response(self, limit: usize) -> TopResponse {
        TopResponse {
            is_approximate: self.has_merged_approximate
                || self.users.has_dropped
                || self.keys.has_dropped
                || self.procedures.has_dropped
                || self.statements.has_dropped
                || self.lines.has_dropped,
            users: self.users.into_heaviest(limit),
            keys: self.keys.into_heaviest(limit),
            procedures: self.procedures.into_heaviest(limit),
            statements: self.statements.into_heaviest(limit),
            lines: self.lines.into_heaviest(limit),
            ..Default::default()
        }
    }
}

/// The fields that identify a row. If one is enough, the second is empty.
type Name<'r> = [&'r [u8]; 2];

trait Row: Clone {
    fn name(&self) -> Name<'_>;

    /// Returns the number by which rows are ranked.
    fn weight(&self) -> u64;

    /// Adds the counts of a row with the same name.
    fn absorb(&mut self, other: &Self);
}

struct Scored<R> {
    row: R,
    score: u64,
}

impl<R: Row> Scored<R> {
    fn absorb(&mut self, other: &R) {
        self.row.absorb(other);
        self.score += other.weight();
    }
}

struct Table<R: Row> {
    rows: HashTable<Scored<R>>,
    hasher: DefaultHashBuilder,
    capacity: usize,
    has_dropped: bool,
}

impl<R: Row> Table<R> {
    fn new(capacity: usize) -> Self {
        Table {
            rows: HashTable::new(),
            hasher: DefaultHashBuilder::default(),
            capacity,
            has_dropped: false,
        }
    }

    fn add(&mut self, row: &R) {
        match self.find(row.name()) {
            Some(known) => known.absorb(row),
            None => self.insert(row.clone()),
        }
    }

    fn find(&mut self, name: Name<'_>) -> Option<&mut Scored<R>> {
        let hash = self.hasher.hash_one(name);
        self.rows.find_mut(hash, |known| known.row.name() == name)
    }

    /// Adds a row whose name is new.
    fn insert(&mut self, row: R) {
        if self.rows.len() >= self.capacity {
            self.drop_lighter_half();
        }

        let score = row.weight();
        let scored = Scored { row, score };
        let hash_of = |scored: &Scored<R>| self.hasher.hash_one(scored.row.name());
        self.rows.insert_unique(hash_of(&scored), scored, hash_of);
    }

    fn add_all(&mut self, rows: &[R]) {
        for row in rows {
            self.add(row);
        }
    }

    fn drop_lighter_half(&mut self) {
        let mut scores: Vec<u64> = self.rows.iter().map(|scored| scored.score).collect();
        scores.sort_unstable();
        let median = scores[scores.len() / 2];

        self.rows.retain(|scored| {
            scored.score = scored.score.saturating_sub(median);
            scored.score > 0
        });
        self.has_dropped = true;
    }

    fn into_heaviest(self, limit: usize) -> Vec<R> {
        let mut rows: Vec<R> = self.rows.into_iter().map(|scored| scored.row).collect();
        // The table has no fixed order, so the names decide between equal weights.
        rows.sort_by(|a, b| a.name().cmp(&b.name()));
        rows.sort_by_key(|row| Reverse(row.weight()));
        rows.truncate(limit);
        rows
    }
}

impl Table<HotName> {
    fn add_request(&mut self, name: &[u8], access: Access) {
        let mut row = HotName {
            reads: u64::from(access == Access::Read),
            writes: u64::from(access == Access::Write),
            ..HotName::default()
        };
        match self.find([beginning_of(name), &[]]) {
            Some(known) => known.absorb(&row),
            None => {
                row.name = short_name(name);
                self.insert(row);
            }
        }
    }
}

impl Row for HotName {
    fn name(&self) -> Name<'_> {
        [&self.name[..], &[]]
    }

    fn weight(&self) -> u64 {
        self.reads + self.writes
    }

    fn absorb(&mut self, other: &Self) {
        self.reads += other.reads;
        self.writes += other.writes;
    }
}

impl Row for HotProcedure {
    fn name(&self) -> Name<'_> {
        [self.procedure.as_bytes(), &[]]
    }

    fn weight(&self) -> u64 {
        self.total_us
    }

    fn absorb(&mut self, other: &Self) {
        self.runs += other.runs;
        self.total_us += other.total_us;
        self.longest_us = self.longest_us.max(other.longest_us);
    }
}

impl Row for HotStatement {
    fn name(&self) -> Name<'_> {
        [self.dbname.as_bytes(), self.sql.as_bytes()]
    }

    fn weight(&self) -> u64 {
        self.total_us
    }

    fn absorb(&mut self, other: &Self) {
        self.runs += other.runs;
        self.total_us += other.total_us;
        self.full_scans += other.full_scans;
        self.rows_scanned += other.rows_scanned;
        if other.longest_us > self.longest_us {
            self.longest_us = other.longest_us;
            self.slowest_user = other.slowest_user.clone();
        }
    }
}

impl Row for HotLine {
    fn name(&self) -> Name<'_> {
        [self.procedure.as_bytes(), self.location.as_bytes()]
    }

    fn weight(&self) -> u64 {
        self.total_us
    }

    fn absorb(&mut self, other: &Self) {
        self.total_us += other.total_us;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_becomes_hot_late_is_found_among_many() {
        let mut tally = Tally::new(64);
        for number in 0..10_000_u32 {
            tally.add_key(&number.to_be_bytes(), Access::Read);
            if number >= 5_000 && number.is_multiple_of(10) {
                tally.add_key(b"hot", Access::Write);
            }
        }

        let response = tally.into_response(usize::MAX);
        assert!(response.is_approximate && response.keys.len() <= 64);
        assert_eq!(response.keys[0].name, "hot");
        assert!((490..=500).contains(&response.keys[0].writes));
    }

    #[test]
    fn the_counts_of_few_names_add_up_exactly() {
        let mut sum = Tally::new(usize::MAX);
        for access in [Access::Read, Access::Write, Access::Read] {
            let mut tally = Tally::new(1);
            tally.add_user(b"ada", access);
            sum.merge(&tally.into_response(1));
        }

        let response = sum.into_response(10);
        assert!(!response.is_approximate);
        assert_eq!((response.users[0].reads, response.users[0].writes), (2, 1));
    }
}
