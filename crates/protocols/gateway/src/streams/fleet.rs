//! `Sql.QueryAll`: asks several shards at once for pages of results, and passes the rows on or sums
//! them up.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Resource, needs};
use cirrus_evaluator::KillOnDrop;
use cirrus_evaluator::databases::{result_sets, results, statements};
use cirrus_limiter::Permit;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{
    Caller, Query, SqlListRange, SqlShardQuery, SqlShardQueryResult, SqlUserResult, query,
    query_result,
};
use cirrus_proto::v1::{
    SlotRange, SqlCell, SqlColumn, SqlQueryAllRequest, SqlQueryAllResponse, SqlResult, sql_cell,
};
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_routing::ClusterView;
use cirrus_sql::{DatabaseId, Statement, Summary};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::column_sample::{ColumnSample, are_alike};
use super::{Messages, Stopping, messages_of};
use crate::context::RequestContext;
use crate::metering::Meter;
use crate::shards::{Shards, check_consistency, mismatched_reply};

/// Number of shards that are asked at once, for each node.
const PAGES_PER_NODE: usize = 2;
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100)).without_margin();

struct FleetQuery {
    cluster: Arc<ClusterView>,
    shards: Arc<Shards>,
    caller: Caller,
    request: SqlQueryAllRequest,
    summary: Option<Statement>,
    messages: mpsc::Sender<Result<SqlQueryAllResponse, Failure>>,
}

pub(crate) fn start(
    cluster: &Arc<ClusterView>,
    shards: &Arc<Shards>,
    stopping: &Stopping,
    permit: Permit,
    context: &RequestContext,
    mut request: SqlQueryAllRequest,
) -> Result<Messages<SqlQueryAllResponse>, Failure> {
    shards.rights().check(&context.caller, |check| {
        needs::of_sql_query(Resource::Databases(Some(&request.dbname)), check)
    })?;
    cluster.check_feature_level(feature_level::TRANSACTIONS)?;
    check_consistency(request.consistency)?;
    DatabaseId::new(request.dbfile, "user", request.dbname.clone()).check(cluster.sql_limits())?;
    cirrus_kv::statements(request.statement.as_slice(), &shards.limits())?;
    let summary = statements(request.summary.take().as_slice(), false)?.pop();
    let (messages, stream) = mpsc::channel(1);
    let query = FleetQuery {
        cluster: cluster.clone(),
        shards: shards.clone(),
        caller: context.caller.clone(),
        request,
        summary,
        messages,
    };
    let stopping = stopping.clone();
    tokio::spawn(async move {
        let outcome = stopping.or(query.run()).await;
        drop(permit);
        if let Err(failure) = outcome {
            // If this fails, the client has left and needs no answer.
            let _ = query.messages.send(Err(failure)).await;
        }
    });
    Ok(messages_of(stream))
}

impl FleetQuery {
    async fn run(&self) -> Result<(), Failure> {
        let mut left = vec![(SlotRange::ALL, None)];
        let mut pages = FuturesUnordered::new();
        let mut columns = Vec::new();
        let mut table = None;
        let mut databases = 0;
        let mut done_slots = 0;
        let mut sample = ColumnSample::default();
        let at_once = PAGES_PER_NODE * self.cluster.members().len().max(1);
        loop {
            while pages.len() < at_once
                && let Some((range, after)) = left.pop()
            {
                let last = self
                    .shards
                    .router()
                    .shard_map()?
                    .find(range.first)
                    .1
                    .last
                    .min(range.last);
                left.extend((last < range.last).then(|| {
                    (
                        SlotRange {
                            first: last + 1,
                            ..range
                        },
                        Option::clone(&after),
                    )
                }));
                let slots = SlotRange { last, ..range };
                pages.push(async move {
                    (
                        slots,
                        after.clone(),
                        self.page(SqlListRange {
                            slots: Some(slots),
                            after,
                        })
                        .await,
                    )
                });
            }
            // Dropping the pages stops their queries.
            let next = tokio::select! {
                biased;
                () = self.messages.closed() => return Ok(()),
                next = pages.next() => next,
            };
            let Some((slots, after, page)) = next else {
                break;
            };
            let Some(SqlShardQueryResult {
                results,
                next_after,
            }) = page?
            else {
                left.push((slots, after));
                continue;
            };
            match next_after {
                Some(after) => left.push((slots, Some(after))),
                None => done_slots += slots.last + 1 - slots.first,
            }
            databases += results.len() as u64;
            let done_percent = done_slots * 100 / (SlotRange::ALL.last + 1);
            let progress = SqlQueryAllResponse {
                databases,
                done_percent,
                ..Default::default()
            };

            let will_fail = !self.request.skip_failures
                && results.iter().any(|result| result.failure.is_some());
            let is_last = will_fail || left.is_empty() && pages.is_empty();
            sample.push(results);
            if columns.is_empty() && !sample.is_full() && !is_last {
                self.send(progress).await?;
                continue;
            }

            let mut unsent_columns = Vec::new();
            if columns.is_empty() {
                columns = sample.usual_columns();
                unsent_columns.clone_from(&columns);
            }
            for results in sample.take_pages() {
                let mut message = progress.clone();
                message.columns.append(&mut unsent_columns);
                results
                    .into_iter()
                    .try_for_each(|result| self.add(result, &columns, &mut message))?;
                if let Some(summary) = self.summary.as_ref().filter(|_| !columns.is_empty()) {
                    table = Some(self.collect(table, summary.clone(), &mut message).await?);
                }
                self.send(message).await?;
            }
        }
        let (Some(table), Some(summary)) = (table, self.summary.clone()) else {
            let none = || {
                Failure::new(
                    Reason::DatabaseNotFound,
                    format!("no user has a database {:?}", self.request.dbname),
                )
            };
            return if databases == 0 { Err(none()) } else { Ok(()) };
        };
        let Some(SqlResult { columns, rows, .. }) = self.run_summary(table, summary).await? else {
            return Ok(());
        };
        self.send(SqlQueryAllResponse {
            columns,
            rows,
            failures: Vec::new(),
            databases,
            done_percent: 100,
        })
        .await
    }

