//! Runs queries on databases, outside the shard's executor and on any replica. Each query sees a
//! consistent snapshot of the state.
//!
//! Databases stay open in the node's pool. Each has a generation: a random number that
//! changes whenever one of the database's pages changes. A query uses the pages of an open database
//! only if the stored one has the same generation, so it never sees outdated data, or the data of
//! another shard. If only rows have changed, it drops these pages and keeps the connection.

mod fleet;
mod streams;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_evaluator::{Claim, KillOnDrop, NodeContext, ReadPool};
use cirrus_kv::users::UserView;
use cirrus_kv::{ShardHead, View, named_database};
use cirrus_proto::internal::v1::{
    Query, SqlShardList, SqlShardListResult, SqlTryUpgrade, query, query_result,
};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{ReadConsistency, SlotRange, SqlDatabase, SqlQueryResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::{Code, Leak, Suspect};
use cirrus_replication::{Shard, ShardClock, SnapshotView};
use cirrus_sql::{Databases, ListFilter, Request, Staging, Visibility};
use tokio::time::Instant;

pub(crate) use self::streams::QueryStream;
use crate::context::SqlContext;
use crate::databases::messages::{database_id, database_message, results, statements};
use crate::databases::metrics::{RequestKind, SqlMeters};
use crate::databases::{SharedPool, schema_of};

/// Answers reads of databases from this node's replicas.
pub(crate) struct SqlReads {
    context: Arc<SqlContext>,
    pool: ReadPool<Reader>,
}

/// What runs one query at a time.
struct Reader {
    connections: SharedPool,
    databases: Databases,
    meters: SqlMeters,
}

impl Leak for Reader {
    fn leak(&mut self) {
        let fresh = self
            .connections
            .databases(*self.databases.limits())
            .expect("these limits have worked before");
        std::mem::forget(std::mem::replace(&mut self.databases, fresh));
        self.meters.forget_databases();
    }
}

impl SqlReads {
    pub(crate) fn new(context: &Arc<SqlContext>) -> Self {
        SqlReads {
            context: context.clone(),
            pool: ReadPool::new("query"),
        }
    }

    /// Answers an SQL query from this node's newest state. Waits for its turn until the deadline.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED; the query's own errors.
    pub(crate) async fn run(
        &self,
        shard: &Shard,
        query: &Query,
        deadline: Instant,
    ) -> Result<query_result::Kind, Failure> {
        if let Some(query::Kind::SqlTryUpgrade(trial)) = &query.kind {
            return self.try_upgrade(shard, trial).await;
        }

        let mut staging = staging_for_reads(shard, query.consistency());
        loop {
            if let SqlAttempt::Done(result) = self.read(shard, query, staging, deadline).await? {
                return Ok(result);
            }

            // The database's upgrade must be stored first. If that is impossible, the next attempt
            // does without.
            let is_stored = self.await_upgrade(shard, query, deadline).await?;
            if !is_stored {
                staging = Staging::Nothing;
            }
        }
    }

    /// Tries an upgrade on a private copy, on another thread. Stores nothing.
    async fn try_upgrade(
        &self,
        shard: &Shard,
        trial: &SqlTryUpgrade,
    ) -> Result<query_result::Kind, Failure> {
        let trial = trial.clone();
        let limits = self.context.limits;
        let state = shard.state().clone();
        let now_ms = shard.clock().now().now_ms;
        let quarantine = self.context.node.quarantine.clone();
        let task = cirrus_platform::threads::spawn_blocking(move || {
            quarantine.run(&Suspect::definition(&trial.schema), || {
                fleet::try_upgrade(&trial, &state, limits, now_ms)
            })?
        });

        let report = task.await.map_err(Failure::internal)??;
        Ok(query_result::Kind::SqlTryUpgrade(Box::new(report)))
    }

    /// Waits for the upgrade of a query's database. Returns false if it cannot be stored.
    async fn await_upgrade(
        &self,
        shard: &Shard,
        query: &Query,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let Some(query::Kind::SqlQuery(request)) = &query.kind else {
            return Err(Failure::bug("only a query waits for an upgrade"));
        };
        let id = database_id(named_database(request.database.as_ref())?);

        let upgrade = self
            .context
            .upgrade_for_reader(shard.id(), &id, query.principal());
        tokio::time::timeout_at(deadline, upgrade)
            .await
            .map_err(|_| {
                Failure::new(
                    Reason::DatabaseBusy,
                    "the database is being upgraded to a new schema version; retry shortly",
                )
            })?
    }

    /// Makes one attempt at a query, on a thread of the pool.
    async fn read(
        &self,
        shard: &Shard,
        query: &Query,
        staging: Staging,
        deadline: Instant,
    ) -> Result<SqlAttempt<query_result::Kind>, Failure> {
        let context = self.context.clone();
        let clock = shard.clock().clone();

        // If this future is dropped, the query stops.
        let guard = KillOnDrop::default();
        let killed = guard.flag();

        let make = || {
            let connections = self.context.shared_pool(Visibility::Snapshot);
            Ok(Reader {
                databases: connections.databases(self.context.limits)?,
                connections,
                meters: SqlMeters::new(),
            })
        };

        let user = Claim::of_query(query).user();
        let query = query.clone();
        let read = move |reader: &mut Reader, view: &SnapshotView<'_>| {
            let node = &context.node;
            let claim = Claim::of_query(&query);
            node.shares.check_debt(claim)?;
            let query = query.kind.as_ref().ok_or_else(Failure::unknown_kind)?;

            let kind = request_kind(query);
            let began = Instant::now();
            let run = |reader: &mut Reader| {
                answer(
                    &mut reader.databases,
                    node,
                    &clock,
                    staging,
                    view,
                    query,
                    &killed,
                )
            };
            let outcome = node.shares.measure(claim, || match code_of(query) {
                Some(code) => node
                    .quarantine
                    .run_with(&claim.suspect(code), reader, run)?,
                None => run(reader),
            });
            let outcome = SqlAttempt::of(outcome, &mut reader.databases);

            // An attempt that needs an upgrade is repeated, and only the repetition counts in the
            // metrics.
            if !matches!(outcome, Ok(SqlAttempt::NeedsUpgrade)) {
                reader.meters.record(kind, began.elapsed(), &outcome, 0);
            }
            reader.meters.follow(&reader.databases);
            outcome
        };
        let attempt = self.pool.run(shard, user, deadline, make, read).await?;
        if let SqlAttempt::Done(query_result::Kind::SqlQueryAll(page)) = &attempt {
            fleet::check_undamaged(page, shard)?;
        }
        Ok(attempt)
    }
}

