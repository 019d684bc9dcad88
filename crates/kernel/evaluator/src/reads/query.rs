//! Answers reads of one shard from this node's replica.

use cirrus_auth::{Action, Resource, needs};
use cirrus_catalog::{CATALOG_SHARD, CatalogEvaluator, schedules};
use cirrus_kv::{
    ExpiryCheck, Source, View, describe_query, footprint_of_query, get, shard_scan, slots_of_query,
};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::query::Kind;
use cirrus_proto::internal::v1::{Query, QueryResult, ScheduleProgressResult, query_result};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::ReadConsistency;
use cirrus_proto::{Failure, Principal};
use cirrus_replication::{BriefView, MemoryView, Shard, SnapshotView, StateView};
use cirrus_storage::ShardState;
use metrics::Counter;
use prost::Message as _;
use tokio::time::Instant;

use super::disk::read_on_pool;
use super::outcome::ReadOutcome;
use super::timed::{ReadTime, Timed};
use crate::evaluators::Evaluators;
use crate::features::{StatelessFeatures, not_attached};
use crate::hot_names;
use crate::quotas::Claim;

/// Counts the pages of scans, by the kind of thread that has read them.
pub(crate) struct ScanPageCounters {
    on_runtime: Counter,
    on_pool: Counter,
}

impl ScanPageCounters {
    pub(crate) fn new() -> ScanPageCounters {
        metrics::describe_counter!(
            "cirrus_scan_pages_total",
            "Pages that scans have read from this node's replicas. Small pages in memory are read \
             at once (`runtime`), and all other pages on a separate thread (`pool`). Label: \
             `thread`."
        );
        ScanPageCounters {
            on_runtime: metrics::counter!("cirrus_scan_pages_total", "thread" => "runtime"),
            on_pool: metrics::counter!("cirrus_scan_pages_total", "thread" => "pool"),
        }
    }
}

impl Evaluators {
    /// Answers a query from this node's replica, once the query's consistency allows it.
    ///
    /// # Errors
    /// The query's own errors; NOT_LEADER, NO_LEADER, DEADLINE_EXCEEDED.
    pub async fn answer(
        &self,
        shard: &Shard,
        query: &Query,
        deadline: Instant,
    ) -> Result<ReadOutcome, Failure> {
        if self.monitor().is_observed() {
            hot_names::count_query(self.monitor(), query);
        }

        let claim = Claim::of_query(query);
        let _running = self
            .context
            .shares
            .enter(claim, &self.context.rights.policy(), deadline)
            .await?;
        await_consistency(shard, query.consistency(), deadline).await?;

        // A client's rights are checked now, and again for each key that a scan finds.
        let mut client = None;
        if let Principal::Client(caller) = query.principal() {
            let policy = self
                .context
                .rights
                .for_read(shard, query.consistency(), deadline)
                .await?;
            self.context
                .rights
                .check_quietly(&policy, caller, |check| needs::of_query(query, check))?;
            client = Some((caller, policy));
        }

        // A transaction across shards that has locked the data may have been acknowledged already.
        if query.consistency() != ReadConsistency::Stale
            && shard.may_have_locks()
            && let Some(footprint) = footprint_of_query(query)
        {
            shard.await_unlocked(footprint, deadline).await?;
        }

        let mut answer = self.read_on_time(shard, query, deadline).await;
        if let Ok(ReadOutcome::Done(result)) = &mut answer
            && let Some((caller, policy)) = client
        {
            self.context
                .shares
                .charge_bytes(claim, result.encoded_len(), false);
            if let Some(query_result::Kind::Scan(page)) = &mut result.kind {
                cirrus_kv::filter_page(page, |key| {
                    let decision = policy.decide(caller, Action::Read, &Resource::Key(key));
                    decision.allowed
                });
            }
        }

        // If the shard has been split by now, its data may be outdated or deleted. Then even a
        // failure may be wrong.
        if let Some(own_slots) = shard.own_slots()? {
            own_slots.check(slots_of_query(query))?;
        }
        answer
    }

