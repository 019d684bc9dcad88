//! Statistics of a shard's databases.

/// Counters since [`Databases::new`](crate::Databases::new), and the number and size of the
/// databases that are open now. Work is counted when it is evaluated, even if it is never
/// committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Number of open databases in the pool, which others may share.
    pub open: usize,
    /// Their memory, in bytes.
    pub open_bytes: usize,
    /// Number of requests that had to open their database, because it was closed or outdated.
    pub opened: u64,
    /// Number of requests whose database was already open.
    pub found_open: u64,
    /// Number of requests that got a connection with the same schema, instead of opening one.
    pub reassigned: u64,
    /// Number of pages that statements and upgrades wrote or removed.
    pub pages_written: u64,
    /// Number of successful upgrades to a schema's version, except those for queries.
    pub upgrades: u64,
    /// Number of failed upgrades, including those for queries.
    pub failed_upgrades: u64,
}