/// How one attempt at a SQL query ends.
enum SqlAttempt<T> {
    Done(T),
    /// Its database's upgrade must be stored first.
    NeedsUpgrade,
}

impl<T> SqlAttempt<T> {
    /// Takes the result of the last request to these databases.
    fn of(result: Result<T, Failure>, databases: &mut Databases) -> Result<Self, Failure> {
        match databases.take_needed_staging() {
            Staging::Upgrade => Ok(SqlAttempt::NeedsUpgrade),
            Staging::Nothing | Staging::Request => result.map(SqlAttempt::Done),
        }
    }
}

/// Decides whether a read of an outdated database may wait for its upgrade to be stored
/// (`Staging::Upgrade`), so that not every query repeats the upgrade. Only reads on the leader do
/// so, and no stale ones, since those must not need a quorum.
fn staging_for_reads(shard: &Shard, consistency: ReadConsistency) -> Staging {
    if consistency != ReadConsistency::Stale && shard.leads() {
        Staging::Upgrade
    } else {
        Staging::Nothing
    }
}

/// Visits the pages of a database in this node's current replica; see [`cirrus_sql::export`].
/// Blocks the calling thread.
///
/// # Errors
/// DATABASE_NOT_FOUND, DATABASE_BUSY.
pub fn export_database(
    shard: &Shard,
    database: &SqlDatabase,
    limits: &SqlLimits,
    visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<(), Failure> {
    let pinned = shard.state().pin();
    let view = SnapshotView::new(shard.state(), &pinned);
    check_user(shard, &database.user)?;
    cirrus_sql::export(&view, &database_id(database), limits, visit)
}

/// Checks that no split has given the user's databases to another shard. Call this after taking a
/// snapshot.
///
/// # Errors
/// NO_LEADER.
pub fn check_user(shard: &Shard, user: &[u8]) -> Result<(), Failure> {
    match shard.own_slots()? {
        Some(own_slots) => own_slots.check([SlotRange::of_user(user)]),
        None => Ok(()),
    }
}

/// Describes the user's code that a query runs, for the quarantine. Returns `None` if the query
/// opens no database, and so needs no quarantine.
fn code_of(query: &query::Kind) -> Option<Code<'_>> {
    match query {
        query::Kind::SqlList(_) => None,
        query::Kind::SqlQuery(request) => Some(Code::Sql(&request.statements)),
        _ => Some(Code::Sql(&[])),
    }
}

