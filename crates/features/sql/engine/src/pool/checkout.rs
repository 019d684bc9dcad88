//! A connection in the pool, and on its way to a request.

use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::limits::SqlLimits;

use super::SchemaPages;
use crate::DatabaseId;
use crate::sqlite::connection::{self, OwnedConnection, Purpose};

/// A connection on which its last request has left nothing but pages and compiled statements.
/// Dropping it closes it.
pub struct IdleConnection {
    pub(crate) connection: OwnedConnection,
    pub(crate) assignment: Assignment,
    /// The generation of the pages in the connection's memory. Every change to the stored pages
    /// gives the database a new generation. These pages may only be used while the two generations
    /// are equal. They differ after an abandoned transaction, another connection's writes, or an
    /// import.
    pub(crate) generation: u64,
    /// `None` if the connection is only good for its own generation. That is so while its pages may
    /// yet be abandoned: virtual tables remember settings, and only notice later changes of them.
    pub(crate) lineage: Option<Lineage>,
    /// Memory that SQLite uses for the connection, in bytes.
    pub(crate) held_bytes: i64,
}

/// What the pool has given a connection out for.
pub(crate) struct Assignment {
    pub(super) database: DatabaseId,
    /// What the connection's schema is parsed from. `None` if no other database may get it.
    pub(crate) schema: Option<SchemaPages>,
    /// The pool's epoch at that time.
    pub(super) epoch: u64,
}

/// Names the states of a database between which only rows have changed. A restore, an import and
/// any change of the schema begin another one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lineage {
    page_set: u64,
    schema_generation: u64,
}

/// What a request gets from the pool.
pub(crate) struct Checkout {
    pub(crate) source: Source,
    pub(crate) assignment: Assignment,
    /// Memory that SQLite already uses for the connection, in bytes.
    pub(crate) held_bytes: i64,
}

/// A request's connection, by what it has in common with the request's file.
#[derive(Default)]
pub(crate) enum Source {
    SamePages(OwnedConnection),
    SameDatabase(OwnedConnection),
    SameSchema(OwnedConnection),
    #[default]
    New,
}

/// How a request has come by its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// Its database was open.
    FoundOpen,
    /// It got a connection that had the same schema.
    Reassigned,
    /// It has opened a new connection, which parses the schema.
    Opened,
}

impl Lineage {
    /// Returns `None` if the entry does not say.
    pub(crate) fn of(entry: &StoredDatabase) -> Option<Lineage> {
        if entry.schema_generation == 0 {
            return None;
        }
        Some(Lineage {
            page_set: entry.page_set,
            schema_generation: entry.schema_generation,
        })
    }
}

impl IdleConnection {
    /// Notes that the connection has pages of this generation, which may never be stored.
    pub(crate) fn note_unstored(&mut self, generation: u64) {
        self.generation = generation;
        self.lineage = None;
    }

    /// Returns the memory that counts towards the pool's limit, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let schema = self.assignment.schema.as_ref();
        let sqlite_bytes = usize::try_from(self.held_bytes).unwrap_or(0);
        sqlite_bytes + schema.map_or(0, SchemaPages::size_bytes)
    }

    pub(super) fn has_schema(&self, schema: &SchemaPages) -> bool {
        self.assignment.schema.as_ref() == Some(schema)
    }

    pub(super) fn check_out(self, source: fn(OwnedConnection) -> Source) -> Checkout {
        Checkout {
            source: source(self.connection),
            assignment: self.assignment,
            held_bytes: self.held_bytes,
        }
    }
}

impl Source {
    pub(crate) fn opening(&self) -> Opening {
        match self {
            Source::SamePages(_) | Source::SameDatabase(_) => Opening::FoundOpen,
            Source::SameSchema(_) => Opening::Reassigned,
            Source::New => Opening::Opened,
        }
    }

    /// Returns a connection to the running request's database, which has this entry.
    pub(crate) fn connect(
        self,
        entry: &StoredDatabase,
        limits: &SqlLimits,
    ) -> rusqlite::Result<OwnedConnection> {
        let page_bytes = entry.page_bytes as usize;
        let open = || connection::open(page_bytes, Purpose::Requests, limits);
        let reused = match self {
            Source::SamePages(kept) => Ok(kept),
            Source::SameDatabase(kept) => connection::drop_pages(&kept).map(|()| kept),
            Source::SameSchema(kept) => {
                connection::keep_only_schema(&kept, page_bytes, limits).map(|()| kept)
            }
            Source::New => return open(),
        };

        // If that has failed for a lasting reason, the new connection reports it.
        reused.or_else(|_| open())
    }
}
