//! Keeps connections open between requests, for all shards, readers and private copies of a node.
//!
//! A request takes its connection out of the pool, so nobody else can use or close it meanwhile.
//!
//! | the best connection in the pool | the request |
//! | --- | --- |
//! | has the database's present pages | uses it as it is |
//! | has the database with other rows | drops its pages, and keeps its schema and its statements |
//! | has any database with the same [`SchemaPages`], and can be spared | keeps only its schema |
//! | none of these | opens a new one |

mod checkout;
mod idle;
mod schema_pages;

use bytes::Bytes;
use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::limits::SqlLimits;
use parking_lot::Mutex;

pub(crate) use self::checkout::{Assignment, Checkout, Lineage, Source};
pub use self::checkout::{IdleConnection, Opening};
use self::idle::IdleSet;
pub(crate) use self::schema_pages::SchemaPages;
use crate::DatabaseId;

/// A connection is not kept if it takes more than this part of the pool's memory,
const POOL_SHARE_DIVISOR: usize = 8;
/// or of a request's memory, towards which a private copy counts it.
const REQUEST_SHARE_DIVISOR: usize = 4;

/// The pool counts as full while this part is still free. Otherwise the connections that are in use
/// would always seem to leave room for one more.
const HEADROOM_DIVISOR: usize = 8;

/// Maximum number of connections for one database. Its readers may run at the same time.
const PER_DATABASE_MAX: usize = 32;

/// Idle connections, of which there are at most `open_databases`, with at most `open_bytes`. The
/// least recently used ones are closed first. Any thread may use the pool.
pub struct ConnectionPool {
    capacity: PoolUsage,
    connection_bytes_max: usize,
    /// No connection is closed under this lock, since that takes a while.
    contents: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    idle: IdleSet,
    /// How often the pool has been cleared.
    epoch: u64,
}

/// What a [`ConnectionPool`] holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolUsage {
    /// Number of connections.
    pub connections: usize,
    /// Their memory, in bytes.
    pub bytes: usize,
}

/// Which states of their databases the requests see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// The newest, as in an executor. A connection that does not suit it is outdated.
    Newest,
    /// A snapshot. A connection that does not suit it may be ahead, and is left to the executor.
    Snapshot,
}

impl ConnectionPool {
    /// Creates an empty pool.
    pub fn new(limits: &SqlLimits) -> ConnectionPool {
        let pool_share_bytes = limits.open_bytes / POOL_SHARE_DIVISOR;
        let request_share_bytes = limits.memory_bytes / REQUEST_SHARE_DIVISOR;
        ConnectionPool {
            capacity: PoolUsage {
                connections: limits.open_databases,
                bytes: limits.open_bytes,
            },
            connection_bytes_max: pool_share_bytes.min(request_share_bytes),
            contents: Mutex::default(),
        }
    }

    /// Takes a connection that has the database with this entry, possibly with other rows.
    pub(crate) fn take(&self, id: &DatabaseId, entry: &StoredDatabase) -> Option<Checkout> {
        let idle = &mut self.contents.lock().idle;
        if let Some(found) = idle.take_of_database(id, |one| one.generation == entry.generation) {
            return Some(found.check_out(Source::SamePages));
        }

        let lineage = Lineage::of(entry)?;
        let found = idle.take_of_database(id, |one| one.lineage == Some(lineage))?;
        Some(found.check_out(Source::SameDatabase))
    }

    /// Finds the cheapest way to a connection, if [`Self::take`] has none. `schema` must come from
    /// the file that the connection will read.
    pub(crate) fn assign(
        &self,
        id: &DatabaseId,
        schema: Option<SchemaPages>,
        visibility: Visibility,
    ) -> Checkout {
        let mut contents = self.contents.lock();
        let epoch = contents.epoch;
        let idle = &mut contents.idle;
        let spare = match &schema {
            Some(schema) => self.take_spare(idle, id, schema, visibility),
            None => None,
        };
        let outdated = match visibility {
            Visibility::Newest => idle.take_all_of_database(id),
            Visibility::Snapshot => Vec::new(),
        };
        drop(contents);
        drop(outdated);

        // The user's name may be a slice of a large request, which must not stay in memory.
        let user = Bytes::copy_from_slice(&id.user);
        let assignment = Assignment {
            database: DatabaseId::new(id.dbfile, user, id.dbname.as_str()),
            schema,
            epoch,
        };
        match spare {
            Some(spare) => Checkout {
                assignment,
                ..spare.check_out(Source::SameSchema)
            },
            None => Checkout {
                assignment,
                source: Source::New,
                held_bytes: 0,
            },
        }
    }

    /// Takes a connection with this schema that is outdated, or would soon be closed anyway.
    fn take_spare(
        &self,
        idle: &mut IdleSet,
        id: &DatabaseId,
        schema: &SchemaPages,
        visibility: Visibility,
    ) -> Option<IdleConnection> {
        if visibility == Visibility::Newest {
            let outdated = idle.take_of_database(id, |one| one.has_schema(schema));
            if outdated.is_some() {
                return outdated;
            }
        }

        let usage = idle.usage();
        let is_near = |used: usize, limit: usize| used >= limit - limit / HEADROOM_DIVISOR;
        let is_full = is_near(usage.connections, self.capacity.connections)
            || is_near(usage.bytes, self.capacity.bytes);
        if !is_full {
            return None;
        }
        idle.take_old_with_schema(schema)
    }

    /// Keeps a connection, and closes others if the pool then exceeds a limit. Closes this one
    /// instead if it is too large, or if the pool was cleared while it was in use.
    pub fn keep(&self, connection: IdleConnection) {
        // This is declared first, so that it is dropped after the lock, like the argument.
        let mut evicted = Vec::new();
        let mut contents = self.contents.lock();

        let is_too_large = connection.bytes() > self.connection_bytes_max;
        if is_too_large || connection.assignment.epoch != contents.epoch {
            return;
        }

        let idle = &mut contents.idle;
        let id = &connection.assignment.database;
        if idle.count_of_database(id) >= PER_DATABASE_MAX {
            evicted.extend(idle.take_oldest_of_database(id));
        }
        idle.insert(connection);

        while idle.usage().connections > self.capacity.connections
            || idle.usage().bytes > self.capacity.bytes
        {
            let oldest = idle.take_oldest();
            evicted.push(oldest.expect("an empty pool exceeds no limit"));
        }
    }

    /// Notes that this entry is stored for good. If a connection has its pages, they were not
    /// abandoned.
    pub(crate) fn note_stored(&self, id: &DatabaseId, entry: &StoredDatabase) {
        let idle = &mut self.contents.lock().idle;
        let has_written_it =
            |one: &IdleConnection| one.generation == entry.generation && one.lineage.is_none();
        if let Some(mut connection) = idle.take_of_database(id, has_written_it) {
            connection.lineage = Lineage::of(entry);
            idle.insert(connection);
        }
    }

    /// Closes a database's idle connections.
    pub(crate) fn close(&self, id: &DatabaseId) {
        let closed = self.contents.lock().idle.take_all_of_database(id);
        drop(closed);
    }

    /// Closes all connections, whose caches hold unencrypted pages. Those that are in use will not
    /// be kept either. Blocks.
    pub fn clear(&self) {
        let mut contents = self.contents.lock();
        let closed = std::mem::take(&mut contents.idle);
        contents.epoch += 1;

        drop(contents);
        drop(closed);
    }

    /// Returns what the pool holds.
    pub fn usage(&self) -> PoolUsage {
        self.contents.lock().idle.usage()
    }
}
