//! `Sql.QueryAll`: asks several shards at once for pages of results, and passes the rows on or sums
//! them up.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Resource, needs};
use cirrus_evaluator::KillOnDrop;
use cirrus_gateway::slow_log::Subject;
use cirrus_gateway::{
    Gateway, Messages, Meter, RequestContext, Shards, check_consistency, messages_of,
};
use cirrus_limiter::Permit;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{
    Caller, Query, SqlListRange, SqlShardQuery, SqlShardQueryResult, SqlUserResult, query,
};
use cirrus_proto::v1::{
    SlotRange, SqlCell, SqlDatabase, SqlQueryAllRequest, SqlQueryAllResponse, SqlResult, sql_cell,
};
use cirrus_proto::{Failure, Reason};
use cirrus_routing::ClusterView;
use cirrus_sql::{DatabaseId, Statement, Summary};
use cirrus_sql_evaluator::{result_sets, results, statements};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::shape_sample::{Shape, ShapeSample};

/// Number of shards that are asked at once, for each node.
const PAGES_PER_NODE: usize = 2;
/// Only a single row makes a message much larger than this.
const MESSAGE_BYTES_TARGET: usize = 1 << 20;
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100)).without_margin();

struct FleetQuery {
    cluster: Arc<ClusterView>,
    shards: Arc<Shards>,
    caller: Caller,
    request: SqlQueryAllRequest,
    summary: Option<Statement>,
    messages: mpsc::Sender<Result<SqlQueryAllResponse, Failure>>,
}

/// Slots whose databases have not all been queried yet.
struct Unread {
    slots: SlotRange,
    /// The last database that was queried; `None` at the beginning.
    after: Option<SqlDatabase>,
}

/// Authorizes and validates the request, and runs it in a task of its own.
pub(crate) fn start(
    gateway: &Gateway,
    permit: Permit,
    context: &RequestContext,
    mut request: SqlQueryAllRequest,
) -> Result<Messages<SqlQueryAllResponse>, Failure> {
    let cluster = gateway.cluster();
    let shards = &gateway.shards;
    shards.rights().check(&context.caller, |check| {
        needs::of_sql_query(Resource::Databases(Some(&request.dbname)), check)
    })?;
    check_consistency(request.consistency)?;
    // Any valid user will do to check the dbfile and the dbname.
    let dbfile = request.dbfile.unwrap_or_default();
    DatabaseId::new(dbfile, "user", request.dbname.clone()).check(cluster.sql_limits())?;
    cirrus_kv::statements(request.statement.as_slice(), &shards.limits())?;
    // The summary runs on this node, so the shards do not get it.
    let is_script = false;
    let summary = statements(request.summary.take().as_slice(), is_script)?.pop();

    let (messages, stream) = mpsc::channel(1);
    let query = FleetQuery {
        cluster: cluster.clone(),
        shards: shards.clone(),
        caller: context.caller.clone(),
        request,
        summary,
        messages,
    };
    let stopping = gateway.stopping.clone();
    let context = context.clone();
    tokio::spawn(async move {
        let subject = Subject::Sql(None, query.request.statement.as_slice());
        let stopwatch = query.shards.slow_log().time(&context, subject);
        // A stream that just ends counts as complete, so even a panic must end it with a failure.
        let outcome = AssertUnwindSafe(stopping.or(query.run()))
            .catch_unwind()
            .await
            .unwrap_or_else(|_| Err(Failure::bug("the query has panicked")));
        stopwatch.stop(&outcome);
        drop(permit);
        if let Err(failure) = outcome {
            // If this fails, the client has left and needs no answer.
            let _ = query.messages.send(Err(failure)).await;
        }
    });
    Ok(messages_of(stream))
}

