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
use cirrus_sql::Visibility;
use cirrus_sql::text::is_query;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::context::SqlContext;
use crate::databases::{self, Schemas, SqlCommands};
use crate::reads::{QueryStream, SqlReads};
use crate::shard::ShardSql;
use crate::transactions::{Gate, SqlConnections};

/// The databases on a node.
pub struct SqlFeature {
    context: Arc<SqlContext>,
    erasure_ended: Arc<Notify>,
    reads: SqlReads,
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

        let context = SqlContext::new(node, limits);
        Ok(Arc::new(SqlFeature {
            erasure_ended: Arc::default(),
            reads: SqlReads::new(&context),
            connections: SqlConnections::new(&context),
            context,
        }))
    }

    /// Returns the limits on databases, and on requests to them.
    pub fn limits(&self) -> &SqlLimits {
        &self.context.limits
    }

    /// After each erasure, closes the open databases and the erased users' connections, which
    /// may hold their data unencrypted. Never returns.
    pub async fn forget_erased_users(self: Arc<Self>) {
        let mut erasures = self.context.node.erasures();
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
        let monitor = self.context.node.quarantine.monitor();
        if monitor.is_observed() {
            let scope = cirrus_kv::Scope::Database(request.database.as_ref());
            hot_names::count(monitor, scope, Access::Read);
        }

        let stream = QueryStream {
            context: &self.context,
            shard,
            caller,
            request,
            killed,
        };
        stream.run(visit)
    }

    fn new_databases(&self, visibility: Visibility) -> SqlCommands {
        let schemas = Schemas::Catalog(self.context.node.catalog.clone());
        SqlCommands::new(
            self.context.shared_pool(visibility),
            self.context.limits,
            schemas,
        )
    }
}

impl Feature for SqlFeature {
    fn for_shard(&self, shard_id: u32) -> Box<dyn ShardFeature> {
        let gate = Gate::new(shard_id, &self.context);
        Box::new(ShardSql {
            node: self.context.node.clone(),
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
            Kind::SqlRun(request) => {
                let answer = self
                    .connections
                    .run_request(shard, command, request, deadline);
                Some(Box::pin(answer))
            }
            Kind::SqlOneShotBatch(batch) => {
                let answer = self.connections.run_batch(shard, command, batch, deadline);
                Some(Box::pin(answer))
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
