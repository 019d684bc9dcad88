//! What all SQL on a node shares.

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_evaluator::{NodeContext, ReadPool};
use cirrus_limiter::Limiter;
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::{ConnectionPool, Visibility};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::databases::SharedPool;
use crate::transactions::{IdleConnections, RunningUpgrade, Upgrade};

/// Statements may take seconds, and a few of those must not keep the short ones waiting.
const THREADS_PER_CORE: usize = 8;
/// Maximum number of large upgrades that run at once. Each may hold its database several times in
/// memory.
const UPGRADES_MAX: usize = 4;

/// The limits and the resources of a node's executors, readers and private copies.
pub(crate) struct SqlContext {
    pub(crate) node: NodeContext,
    pub(crate) limits: SqlLimits,
    pub(crate) idle_connections: IdleConnections,
    /// Counts private copies.
    pub(crate) copies: Limiter,
    /// Counts their bytes.
    pub(crate) memory: Limiter,
    /// Runs their statements.
    pub(crate) pool: ReadPool<()>,
    pub(crate) running_upgrades: Mutex<BTreeMap<Upgrade, RunningUpgrade>>,
    pub(crate) upgrade_permits: Semaphore,
}

impl SqlContext {
    pub(crate) fn new(node: &NodeContext, limits: SqlLimits) -> Arc<Self> {
        Arc::new(SqlContext {
            node: node.clone(),
            limits,
            idle_connections: IdleConnections::new(Arc::new(ConnectionPool::new(&limits))),
            copies: Limiter::new("SQL transactions", limits.transactions),
            memory: Limiter::of_reserved_bytes(
                "sql_transactions",
                "bytes in SQL transactions",
                memory_capacity_bytes(&limits),
            ),
            pool: ReadPool::with_size("statement", THREADS_PER_CORE),
            running_upgrades: Mutex::default(),
            upgrade_permits: Semaphore::new(UPGRADES_MAX),
        })
    }

    /// Returns the node's connections to SQLite, for an executor or a reader.
    pub(crate) fn shared_pool(&self, visibility: Visibility) -> SharedPool {
        SharedPool {
            pool: self.idle_connections.pool.clone(),
            visibility,
        }
    }
}

/// Returns how much memory all private copies may take. That is the configured amount, or more if
/// needed, so that other users keep three quarters of it while one user has the largest change.
fn memory_capacity_bytes(limits: &SqlLimits) -> usize {
    let largest_copy_bytes =
        limits.file_bytes() + limits.scaled_to(limits.database_bytes).memory_bytes;
    let bytes_for_others = limits.transaction_bytes / 4 * 3;
    limits
        .transaction_bytes
        .max(largest_copy_bytes + bytes_for_others)
}