    /// Returns `None` if the range's shard has been split. Waits out elections and the caller's
    /// debts.
    async fn page(&self, range: SqlListRange) -> Result<Option<SqlShardQueryResult>, Failure> {
        let router = self.shards.router();
        let slots = range.slots.unwrap_or_default();
        let page = Box::new(SqlShardQuery {
            request: Some(self.request.clone()),
            range: Some(range),
        });
        let query = Query::of(
            &self.caller,
            query::Kind::SqlQueryAll(page),
            self.request.consistency,
        );
        let deadline = Instant::now() + self.shards.deadlines().longest;
        let mut retries = RETRY.start_until(deadline);
        loop {
            let (shard_id, has) = router.shard_map()?.find(slots.first);
            if !has.covers(slots) {
                return Ok(None);
            }
            match router
                .query(shard_id, &query, deadline, true)
                .await
                .map(|routed| routed.value.kind)
            {
                Ok(Some(query_result::Kind::SqlQueryAll(page))) => return Ok(Some(page)),
                Ok(_) => return Err(mismatched_reply()),
                Err(failure) if failure.is_safe_to_retry() && retries.can_retry() => {
                    retries.pause().await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Adds one database's rows to a message.
    fn add(
        &self,
        of_user: SqlUserResult,
        columns: &[SqlColumn],
        message: &mut SqlQueryAllResponse,
    ) -> Result<(), Failure> {
        let user = of_user.user;
        let result = of_user.result.unwrap_or_default();
        let differs = !are_alike(columns.get(1..).unwrap_or_default(), &result.columns);
        let other_columns = || {
            differs.then(|| {
                Failure::new(
                    Reason::SqlInvalid,
                    "the columns differ from those in other databases",
                )
            })
        };
        if let Some(failure) = of_user.failure.map(Failure::from).or_else(other_columns) {
            let name = user.escape_ascii();
            let failure = Failure {
                message: format!("user {name}: {}", failure.message),
                ..failure
            }
            .with("user", name);
            if !self.request.skip_failures {
                return Err(failure);
            }
            message.failures.push(failure.into());
            return Ok(());
        }
        let kind = Some(
            String::from_utf8(user.to_vec())
                .map_or(sql_cell::Kind::Blob(user), sql_cell::Kind::Text),
        );
        for mut row in result.rows {
            row.cells.insert(0, SqlCell { kind: kind.clone() });
            message.rows.push(row);
        }
        Ok(())
    }

    /// Moves a message's rows into the summary's table. A mistake in the summary shows at the first
    /// page.
    async fn collect(
        &self,
        table: Option<Summary>,
        summary: Statement,
        message: &mut SqlQueryAllResponse,
    ) -> Result<Summary, Failure> {
        let columns = std::mem::take(&mut message.columns);
        let rows = std::mem::take(&mut message.rows);
        let limits = *self.cluster.sql_limits();
        let now_ms = self.cluster.now_ms();
        self.sum(move || {
            let new = || {
                Summary::new(
                    columns.iter().map(|column| &column.name[..]),
                    limits,
                    now_ms,
                )
            };
            let mut table = table.map_or_else(
                || new().and_then(|mut table| table.check(&summary).map(|()| table)),
                Ok,
            )?;
            table.add(
                result_sets(vec![SqlResult {
                    rows,
                    ..Default::default()
                }])?
                .remove(0)
                .rows,
            )?;
            Ok(table)
        })
        .await
    }

    /// Returns `None` if the client has left, which stops the statement.
    async fn run_summary(
        &self,
        table: Summary,
        summary: Statement,
    ) -> Result<Option<SqlResult>, Failure> {
        let guard = KillOnDrop::default();
        let killed = guard.flag();
        let query = self.sum(move || table.query(&summary, &killed));

        tokio::select! {
            found = query => Ok(results(vec![found?]).pop()),
            () = self.messages.closed() => Ok(None),
        }
    }

    /// Works on the summary, on another thread and at the caller's cost.
    async fn sum<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let meter = Meter::new(self.shards.evaluators(), &self.caller, b"");
        let outcome = threads::spawn_blocking(move || meter.run_sql(work))
            .await
            .map_err(Failure::internal)?;
        outcome.map_err(|failure| Failure {
            message: format!("summary: {}", failure.message),
            ..failure
        })
    }

    async fn send(&self, message: SqlQueryAllResponse) -> Result<(), Failure> {
        let sent = self
            .messages
            .send_timeout(Ok(message), self.shards.deadlines().longest)
            .await;
        sent.map_err(|_| {
            Failure::new(
                Reason::StreamIdle,
                "the client has stopped reading the rows",
            )
        })
    }
}