/// Returns the kind of a query, for the metrics.
fn request_kind(query: &query::Kind) -> RequestKind {
    match query {
        query::Kind::SqlQuery(_) => RequestKind::Query,
        query::Kind::SqlDescribe(_) => RequestKind::Describe,
        query::Kind::SqlQueryAll(_) => RequestKind::Fleet,
        _ => RequestKind::List,
    }
}

/// Answers a query of any kind that reads databases, from this view of the state.
fn answer(
    databases: &mut Databases,
    node: &NodeContext,
    clock: &ShardClock,
    staging: Staging,
    view: &dyn View,
    query: &query::Kind,
    killed: &AtomicBool,
) -> Result<query_result::Kind, Failure> {
    match query {
        query::Kind::SqlQuery(request) => {
            let id = database_id(named_database(request.database.as_ref())?);
            let statements = statements(&request.statements, false)?;
            let head = clock.head_now(view)?;
            let catalog = node.required_catalog(&head)?;
            let schema = schema_of(&catalog, &id.dbname)?;
            let request = Request {
                schema: schema.as_deref(),
                staging,
                killed,
                ..Request::new(&id, &statements)
            };
            let found = databases.query(view, head.clock_ms, request)?;
            Ok(query_result::Kind::SqlQuery(SqlQueryResponse {
                results: results(found),
                reads_time: databases.has_read_time(),
            }))
        }
        query::Kind::SqlDescribe(request) => {
            let id = database_id(named_database(request.database.as_ref())?);
            let description = databases.describe(view, &id)?;
            Ok(query_result::Kind::SqlDescribe(Box::new(description)))
        }
        query::Kind::SqlList(request) => Ok(query_result::Kind::SqlList(list(
            view,
            request,
            databases.limits(),
        )?)),
        query::Kind::SqlQueryAll(page) => fleet::query_page(
            page,
            view,
            &clock.head_now(view)?,
            node,
            *databases.limits(),
            killed,
        )
        .map(query_result::Kind::SqlQueryAll),
        _ => Err(Failure::bug("the query reads no database")),
    }
}

fn list(
    view: &dyn View,
    list: &SqlShardList,
    limits: &SqlLimits,
) -> Result<SqlShardListResult, Failure> {
    let filter = match &list.request {
        Some(request) => ListFilter {
            dbfile: request.dbfile,
            user_prefix: request.user_prefix.clone(),
            dbname: request.dbname.clone(),
            slots: list.slots,
        },
        None => ListFilter::default(),
    };

    let after = list.after.as_ref().map(database_id);
    let view = UserView::new(view, &ShardHead::load(view)?, &list.user);
    let page = cirrus_sql::list(
        &view,
        &filter,
        after.as_ref(),
        list.count_max as usize,
        limits,
    )?;
    Ok(SqlShardListResult {
        databases: page.databases,
        next_after: page.next.as_ref().map(database_message),
    })
}
