//! SQL's part in a node.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_diagnosis::{Access, Monitor};
use cirrus_evaluator::{Answer, DatabaseEngine, Feature, NodeContext, ShardFeature, hot_names};
use cirrus_kv::describe;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Caller, Command, Query, query, query_result, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{SqlQueryStreamRequest, SqlQueryStreamResponse};
use cirrus_replication::Shard;
use cirrus_sql::text::is_query;
use cirrus_sql::{ConnectionPool, Visibility};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::databases::{self, Schemas, SharedPool, SqlCommands};
use crate::reads::{QueryStream, SqlReads};
use crate::shard::ShardSql;
use crate::transactions::{CopyContext, Gate, LargeChanges, SqlConnections};

/// The databases on a node.
pub struct SqlFeature {
    node: NodeContext,
    limits: SqlLimits,
    pool: Arc<ConnectionPool>,
    erasure_ended: Arc<Notify>,
    reads: SqlReads,
    large_changes: Arc<LargeChanges>,
    connections: Arc<SqlConnections>,
}

impl SqlFeature {
    /// Checks the limits, and describes the metrics. The node's catalog must have
    /// [`SqliteSchemas`](crate::SqliteSchemas) as its engine.
    ///
    /// # Errors
    /// INVALID_FIELD for impossible limits, INTERNAL if SQLite cannot be used.
    pub fn new(node: &NodeContext, limits: SqlLimits) -> Result<Arc<SqlFeature>, Failure> {
        // Report impossible limits or an unusable SQLite before any shard starts.
        cirrus_sql::Databases::new(limits)?;
        databases::describe();

        let pool = Arc::new(ConnectionPool::new(&limits));
        let large_changes = LargeChanges::new(CopyContext::new(limits, node, pool.clone()));
        let readers_pool = SharedPool {
            pool: pool.clone(),
            visibility: Visibility::Snapshot,
        };
        Ok(Arc::new(SqlFeature {
            node: node.clone(),
            limits,
            pool,
            erasure_ended: Arc::default(),
            reads: SqlReads::new(limits, node, readers_pool, large_changes.clone()),
            connections: SqlConnections::new(&large_changes),
            large_changes,
        }))
    }

    /// Returns the limits on databases, and on requests to them.
    pub fn limits(&self) -> &SqlLimits {
        &self.limits
    }

    /// After each erasure, closes the open databases and the erased users' connections, which
    /// may hold their data unencrypted. Never returns.
    pub async fn forget_erased_users(self: Arc<Self>) {
        let mut erasures = self.node.erasures();
        let at_each_start = async {
            loop {
                erasures.changed().await;
                self.connections.forget_erased(&erasures).await;
            }
        };
        // Requests that were under way may have opened the user's databases again.
        let at_each_end = async {
            loop {
                self.erasure_ended.notified().await;
                self.connections.close_idle();
            }
        };
        tokio::join!(at_each_start, at_each_end);
    }

    /// Runs a query on this node's current replica, and passes the results to `visit` until it
    /// returns `Break`. Blocks the calling thread. Another thread can stop the query by setting
    /// `killed`.
    ///
    /// # Errors
    /// The query's own errors, possibly after some parts were visited.
    pub fn stream_query(
        &self,
        shard: &Shard,
        caller: &Caller,
        request: &SqlQueryStreamRequest,
        killed: &AtomicBool,
        visit: &mut dyn FnMut(SqlQueryStreamResponse) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        let monitor = self.node.quarantine.monitor();
        if monitor.is_observed() {
            let scope = cirrus_kv::Scope::Database(request.database.as_ref());
            hot_names::count(monitor, scope, Access::Read);
        }

        let stream = QueryStream {
            catalog: &self.node.catalog,
            limits: &self.limits,
            pool: &self.shared_pool(Visibility::Snapshot),
            large_changes: &self.large_changes,
            shard,
            caller,
            request,
            killed,
        };
        stream.run(visit)
    }

    fn shared_pool(&self, visibility: Visibility) -> SharedPool {
        SharedPool {
            pool: self.pool.clone(),
            visibility,
        }
    }

    fn new_databases(&self, visibility: Visibility) -> SqlCommands {
        let schemas = Schemas::Catalog(self.node.catalog.clone());
        SqlCommands::new(self.shared_pool(visibility), self.limits, schemas)
    }
}

impl Feature for SqlFeature {
    fn for_shard(&self, shard_id: u32) -> Box<dyn ShardFeature> {
        let gate = Gate::new(shard_id, &self.large_changes, &self.node);
        Box::new(ShardSql {
            node: self.node.clone(),
            sql: self.new_databases(Visibility::Newest).with_gate(gate),
            erasure_ended: self.erasure_ended.clone(),
        })
    }

    fn databases_for_reads(&self) -> Option<Box<dyn DatabaseEngine>> {
        Some(Box::new(self.new_databases(Visibility::Snapshot)))
    }

    fn answer<'a>(
        &'a self,
        shard: &'a Shard,
        query: &'a Query,
        deadline: Instant,
    ) -> Option<Answer<'a, query_result::Kind>> {
        match query.kind.as_ref()? {
            query::Kind::SqlQuery(_)
            | query::Kind::SqlDescribe(_)
            | query::Kind::SqlList(_)
            | query::Kind::SqlQueryAll(_)
            | query::Kind::SqlTryUpgrade(_) => {
                Some(Box::pin(self.reads.run(shard, query, deadline)))
            }
            _ => None,
        }
    }

    fn serve<'a>(
        &'a self,
        shard: &'a Arc<Shard>,
        command: &'a Arc<Command>,
        deadline: Instant,
    ) -> Option<Answer<'a, reply::Kind>> {
        match command.kind.as_ref()? {
            Kind::SqlRun(_) | Kind::SqlOneShotBatch(_) => {
                Some(self.connections.run(shard, command, deadline))
            }
            _ => None,
        }
    }

    fn count_for_top(&self, monitor: &Monitor, command: &Command) -> bool {
        let Some(Kind::SqlRun(request)) = &command.kind else {
            return false;
        };
        let access = match &request.action {
            Some(Action::Statement(statement)) if !is_query(&statement.sql) => Access::Write,
            _ => Access::Read,
        };
        hot_names::count(monitor, describe(command).scope(), access);
        true
    }
}