impl FleetQuery {
    /// Queries all slots page by page, and sends the rows, or at the end their summary.
    async fn run(&self) -> Result<(), Failure> {
        let mut unread = vec![Unread {
            slots: SlotRange::ALL,
            after: None,
        }];
        let mut pages = FuturesUnordered::new();
        let pages_max = PAGES_PER_NODE * self.cluster.members().len().max(1);
        let mut sample = ShapeSample::default();
        // `None` until the sample has decided.
        let mut shape: Option<Shape> = None;
        let mut table = None;
        let mut databases = 0;
        let mut done_slots = 0;

        loop {
            while pages.len() < pages_max
                && let Some(range) = self.take_range_of_one_shard(&mut unread)?
            {
                pages.push(async move {
                    let page = self.page(&range).await;
                    (range, page)
                });
            }

            // Dropping the pages stops their queries.
            let next = tokio::select! {
                biased;
                () = self.messages.closed() => return Ok(()),
                next = pages.next() => next,
            };
            let Some((range, page)) = next else {
                break;
            };
            let Some(page) = page? else {
                // The shard has been split, so the range must be divided again.
                unread.push(range);
                continue;
            };

            match page.next_after {
                Some(after) => unread.push(Unread {
                    slots: range.slots,
                    after: Some(after),
                }),
                None => done_slots += range.slots.last + 1 - range.slots.first,
            }
            databases += page.results.len() as u64;
            let done_percent = done_slots * 100 / (SlotRange::ALL.last + 1);
            let progress = SqlQueryAllResponse {
                databases,
                done_percent,
                ..Default::default()
            };

            // The first pages are held back until there are enough to choose the shape.
            let has_failure = page.results.iter().any(|result| result.failure.is_some());
            let will_fail = has_failure && !self.request.skip_failures;
            let is_last = will_fail || (unread.is_empty() && pages.is_empty());
            sample.push(page.results);
            if shape.is_none() && !sample.is_full() && !is_last {
                self.send(progress).await?;
                continue;
            }

            self.pass_on(&mut sample, &mut shape, &mut table, &progress)
                .await?;
        }

        self.finish(table, databases).await
    }

    /// Takes the next unread range, as far as it belongs to one shard. The rest stays in `unread`.
    fn take_range_of_one_shard(&self, unread: &mut Vec<Unread>) -> Result<Option<Unread>, Failure> {
        let Some(mut range) = unread.pop() else {
            return Ok(None);
        };

        let (_, shard_slots) = self.shards.router().shard_map()?.find(range.slots.first);
        if shard_slots.last < range.slots.last {
            unread.push(Unread {
                slots: SlotRange {
                    first: shard_slots.last + 1,
                    last: range.slots.last,
                },
                after: range.after.clone(),
            });
            range.slots.last = shard_slots.last;
        }
        Ok(Some(range))
    }

    /// Sends one message for each page in the sample, after choosing the shape if there is none
    /// yet. With a summary, the rows go into its table instead of the messages.
    async fn pass_on(
        &self,
        sample: &mut ShapeSample,
        shape: &mut Option<Shape>,
        table: &mut Option<Summary>,
        progress: &SqlQueryAllResponse,
    ) -> Result<(), Failure> {
        // Only the first message after the choice has the columns.
        let mut unsent_columns = Vec::new();
        if shape.is_none()
            && let Some(usual) = sample.usual_shape()
        {
            unsent_columns = usual.columns_with_user();
            *shape = Some(usual);
        }

        for page in sample.take_pages() {
            let mut message = progress.clone();
            message.columns.append(&mut unsent_columns);
            for result in page {
                self.add(result, shape.as_ref(), &mut message)?;
            }

            if let Some(summary) = &self.summary
                && shape.is_some()
            {
                let collected = self.collect(table.take(), summary.clone(), &mut message);
                *table = Some(collected.await?);
            }
            self.send(message).await?;
        }
        Ok(())
    }