    /// Reads at the current time. If the answer relies on an expiry that the shard's stored clock
    /// has not reached, makes that time durable first.
    async fn read_on_time(
        &self,
        shard: &Shard,
        query: &Query,
        deadline: Instant,
    ) -> Result<ReadOutcome, Failure> {
        let mut seed = None;
        let Timed {
            answer,
            relies_on_clock,
        } = self
            .read(shard, query, ReadTime::Now, &mut seed, deadline)
            .await?;
        // A stale read need not agree with the leader's answers.
        if !relies_on_clock || query.consistency() == ReadConsistency::Stale {
            return answer;
        }

        // Store the clock, and repeat the read with the stored clock. In the meantime, a command
        // may have renewed a value that the first read treated as expired.
        shard.store_clock(deadline).await?;
        self.read(shard, query, ReadTime::Stored, &mut seed, deadline)
            .await?
            .answer
    }

    /// Passes a query to the code for its source: a procedure, a feature, or the state itself.
    /// The first run of a call sets `seed`, for the next one.
    async fn read(
        &self,
        shard: &Shard,
        query: &Query,
        time: ReadTime,
        seed: &mut Option<Seed>,
        deadline: Instant,
    ) -> Result<Timed, Failure> {
        // Whatever waits for another thread is boxed, since the future of every get would otherwise
        // be as large as its future.
        let kind = match describe_query(query).source {
            Source::Procedure(request) if shard.id() != CATALOG_SHARD => {
                let seed = *seed.get_or_insert_with(Seed::draw);
                return Box::pin(self.call(shard, request.clone(), query, time, seed, deadline))
                    .await;
            }
            Source::Databases | Source::KeyCounts(_) if shard.id() != CATALOG_SHARD => {
                let mut features = self.attachments.features.iter();
                let answer = features.find_map(|feature| feature.answer(shard, query, deadline));
                answer.ok_or_else(not_attached)?.await?
            }
            Source::Fetch(fetch) => Box::pin(self.fetch(shard, fetch, deadline)).await?,
            Source::Log(validate) => {
                query_result::Kind::Validated(Box::pin(shard.validate(validate)).await?)
            }
            Source::State | Source::Procedure(_) | Source::Databases | Source::KeyCounts(_) => {
                return self.read_state(shard, query, time, deadline).await;
            }
        };
        Ok(Timed {
            answer: Ok(kind.into()),
            relies_on_clock: false,
        })
    }

