//! Keeps the connections of private copies that have ended, for later copies of the same database.
//!
//! A connection only comes here if its copy has left nothing on it but pages and compiled
//! statements. It only goes to a copy of its own database, by the rules of `cache.rs`.

use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::limits::SqlLimits;
use hashlink::LinkedHashMap;
use parking_lot::Mutex;

use crate::DatabaseId;
use crate::cache::Open;

/// A connection is not kept if it takes more than this part of the pool's memory.
const LARGEST_SHARE: usize = 8;

/// Maximum number of connections for one database. Its readers may run at the same time.
const PER_DATABASE_MAX: usize = 32;

/// Idle connections, of which there are at most `open_databases`, with at most `open_bytes`. Any
/// thread may use the pool.
pub struct ConnectionPool {
    count_max: usize,
    bytes_max: usize,
    contents: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    /// The least recently used database comes first, and so does its oldest connection. No list is
    /// empty.
    by_database: LinkedHashMap<DatabaseId, Vec<Open>>,
    usage: PoolUsage,
    /// How often the pool has been cleared.
    epoch: u64,
}

/// What a [`ConnectionPool`] holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolUsage {
    /// Number of connections.
    pub connections: usize,
    /// Memory that SQLite uses for them, in bytes.
    pub bytes: usize,
}

/// The connection of a copy that has ended, on its way to the pool. Dropping it closes it.
pub struct IdleConnection {
    pub(super) database: DatabaseId,
    pub(super) open: Open,
    /// The pool's epoch when the copy began.
    pub(super) epoch: u64,
}

/// What a new copy gets from the pool.
pub(super) struct Loan {
    /// `None` if the copy must open a connection.
    pub(super) open: Option<Open>,
    pub(super) epoch: u64,
}

fn bytes_of(open: &Open) -> usize {
    usize::try_from(open.held_bytes).unwrap_or(0)
}

impl Contents {
    /// Removes the connection that was last used for a database.
    fn remove_newest(&mut self, id: &DatabaseId) -> Option<Open> {
        let connections = self.by_database.get_mut(id)?;
        let open = connections.pop()?;
        if connections.is_empty() {
            self.by_database.remove(id);
        }

        self.usage.connections -= 1;
        self.usage.bytes -= bytes_of(&open);
        Some(open)
    }

    /// Removes a connection of the least recently used database.
    fn evict(&mut self) -> Option<Open> {
        let (oldest, _) = self.by_database.front()?;
        let oldest = oldest.clone();
        self.remove_newest(&oldest)
    }
}

impl ConnectionPool {
    /// Creates an empty pool.
    pub fn new(limits: &SqlLimits) -> ConnectionPool {
        ConnectionPool {
            count_max: limits.open_databases,
            bytes_max: limits.open_bytes,
            contents: Mutex::default(),
        }
    }

    /// Takes a connection for the database with this entry. Closes those that it finds outdated.
    pub(super) fn lend(&self, id: &DatabaseId, entry: &StoredDatabase) -> Loan {
        loop {
            // Connections are closed without the lock, since that takes a while.
            let mut contents = self.contents.lock();
            let open = contents.remove_newest(id);
            let epoch = contents.epoch;
            drop(contents);

            if open.as_ref().is_none_or(|open| open.suits(entry)) {
                return Loan { open, epoch };
            }
        }
    }

    /// Keeps a connection, and closes others if the pool then exceeds a limit. Closes this one
    /// instead if it is too large, if its database has enough, or if the pool was cleared during
    /// its copy's life. Returns what the pool then holds.
    pub fn keep(&self, idle: IdleConnection) -> PoolUsage {
        // This is declared first, so that it is dropped after the lock.
        let mut evicted = Vec::new();
        let mut contents = self.contents.lock();

        let siblings = contents.by_database.get(&idle.database).map_or(0, Vec::len);
        let is_too_large = bytes_of(&idle.open) > self.bytes_max / LARGEST_SHARE;
        if idle.epoch != contents.epoch || is_too_large || siblings >= PER_DATABASE_MAX {
            return contents.usage;
        }

        contents.usage.connections += 1;
        contents.usage.bytes += bytes_of(&idle.open);
        let mut connections = contents
            .by_database
            .remove(&idle.database)
            .unwrap_or_default();
        connections.push(idle.open);
        contents.by_database.insert(idle.database, connections);

        while contents.usage.connections > self.count_max || contents.usage.bytes > self.bytes_max {
            let Some(open) = contents.evict() else {
                break;
            };
            evicted.push(open);
        }
        contents.usage
    }

    /// Closes all connections, whose caches hold unencrypted pages. Those that copies are using
    /// will not be kept either. Blocks.
    pub fn clear(&self) {
        let mut contents = self.contents.lock();
        let closed = std::mem::take(&mut contents.by_database);
        contents.usage = PoolUsage::default();
        contents.epoch += 1;

        drop(contents);
        drop(closed);
    }

    /// Returns what the pool holds.
    pub fn usage(&self) -> PoolUsage {
        self.contents.lock().usage
    }
}