    /// Sends the summary's result, if there is one. Fails if no database was found at all.
    async fn finish(&self, table: Option<Summary>, databases: u64) -> Result<(), Failure> {
        let (Some(table), Some(summary)) = (table, self.summary.clone()) else {
            if databases == 0 {
                let problem = format!(
                    "no user has a database {:?}; check the database name",
                    self.request.dbname
                );
                return Err(Failure::new(Reason::DatabaseNotFound, problem));
            }
            return Ok(());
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

    /// Queries the next page of a range's databases, and retries after temporary failures. Returns
    /// `None` if the range's shard has been split, so that the range must be divided.
    async fn page(&self, range: &Unread) -> Result<Option<SqlShardQueryResult>, Failure> {
        let router = self.shards.router();
        let slots = range.slots;
        let page = Box::new(SqlShardQuery {
            request: Some(self.request.clone()),
            range: Some(SqlListRange {
                slots: Some(slots),
                after: range.after.clone(),
            }),
        });
        let query = Query::of(
            &self.caller,
            query::Kind::SqlQueryAll(page),
            self.request.consistency,
        );

        let deadline = Instant::now() + self.shards.deadlines().longest;
        let mut retries = RETRY.start_until(deadline);
        loop {
            let (shard_id, shard_slots) = router.shard_map()?.find(slots.first);
            if !shard_slots.covers(slots) {
                return Ok(None);
            }

            let may_forward = true;
            match router.query(shard_id, &query, deadline, may_forward).await {
                Ok(routed) => return routed.value.kind.try_into().map(Some),
                Err(failure) if failure.is_safe_to_retry() && retries.can_retry() => {
                    retries.pause().await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Adds one database's rows to a message, each with its user in front. If the database has
    /// failed or has another shape, fails too, unless the request skips failures.
    fn add(
        &self,
        of_user: SqlUserResult,
        shape: Option<&Shape>,
        message: &mut SqlQueryAllResponse,
    ) -> Result<(), Failure> {
        let failure = match (&of_user.failure, shape) {
            (Some(failure), _) => Some(Failure::from(failure.clone())),
            (None, Some(shape)) => shape.check(&of_user).err(),
            (None, None) => Some(Failure::bug("a database has no result and no failure")),
        };
        let user = of_user.user;
        let result = of_user.result.unwrap_or_default();

        if let Some(failure) = failure {
            let name = user.escape_ascii();
            let dbfile = of_user.dbfile;
            let message_for_people = match dbfile {
                0 => format!("user {name}: {}", failure.message),
                _ => format!("user {name}, dbfile {dbfile}: {}", failure.message),
            };
            let failure = Failure {
                message: message_for_people,
                ..failure
            }
            .with("user", name)
            .with("dbfile", dbfile);
            if !self.request.skip_failures {
                return Err(failure);
            }
            message.failures.push(failure.into());
            return Ok(());
        }

        let user_value = match String::from_utf8(user.to_vec()) {
            Ok(text) => sql_cell::Kind::Text(text),
            Err(_) => sql_cell::Kind::Blob(user),
        };
        for mut row in result.rows {
            let kind = Some(user_value.clone());
            row.cells.insert(0, SqlCell { kind });
            message.rows.push(row);
        }
        Ok(())
    }

    /// Moves a message's rows into the summary's table. For the first page, creates the table and
    /// checks the summary statement, so that a mistake in it is reported early.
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
        self.work_on_summary(move || {
            let mut table = match table {
                Some(table) => table,
                None => {
                    let names = columns.iter().map(|column| &column.name[..]);
                    let mut table = Summary::new(names, limits, now_ms)?;
                    table.check(&summary)?;
                    table
                }
            };

            // Rows can only be converted as part of a list of results.
            let result = SqlResult {
                rows,
                ..Default::default()
            };
            let converted = result_sets(vec![result])?.remove(0);
            table.add(converted.rows)?;
            Ok(table)
        })
        .await
    }

    /// Runs the summary statement on the collected rows. Returns `None` if the client has left,
    /// which stops the statement.
    async fn run_summary(
        &self,
        table: Summary,
        summary: Statement,
    ) -> Result<Option<SqlResult>, Failure> {
        let guard = KillOnDrop::default();
        let killed = guard.flag();
        let query = self.work_on_summary(move || table.query(&summary, &killed));

        tokio::select! {
            found = query => Ok(results(vec![found?]).pop()),
            () = self.messages.closed() => Ok(None),
        }
    }

    /// Works on the summary, on another thread and at the caller's cost.
    async fn work_on_summary<T: Send + 'static>(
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

    /// Sends a message, or several if it has many rows. With their users in front, even the rows of
    /// one database can exceed what a client accepts.
    async fn send(&self, mut message: SqlQueryAllResponse) -> Result<(), Failure> {
        let rows = std::mem::take(&mut message.rows);
        let mut bytes = message.encoded_len();
        for row in rows {
            let row_bytes = row.encoded_len();
            if bytes + row_bytes > MESSAGE_BYTES_TARGET {
                let following = SqlQueryAllResponse {
                    databases: message.databases,
                    done_percent: message.done_percent,
                    ..Default::default()
                };
                let full = std::mem::replace(&mut message, following);
                self.send_whole(full).await?;
                bytes = 0;
            }
            bytes += row_bytes;
            message.rows.push(row);
        }
        self.send_whole(message).await
    }

    async fn send_whole(&self, message: SqlQueryAllResponse) -> Result<(), Failure> {
        let sent = self
            .messages
            .send_timeout(Ok(message), self.shards.deadlines().longest)
            .await;
        sent.map_err(|_| {
            Failure::new(
                Reason::StreamIdle,
                "the query was cancelled because the client stopped reading the rows; run the \
                 query again, and read without long pauses",
            )
        })
    }
}
