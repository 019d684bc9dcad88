//! The node's pool of connections to SQLite for private copies, with its metrics.

use std::sync::Arc;

use cirrus_platform::threads;
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::{ConnectionPool, IdleConnection, PoolUsage, PrivateCopy};
use metrics::{Counter, Gauge};

/// The value of the label `shard`, which names the owner of open databases.
const OWNER: &str = "connections";

/// The connections that private copies have left for later ones.
pub(super) struct IdleConnections {
    pool: Arc<ConnectionPool>,
    opened: Counter,
    found_open: Counter,
    open: Gauge,
    open_bytes: Gauge,
}

impl IdleConnections {
    pub(super) fn new(limits: &SqlLimits) -> IdleConnections {
        IdleConnections {
            pool: Arc::new(ConnectionPool::new(limits)),
            opened: metrics::counter!("cirrus_sql_opens_total", "database" => "opened"),
            found_open: metrics::counter!("cirrus_sql_opens_total", "database" => "found_open"),
            open: metrics::gauge!("cirrus_sql_open_databases", "shard" => OWNER),
            open_bytes: metrics::gauge!("cirrus_sql_open_bytes", "shard" => OWNER),
        }
    }

    /// Gives a new copy a connection, if there is one for its database.
    pub(super) fn lend_to(&self, copy: &mut PrivateCopy) {
        let was_open = copy.borrow_connection(&self.pool);
        if was_open {
            self.found_open.increment(1);
        } else {
            self.opened.increment(1);
        }
    }

    /// Keeps what [`PrivateCopy::take_idle_connection`] has returned.
    pub(super) fn keep(&self, idle: Option<IdleConnection>) {
        if let Some(idle) = idle {
            let usage = self.pool.keep(idle);
            self.report(usage);
        }
    }

    /// Keeps the connection of a copy of which nothing will be stored, unless it has written pages.
    pub(super) fn keep_if_unchanged(&self, copy: &mut PrivateCopy) {
        if !copy.has_written() {
            self.keep(copy.take_idle_connection());
        }
    }

    /// Closes all connections, on another thread, since there may be a thousand.
    pub(super) fn discard_all(&self) {
        let pool = self.pool.clone();
        drop(threads::spawn_blocking(move || pool.clear()));
        self.report(PoolUsage::default());
    }

    fn report(&self, usage: PoolUsage) {
        self.open.set(usage.connections as f64);
        self.open_bytes.set(usage.bytes as f64);
    }
}