    /// Reads the state on this thread if the read is brief, and everything is in memory. Otherwise,
    /// another thread reads it.
    async fn read_state(
        &self,
        shard: &Shard,
        query: &Query,
        time: ReadTime,
        deadline: Instant,
    ) -> Result<Timed, Failure> {
        // These reads always consider the stored clock, too. With 0, they consider only that clock.
        let now_ms = match time {
            ReadTime::Now => shard.clock().now().now_ms,
            ReadTime::Stored => 0,
        };
        let features = self.attachments.stateless_features;
        let read_timed = move |shard_id, view: &dyn View, query: &Query, limits: &Limits| {
            let expiry = ExpiryCheck::at(now_ms);
            let result = query_state(features, shard_id, view, query, &expiry, limits);
            Timed {
                answer: result.map(ReadOutcome::Done),
                relies_on_clock: expiry.latest_ms() > 0,
            }
        };

        // A scan may read far more than it returns, so the size of its answer does not pay for it.
        // Its processor time is charged, too, on either thread.
        if let Some(Kind::Scan(scan)) = &query.kind {
            if !scan.is_long {
                let view = BriefView::new(shard.state());
                let read = || read_timed(shard.id(), &view, query, &self.context.settings.limits);
                let timed = self.context.shares.measure(Claim::of_query(query), read);
                if !view.has_given_up() {
                    self.scan_pages.on_runtime.increment(1);
                    return Ok(timed);
                }
            }
            self.scan_pages.on_pool.increment(1);
        } else {
            let view = MemoryView::new(shard.state());
            let timed = read_timed(shard.id(), &view, query, &self.context.settings.limits);
            if !view.needs_disk() {
                return Ok(timed);
            }
        }

        let user = Claim::of_query(query).user();
        let shard_id = shard.id();
        let query = query.clone();
        let limits = self.context.settings.limits;

        // A get needs no snapshot, and taking one slows down the shard's writes.
        if matches!(query.kind, Some(Kind::Get(_))) {
            let get =
                move |state: &ShardState| read_timed(shard_id, &StateView(state), &query, &limits);
            return Box::pin(read_on_pool(shard, user, deadline, get)).await;
        }

        let is_scan = matches!(query.kind, Some(Kind::Scan(_) | Kind::ListUsers(_)));
        let shares = is_scan.then(|| self.context.shares.clone());
        let on_snapshot = move |(): &mut (), view: &SnapshotView<'_>| {
            let read = || read_timed(shard_id, view, &query, &limits);
            Ok(match &shares {
                Some(shares) => shares.measure(Claim::of_query(&query), read),
                None => read(),
            })
        };
        Box::pin(self.pool.run(shard, user, deadline, || Ok(()), on_snapshot)).await
    }
}

/// Waits until the replica may be read with this consistency.
///
/// # Errors
/// NOT_LEADER, NO_LEADER, DEADLINE_EXCEEDED.
pub async fn await_consistency(
    shard: &Shard,
    consistency: ReadConsistency,
    deadline: Instant,
) -> Result<(), Failure> {
    match consistency {
        ReadConsistency::Unspecified | ReadConsistency::Linearizable => {
            shard.read_barrier(deadline).await
        }
        ReadConsistency::Lease => shard.lease_barrier(deadline).await,
        ReadConsistency::Stale => Ok(()),
    }
}

/// Answers a query that needs neither a procedure nor a database.
fn query_state(
    features: StatelessFeatures,
    shard_id: u32,
    view: &dyn View,
    query: &Query,
    expiry: &ExpiryCheck,
    limits: &Limits,
) -> Result<QueryResult, Failure> {
    let kind = match &query.kind {
        Some(Kind::Get(request)) => query_result::Kind::Get(get(view, expiry, request, limits)?),
        Some(Kind::Scan(request)) => {
            query_result::Kind::Scan(shard_scan(view, expiry, request, limits)?)
        }
        Some(Kind::ScheduleProgress(request)) if request.names.len() > schedules::SCHEDULES_MAX => {
            let actual = request.names.len();
            let limit = schedules::SCHEDULES_MAX;
            return Err(Failure::invalid_field(
                "names",
                format!("has {actual} schedules, above the limit of {limit}"),
            ));
        }
        Some(Kind::ScheduleProgress(request)) => {
            let mut result = ScheduleProgressResult::default();
            for name in &request.names {
                if let Some(stored) = cirrus_kv::schedules::load(view, name)? {
                    result.progress.insert(name.clone(), stored);
                }
            }
            query_result::Kind::ScheduleProgress(result)
        }
        Some(Kind::ListUsers(request)) => {
            query_result::Kind::ListUsers(cirrus_kv::users::list(view, request)?)
        }
        Some(kind)
            if let Some(answer) = features
                .iter()
                .find_map(|feature| feature.answer(kind, view)) =>
        {
            answer?
        }
        Some(kind) if shard_id == CATALOG_SHARD => CatalogEvaluator::answer(kind, view)?,
        _ => {
            let problem = format!(
                "shard {shard_id} does not support this query; check that all nodes run the same \
                 Cirrus version, and otherwise report this as a bug"
            );
            return Err(Failure::internal(problem));
        }
    };
    Ok(QueryResult { kind: Some(kind) })
}
