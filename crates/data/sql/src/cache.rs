//! Keeps databases open between requests.
//!
//! | since the connection's last request | the next one |
//! | --- | --- |
//! | no page has changed | uses it as it is |
//! | others have changed rows | drops its pages, and keeps its schema and its statements |
//! | anything else has happened | opens a new one |

use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::limits::SqlLimits;
use hashlink::LinkedHashMap;

use crate::DatabaseId;
use crate::sqlite::connection::{self, OwnedConnection, Purpose};

/// An open database.
pub(crate) struct Open {
    pub(crate) connection: OwnedConnection,
    /// The generation of the pages in the connection's memory. Every change to the stored pages
    /// gives the database a new generation. These pages may only be used while the two generations
    /// are equal. They differ after an abandoned transaction, another connection's writes, or an
    /// import.
    pub(crate) generation: u64,
    /// `None` if the connection is only good for its own generation. That is so while its pages may
    /// yet be abandoned: virtual tables remember settings, and only notice later changes of them.
    pub(crate) lineage: Option<Lineage>,
    /// Memory that SQLite uses for the database, in bytes.
    pub(crate) held_bytes: i64,
}

/// Names the states of a database between which only rows have changed. A restore, an import and
/// any change of the schema begin another one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lineage {
    page_set: u64,
    schema_generation: u64,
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

impl Open {
    /// Whether the connection can serve its database, now that this is the database's entry.
    pub(crate) fn suits(&self, entry: &StoredDatabase) -> bool {
        let has_same_lineage = self.lineage.is_some() && self.lineage == Lineage::of(entry);
        self.generation == entry.generation || has_same_lineage
    }
}

/// Returns a connection to the running request's database, which has this entry: the cached one if
/// there is one, and otherwise a new one.
pub(crate) fn connect(
    cached: Option<Open>,
    entry: &StoredDatabase,
    limits: &SqlLimits,
) -> rusqlite::Result<OwnedConnection> {
    if let Some(open) = cached {
        debug_assert!(open.suits(entry), "a cache only gives out what suits");
        if open.generation == entry.generation {
            return Ok(open.connection);
        }

        // If this fails for a lasting reason, the new connection reports it.
        let dropped = connection::drop_pages(&open.connection);
        if dropped.is_ok() {
            return Ok(open.connection);
        }
    }
    connection::open(entry.page_bytes as usize, Purpose::Requests, limits)
}

/// The open databases. Their number and their memory are limited.
pub(crate) struct OpenDatabases {
    /// The open databases, the least recently used first.
    open: LinkedHashMap<DatabaseId, Open>,
    held_bytes: i64,
    count_max: usize,
    bytes_max: i64,
}

impl OpenDatabases {
    pub(crate) fn new(count_max: usize, bytes_max: usize) -> Self {
        let bytes_max = i64::try_from(bytes_max).unwrap_or(i64::MAX);
        OpenDatabases {
            open: LinkedHashMap::new(),
            held_bytes: 0,
            count_max,
            bytes_max,
        }
    }

    /// Removes a database from the cache, and returns it if it suits this entry. Otherwise closes
    /// it.
    pub(crate) fn take(&mut self, id: &DatabaseId, entry: &StoredDatabase) -> Option<Open> {
        let open = self.open.remove(id)?;
        self.held_bytes -= open.held_bytes;
        open.suits(entry).then_some(open)
    }

    /// Notes that this entry is stored for good. If the database's connection has its pages, they
    /// were not abandoned.
    pub(crate) fn note_stored(&mut self, id: &DatabaseId, entry: &StoredDatabase) {
        if let Some(open) = self.open.get_mut(id)
            && open.generation == entry.generation
        {
            open.lineage = Lineage::of(entry);
        }
    }

    /// Keeps a database open. If the open databases then exceed a limit, closes the least recently
    /// used ones.
    pub(crate) fn put(&mut self, id: &DatabaseId, database: Open) {
        self.held_bytes += database.held_bytes;
        if let Some(older) = self.open.insert(id.clone(), database) {
            self.held_bytes -= older.held_bytes;
        }
        while self.open.len() > self.count_max || self.held_bytes > self.bytes_max {
            let Some((_, closed)) = self.open.pop_front() else {
                break;
            };
            self.held_bytes -= closed.held_bytes;
        }
    }

    /// Closes a database.
    pub(crate) fn close(&mut self, id: &DatabaseId) {
        if let Some(closed) = self.open.remove(id) {
            self.held_bytes -= closed.held_bytes;
        }
    }

    pub(crate) fn clear(&mut self) {
        self.open.clear();
        self.held_bytes = 0;
    }

    pub(crate) fn count(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn held_bytes(&self) -> usize {
        usize::try_from(self.held_bytes).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(generation: u64, held_bytes: i64) -> Open {
        Open {
            connection: rusqlite::Connection::open_in_memory().unwrap().into(),
            generation,
            lineage: None,
            held_bytes,
        }
    }

    fn entry(generation: u64) -> StoredDatabase {
        StoredDatabase {
            generation,
            ..StoredDatabase::default()
        }
    }

    fn id(number: u32) -> DatabaseId {
        DatabaseId::new(number, "u", "d")
    }

    #[test]
    fn the_least_lately_used_are_closed() {
        crate::initialize().unwrap();
        let mut databases = OpenDatabases::new(8, 1000);
        for number in 0..8 {
            databases.put(&id(number), open(1, 10));
        }
        let used = databases.take(&id(0), &entry(1)).unwrap();
        databases.put(&id(0), used);
        databases.put(&id(8), open(1, 10));
        assert_eq!((databases.count(), databases.held_bytes()), (8, 80));
        assert!(databases.take(&id(1), &entry(1)).is_none());
        assert!(
            databases.take(&id(0), &entry(1)).is_some()
                && databases.take(&id(2), &entry(1)).is_some()
        );

        databases.put(&id(9), open(1, 990));
        assert_eq!(
            (databases.count(), databases.held_bytes()),
            (2, 1000),
            "only as many are closed as it takes"
        );
        databases.put(&id(10), open(1, 1001));
        assert_eq!(
            (databases.count(), databases.held_bytes()),
            (0, 0),
            "one that holds too much is not kept"
        );
    }

    #[test]
    fn another_generation_is_closed() {
        crate::initialize().unwrap();
        let mut databases = OpenDatabases::new(8, 1000);
        databases.put(&id(0), open(1, 10));
        databases.put(&id(0), open(2, 20));
        assert_eq!(databases.held_bytes(), 20);
        assert!(databases.take(&id(0), &entry(1)).is_none());
        assert_eq!((databases.count(), databases.held_bytes()), (0, 0));
    }
}
