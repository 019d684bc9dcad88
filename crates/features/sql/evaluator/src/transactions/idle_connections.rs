//! The node's pool of connections to SQLite, as private copies use it.

use std::sync::Arc;

use cirrus_platform::threads;
use cirrus_sql::{ConnectionPool, IdleConnection, Opening, PoolUsage, PrivateCopy};

use crate::databases::metrics::PoolMeters;

/// The connections that earlier requests have left for later ones.
pub(crate) struct IdleConnections {
    pub(crate) pool: Arc<ConnectionPool>,
    meters: PoolMeters,
}

impl IdleConnections {
    pub(crate) fn new(pool: Arc<ConnectionPool>) -> IdleConnections {
        IdleConnections {
            pool,
            meters: PoolMeters::new(),
        }
    }

    /// Gives a new copy a connection, if one suits its database. Blocks.
    pub(super) fn lend_to(&self, copy: &mut PrivateCopy) {
        let counter = match copy.borrow_connection(&self.pool) {
            Opening::FoundOpen => &self.meters.found_open,
            Opening::Reassigned => &self.meters.reassigned,
            Opening::Opened => &self.meters.opened,
        };
        counter.increment(1);
    }

    /// Keeps what [`PrivateCopy::take_idle_connection`] has returned.
    pub(super) fn keep(&self, idle: Option<IdleConnection>) {
        if let Some(idle) = idle {
            self.pool.keep(idle);
            self.meters.report(self.pool.usage());
        }
    }

    /// Keeps the connection of a copy of which nothing will be stored, unless it has written pages.
    pub(super) fn keep_if_unchanged(&self, copy: &mut PrivateCopy) {
        if !copy.has_written() {
            self.keep(copy.take_idle_connection());
        }
    }

    /// Closes all connections, on another thread, since there may be thousands.
    pub(super) fn discard_all(&self) {
        let pool = self.pool.clone();
        drop(threads::spawn_blocking(move || pool.clear()));
        self.meters.report(PoolUsage::default());
    }
}
