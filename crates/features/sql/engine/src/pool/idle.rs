//! Finds idle connections by their age, their database and their schema.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};

use hashlink::LinkedHashMap;

use super::{IdleConnection, PoolUsage, SchemaPages};
use crate::DatabaseId;

/// Names a connection while it is idle. Later ones have higher numbers.
type Sequence = u64;

#[derive(Default)]
pub(super) struct IdleSet {
    /// The least recently used connection comes first.
    by_age: LinkedHashMap<Sequence, IdleConnection>,
    by_database: Index,
    by_schema: Index,
    /// Hashes the names of databases, which clients choose.
    hasher: RandomState,
    last_sequence: Sequence,
    bytes: usize,
}

/// Connections by a hash. It only finds candidates, which must then be compared.
#[derive(Default)]
struct Index(BTreeSet<(u64, Sequence)>);

impl Index {
    fn insert(&mut self, hash: u64, sequence: Sequence) {
        self.0.insert((hash, sequence));
    }

    fn remove(&mut self, hash: u64, sequence: Sequence) {
        let was_present = self.0.remove(&(hash, sequence));
        debug_assert!(was_present, "an idle connection does not change");
    }

    /// The oldest candidate comes first.
    fn candidates(&self, hash: u64) -> impl DoubleEndedIterator<Item = Sequence> {
        let entries = self.0.range((hash, Sequence::MIN)..=(hash, Sequence::MAX));
        entries.map(|(_, sequence)| *sequence)
    }
}

impl IdleSet {
    pub(super) fn usage(&self) -> PoolUsage {
        PoolUsage {
            connections: self.by_age.len(),
            bytes: self.bytes,
        }
    }

    pub(super) fn insert(&mut self, connection: IdleConnection) {
        self.last_sequence += 1;
        let sequence = self.last_sequence;

        let database_hash = self.hasher.hash_one(&connection.assignment.database);
        self.by_database.insert(database_hash, sequence);
        if let Some(schema) = &connection.assignment.schema {
            self.by_schema.insert(schema.hash(), sequence);
        }
        self.bytes += connection.bytes();
        self.by_age.insert(sequence, connection);
    }

    fn remove(&mut self, sequence: Sequence) -> IdleConnection {
        let removed = self.by_age.remove(&sequence);
        let connection = removed.expect("the indexes only have idle connections");

        let database_hash = self.hasher.hash_one(&connection.assignment.database);
        self.by_database.remove(database_hash, sequence);
        if let Some(schema) = &connection.assignment.schema {
            self.by_schema.remove(schema.hash(), sequence);
        }
        self.bytes -= connection.bytes();
        connection
    }

    /// Returns a database's connections, the oldest first.
    fn of_database(&self, id: &DatabaseId) -> impl DoubleEndedIterator<Item = Sequence> {
        let candidates = self.by_database.candidates(self.hasher.hash_one(id));
        candidates.filter(move |sequence| self.by_age[sequence].assignment.database == *id)
    }

    pub(super) fn count_of_database(&self, id: &DatabaseId) -> usize {
        self.of_database(id).count()
    }

    /// Takes the most recently used of a database's connections that suit.
    pub(super) fn take_of_database(
        &mut self,
        id: &DatabaseId,
        suits: impl Fn(&IdleConnection) -> bool,
    ) -> Option<IdleConnection> {
        let newest = self
            .of_database(id)
            .rfind(|sequence| suits(&self.by_age[sequence]))?;
        Some(self.remove(newest))
    }

    pub(super) fn take_oldest_of_database(&mut self, id: &DatabaseId) -> Option<IdleConnection> {
        let oldest = self.of_database(id).next()?;
        Some(self.remove(oldest))
    }

    pub(super) fn take_all_of_database(&mut self, id: &DatabaseId) -> Vec<IdleConnection> {
        let mut taken = Vec::new();
        while let Some(connection) = self.take_oldest_of_database(id) {
            taken.push(connection);
        }
        taken
    }

    pub(super) fn take_oldest(&mut self) -> Option<IdleConnection> {
        let oldest = *self.by_age.keys().next()?;
        Some(self.remove(oldest))
    }

    /// Takes the oldest connection with this schema, if it has been idle at least half as long as
    /// the oldest of all. Otherwise, busy databases would pass a few connections around for ever,
    /// while unused ones with other schemas fill the pool.
    pub(super) fn take_old_with_schema(&mut self, schema: &SchemaPages) -> Option<IdleConnection> {
        let oldest = *self.by_age.keys().next()?;
        let candidate = self.by_schema.candidates(schema.hash()).next()?;

        let is_old = candidate <= oldest.midpoint(self.last_sequence);
        if !is_old || !self.by_age[&candidate].has_schema(schema) {
            return None;
        }
        Some(self.remove(candidate))
    }
}
