//! Runs one live query for all who have subscribed to it, whenever something that it has read
//! changes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cirrus_gateway::{Meter, RequestContext};
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::{CallWithReads, Caller, ReadSet, query_result};
use cirrus_proto::v1::subscribe_response::Outcome;
use cirrus_proto::v1::{CallResponse, SubscribeResponse};
use cirrus_proto::{Advice, Failure, Reason, code_name, mismatched_reply};
use futures::FutureExt as _;
use parking_lot::Mutex;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::Services;
use super::catalog_watch::CatalogWatch;
use super::definition::{Definition, Key};
use super::dependencies::Dependencies;
use super::subscriber::ended;

/// The shortest pause after a run. The changes during a run and its pause cause one further run
/// together.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// A slower run is followed by a pause as long as itself, up to this.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// The pauses before runs that no change has caused. They double ten times. After the jitter, one
/// of the next two limits applies.
const RETRY: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(50), Duration::from_millis(50 << 10))
        .with_jitter();
/// After a failure that a failover may end, and while the reads do not settle.
const SHORT_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// After a run that has exceeded a limit, or was refused by one.
const LONG_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Subscribers learn of a temporary failure only once it has lasted this long.
const FAILING_MAX: Duration = Duration::from_secs(3);
/// How soon a query runs again if it has read the time.
const TIME_STEP: Duration = Duration::from_secs(1);
const DIGEST_BYTES: usize = 16;
/// A smaller result is published even if the budget is used up. Each query keeps one result, so the
/// limit on watchers bounds their memory.
const COUNTED_FROM_BYTES: usize = 4 * 1024;

/// The outcome of a run.
pub(crate) struct Published {
    /// The number of that run, counted from 1.
    pub(crate) run: u64,
    pub(crate) digest: Bytes,
    pub(crate) has_ended: bool,
    /// Encoded, it takes exactly the memory that is counted for it. Decoded rows of small values
    /// take ten times as much.
    pub(crate) message: Bytes,
    _memory: Option<Permit>,
}

/// What a runner and its subscribers share.
pub(crate) struct Shared {
    pub(crate) definition: Definition,
    pub(crate) outcome: watch::Sender<Option<Arc<Published>>>,
    /// The runs are made in the name of the first one. Each has a permit for the query's memory.
    subscribers: Mutex<VecDeque<Arc<RequestContext>>>,
    runs_begun: AtomicU64,
    joined: Notify,
    /// Set when the runner has ended because each caller needs one of its own.
    depends_on_caller: AtomicBool,
}

/// The runners of a node, by their definitions' keys.
#[derive(Default)]
pub(crate) struct Runners(Mutex<BTreeMap<Key, Weak<Handle>>>);

/// Keeps a runner going.
struct Handle {
    shared: Arc<Shared>,
    task: AbortHandle,
    runners: Arc<Runners>,
    key: Key,
}

impl Handle {
    /// Whether the runner has published its last message.
    fn has_ended(&self) -> bool {
        let outcome = self.shared.outcome.borrow();
        outcome.as_ref().is_some_and(|last| last.has_ended)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.task.abort();

        // A new runner may have taken this key already. Its entry must stay.
        let mut runners = self.runners.0.lock();
        if runners
            .get(&self.key)
            .is_some_and(|handle| handle.strong_count() == 0)
        {
            runners.remove(&self.key);
        }
    }
}

/// One subscriber's part in a runner.
pub(crate) struct Membership {
    handle: Arc<Handle>,
    context: Arc<RequestContext>,
    /// The number of runs that had begun when it joined.
    pub(crate) runs_before: u64,
}

impl Membership {
    pub(crate) fn shared(&self) -> &Shared {
        &self.handle.shared
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.context.caller
    }

    /// Whether the subscriber must [move to a private runner](Self::join_private_runner).
    pub(crate) fn needs_private_runner(&self) -> bool {
        self.shared().depends_on_caller.load(SeqCst)
    }

    /// Joins a runner of the same query that only serves this subscriber's caller.
    pub(crate) fn join_private_runner(&self, services: &Arc<Services>) -> Membership {
        let definition = self.shared().definition.private_to(self.caller());
        self.handle
            .runners
            .join(services, definition, &self.context)
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.handle
            .shared
            .subscribers
            .lock()
            .retain(|context| !Arc::ptr_eq(context, &self.context));
    }
}

impl Runners {
    /// Joins the runner of an equal query, or starts one. Either way, a new run follows.
    pub(crate) fn join(
        self: &Arc<Self>,
        services: &Arc<Services>,
        definition: Definition,
        context: &RequestContext,
    ) -> Membership {
        let key = definition.key();
        // Unlike the stream's caller, that of a private query may be marked as a guest.
        let caller = definition.private_caller().unwrap_or(&context.caller);
        let context = Arc::new(context.detached(caller));

        // Declared before the guard, since dropping the last handle takes the lock.
        let found;
        let mut runners = self.0.lock();
        found = runners.get(&key).and_then(Weak::upgrade);
        if let Some(handle) = &found
            && !handle.has_ended()
        {
            handle.shared.subscribers.lock().push_back(context.clone());
            let runs_before = handle.shared.runs_begun.load(SeqCst);
            handle.shared.joined.notify_one();
            return Membership {
                handle: handle.clone(),
                context,
                runs_before,
            };
        }

        let shared = Arc::new(Shared {
            definition,
            outcome: watch::Sender::new(None),
            subscribers: Mutex::new([context.clone()].into()),
            runs_begun: AtomicU64::new(0),
            joined: Notify::new(),
            depends_on_caller: AtomicBool::new(false),
        });

        // The runner is created in its task, since that reads the catalog, and other subscribers
        // wait for the lock.
        let services = services.clone();
        let runner_shared = shared.clone();
        let task = tokio::spawn(async move { Runner::new(services, runner_shared).serve().await })
            .abort_handle();
        let handle = Arc::new(Handle {
            shared,
            task,
            runners: self.clone(),
            key,
        });
        runners.insert(key, Arc::downgrade(&handle));
        Membership {
            handle,
            context,
            runs_before: 0,
        }
    }
}

struct Runner {
    services: Arc<Services>,
    shared: Arc<Shared>,
    dependencies: Dependencies,
    /// Charges the feeds to the query's payer.
    meter: Meter,
    catalog: CatalogWatch,
}

/// When a query that has an outcome runs again.
enum Next {
    AfterChange,
    /// It has read the time, so its result may change although no data does.
    AsTimePasses,
    /// It has read something without a feed, so a change may have been missed.
    Unsettled,
    /// Its failure may pass without a change, or has hidden what it reads.
    Retry,
}

impl Next {
    /// Returns how long the query waits for a change before it runs anyway; `None` for no limit.
    fn wait_max(&self, backoff: Duration, is_first_attempt: bool) -> Option<Duration> {
        match self {
            Next::AfterChange => None,
            Next::AsTimePasses => Some(TIME_STEP),
            Next::Unsettled if is_first_attempt => Some(Duration::ZERO),
            Next::Unsettled => Some(backoff.min(SHORT_BACKOFF_MAX)),
            Next::Retry => Some(backoff.clamp(SHORT_BACKOFF_MAX, LONG_BACKOFF_MAX)),
        }
    }
}

/// Why a run has no outcome.
enum Interrupted {
    Temporary(Failure),
    Final(Failure),
    /// The procedure has asked who calls, and the subscribers may be different callers.
    DependsOnCaller,
}

impl Runner {
    fn new(services: Arc<Services>, shared: Arc<Shared>) -> Runner {
        let meter = Meter::new(
            services.shards.evaluators(),
            &Caller::default(),
            shared.definition.payer(),
        );
        let dependencies = Dependencies::new(shared.definition.expected_reads());
        let catalog = CatalogWatch::new(&services, &shared, dependencies.databases());
        Runner {
            services,
            shared,
            dependencies,
            meter,
            catalog,
        }
    }

    /// Runs the query again and again, until a failure ends it for good.
    async fn serve(&mut self) {
        let mut failing_since = None;
        // Counts the runs in a row that have failed, or have not settled.
        let mut retries = RETRY.start();
        let payer = self.shared.definition.payer();
        let queue = self.services.run_queues.of_user(payer);
        loop {
            let turn = queue.acquire().await;
            let began = Instant::now();
            // This run serves all changes and subscribers that have arrived so far.
            self.dependencies.skip_arrived();
            // Clear a pending notification, which would cause a needless further run.
            let _ = self.shared.joined.notified().now_or_never();
            let run = self.shared.runs_begun.fetch_add(1, SeqCst) + 1;

            let Some(context) = self.allowed_subscriber() else {
                drop(turn);
                // This makes all subscribers check their rights.
                self.shared.outcome.send_modify(|_| {});
                let _ =
                    tokio::time::timeout(SHORT_BACKOFF_MAX, self.shared.joined.notified()).await;
                continue;
            };

            let is_first_attempt = retries.attempt() == 1;
            let backoff = retries.next_pause();
            // Boxed, since each idle query would otherwise keep the memory for this future.
            let outcome = Box::pin(self.run(run, &context)).await;
            drop(turn);
            // A subscriber who leaves during the next wait must get its permit back.
            let tenant = context.tenant;
            drop(context);

            match outcome {
                Ok(next) => {
                    failing_since = None;
                    let pause_until = Instant::now() + began.elapsed().clamp(PAUSE_MIN, PAUSE_MAX);
                    if matches!(next, Next::AfterChange | Next::AsTimePasses) {
                        retries.reset();
                    }
                    if let Some(wait_max) = next.wait_max(backoff, is_first_attempt) {
                        // The query runs again whether or not a change comes in time.
                        let _ = tokio::time::timeout(wait_max, self.wait_for_change()).await;
                    } else {
                        self.wait_for_change().await;
                    }
                    tokio::time::sleep_until(pause_until).await;
                }
                Err(Interrupted::Final(failure)) => return self.publish(run, ended(failure), None),
                Err(Interrupted::DependsOnCaller) => {
                    self.shared.depends_on_caller.store(true, SeqCst);
                    self.shared.outcome.send_replace(None);
                    return;
                }
                Err(Interrupted::Temporary(failure)) => {
                    // The failure may be this caller's alone.
                    self.put_last(tenant);
                    let mut pause = pause_after(&failure, backoff);

                    // Subscribers only learn of a failure that lasts, and is not about one
                    // caller's request.
                    if failure.advice() != Advice::FixRequest {
                        let failing_for = failing_since.get_or_insert(began).elapsed();
                        let until_report = FAILING_MAX.saturating_sub(failing_for);
                        if until_report.is_zero() {
                            self.publish(run, with_digest(Outcome::Failure(failure.into())), None);
                        } else {
                            pause = pause.min(until_report);
                        }
                    }
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    /// Returns the first subscriber who still has the right to the query, and moves it to the
    /// front. Subscribers who have lost the right stay in the list until their clients read the
    /// stream, which may be never.
    fn allowed_subscriber(&self) -> Option<Arc<RequestContext>> {
        let mut subscribers = self.shared.subscribers.lock();
        let place = subscribers.iter().position(|context| {
            self.services
                .check_right(&self.shared.definition, &context.caller)
                .is_ok()
        })?;
        subscribers.rotate_left(place);
        subscribers.front().cloned()
    }

    /// Moves a tenant's subscribers to the end, so that the next run is made in another's name.
    fn put_last(&self, tenant: Tenant) {
        let mut subscribers = self.shared.subscribers.lock();
        // The sort is stable, and `false` comes first.
        subscribers
            .make_contiguous()
            .sort_by_key(|context| context.tenant == tenant);
    }

    /// Waits until a subscriber joins, or the query's data or its entries in the catalog change.
    async fn wait_for_change(&mut self) {
        loop {
            let has_changed = tokio::select! {
                () = self.shared.joined.notified() => true,
                has_changed = self.dependencies.next() => has_changed,
            };
            if has_changed || self.catalog.has_changed(self.dependencies.databases()) {
                return;
            }
        }
    }

    /// Runs the query, and publishes its outcome.
    async fn run(&mut self, run: u64, context: &RequestContext) -> Result<Next, Interrupted> {
        let deadline = Instant::now() + self.services.shards.deadlines().default;
        self.open_feeds(context.tenant, deadline).await?;

        metrics::counter!("cirrus_live_query_runs_total").increment(1);
        let mut read_context = context.clone();
        read_context.started = Instant::now();
        read_context.deadline = deadline;
        let mut next = Next::AfterChange;
        let outcome = match self.read(&read_context).await {
            Ok(query_result::Kind::SqlQuery(response)) => {
                if response.reads_time {
                    next = Next::AsTimePasses;
                }
                Outcome::Sql(response)
            }
            Ok(query_result::Kind::CallWithReads(answer)) => {
                let CallWithReads {
                    response: Some(mut response),
                    reads,
                } = *answer
                else {
                    return Err(Interrupted::Final(mismatched_reply()));
                };
                let reads = reads.unwrap_or_default();
                self.check_may_publish(&response, &reads)?;
                if reads.reads_time {
                    next = Next::AsTimePasses;
                }
                let is_settled = self.depend_on(reads);
                if !is_settled {
                    next = Next::Unsettled;
                }
                self.shared
                    .definition
                    .format
                    .rewrite_response(&mut response);
                outcome_of(response)
            }
            Ok(_) => return Err(Interrupted::Final(mismatched_reply())),
            Err(failure) => self.outcome_of_failure(failure, context).await?,
        };
        if let Outcome::Failure(failure) = &outcome {
            next = after_failure(failure.clone().into())?.unwrap_or(next);
        }

        self.replace_outcome(run, outcome, context.tenant)?;
        Ok(next)
    }

    /// Checks that a call's response suits all subscribers, and that the query goes on after it.
    fn check_may_publish(
        &self,
        response: &CallResponse,
        reads: &ReadSet,
    ) -> Result<(), Interrupted> {
        let caller = match self.shared.definition.private_caller() {
            Some(caller) => caller,
            None if reads.reads_caller => return Err(Interrupted::DependsOnCaller),
            None => return Ok(()),
        };
        let Some(failure) = response.failure.clone().map(Failure::from) else {
            return Ok(());
        };

        let is_refused = match failure.reason {
            Reason::ProcedureFailed => matches!(
                code_name(failure.code()),
                "PERMISSION_DENIED" | "UNAUTHENTICATED"
            ),
            // With wrong arguments, the function never gets to refuse a stranger.
            Reason::InvalidField => caller.is_guest && !reads.reads_caller,
            _ => false,
        };
        if is_refused {
            return Err(Interrupted::Final(failure));
        }
        Ok(())
    }

    /// Opens the missing feeds of what the last run has read.
    async fn open_feeds(&mut self, tenant: Tenant, deadline: Instant) -> Result<(), Interrupted> {
        let opening = self.dependencies.open(&self.services, &self.meter, tenant);
        let failure = match tokio::time::timeout_at(deadline, opening).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(failure)) => failure,
            Err(_) => Failure::new(
                Reason::DeadlineExceeded,
                "the live query timed out while subscribing to changes; check `cirrus status` if \
                 the error persists",
            ),
        };
        match failure.reason {
            Reason::ResultTooLarge | Reason::InvalidField => Err(Interrupted::Final(failure)),
            _ => Err(Interrupted::Temporary(failure)),
        }
    }

    /// Publishes an outcome in place of the last one, and counts its memory for `tenant`.
    fn replace_outcome(
        &self,
        run: u64,
        outcome: Outcome,
        tenant: Tenant,
    ) -> Result<(), Interrupted> {
        let message = self.meter.measure(|| with_digest(outcome));

        // Drop the previous outcome first, to release its memory permit. The closure returns false
        // so that this wakes no subscriber.
        self.shared.outcome.send_if_modified(|last| {
            *last = None;
            false
        });
        let memory = reserve_result(&self.services.memory, tenant, message.encoded_len())
            .map_err(Interrupted::Temporary)?;
        self.publish(run, message, memory);
        Ok(())
    }

    /// Makes the query depend on what a call has read. Returns whether feeds for all of it were
    /// open during the call.
    fn depend_on(&mut self, reads: ReadSet) -> bool {
        let before = self.dependencies.databases().to_vec();
        let is_settled = self
            .dependencies
            .replace(reads, self.services.cluster.sql_limits());
        if self.dependencies.databases() != before {
            self.catalog.reset(self.dependencies.databases());
        }
        is_settled
    }

    async fn read(&mut self, context: &RequestContext) -> Result<query_result::Kind, Failure> {
        let shards = &self.services.shards;
        let (query, shard_id) = self.shared.definition.routed(&context.caller, shards)?;
        let routed = shards.read(context, shard_id, &query).await?;
        routed.value.kind.ok_or_else(mismatched_reply)
    }

    /// Classifies the failure of a read. It becomes the query's outcome if a change of the data or
    /// of the library may fix it. Any other failure interrupts the run, temporarily or for good.
    async fn outcome_of_failure(
        &mut self,
        failure: Failure,
        context: &RequestContext,
    ) -> Result<Outcome, Interrupted> {
        let definition = &self.shared.definition;
        match failure.reason {
            Reason::Unauthenticated | Reason::PermissionDenied => {
                let authorizer = &self.services.authorizer;
                authorizer
                    .learn_rights(&context.caller)
                    .await
                    .map_err(Interrupted::Temporary)?;

                // If the caller has lost its right, another subscriber can take over. If not, the
                // query itself does something that is denied.
                match self
                    .services
                    .check_right(&self.shared.definition, &context.caller)
                {
                    Ok(()) => Err(Interrupted::Final(failure)),
                    Err(_) => Err(Interrupted::Temporary(failure)),
                }
            }
            // Such a call reports no reads, and may have chosen the database by its caller.
            Reason::SchemaUpgradeFailed
                if definition.call().is_some() && definition.private_caller().is_none() =>
            {
                Err(Interrupted::DependsOnCaller)
            }
            Reason::InvalidField
            | Reason::NotReadOnly
            | Reason::SqlReadOnly
            | Reason::SqlNotAllowed => Err(Interrupted::Final(failure)),
            _ if failure.advice() == Advice::FixRequest => Ok(Outcome::Failure(failure.into())),
            _ => Err(Interrupted::Temporary(failure)),
        }
    }

    fn publish(&self, run: u64, message: SubscribeResponse, _memory: Option<Permit>) {
        let encoded = self.meter.measure(|| message.encode_to_vec());
        let published = Published {
            run,
            digest: message.digest,
            has_ended: message.has_ended,
            message: encoded.into(),
            _memory,
        };
        self.shared.outcome.send_replace(Some(Arc::new(published)));
    }
}

/// Takes the permit for a result's memory, unless the result is small.
fn reserve_result(
    budget: &Limiter,
    tenant: Tenant,
    bytes: usize,
) -> Result<Option<Permit>, Failure> {
    if bytes < COUNTED_FROM_BYTES {
        return Ok(None);
    }
    let permit = budget.try_acquire_many(tenant, bytes.div_ceil(1024))?;
    Ok(Some(permit))
}

/// Returns how long to wait after a temporary failure.
fn pause_after(failure: &Failure, backoff: Duration) -> Duration {
    let backoff_max = match failure.reason {
        Reason::QuotaExceeded | Reason::ShareExceeded | Reason::TooManyRequests => LONG_BACKOFF_MAX,
        _ => SHORT_BACKOFF_MAX,
    };
    let advised_pause = failure.retry_after.unwrap_or_default().min(FAILING_MAX);
    backoff.min(backoff_max).max(advised_pause)
}

/// Returns the outcome of a call, without the fields that differ from run to run.
fn outcome_of(response: CallResponse) -> Outcome {
    match response.failure {
        Some(failure) => Outcome::Failure(failure),
        None => Outcome::Call(CallResponse {
            result: response.result,
            value: response.value,
            ..CallResponse::default()
        }),
    }
}

/// Decides how a query continues whose outcome is a failure: `Err` ends it, `Some` retries it even
/// without a change, and `None` treats the failure like any other outcome.
fn after_failure(failure: Failure) -> Result<Option<Next>, Interrupted> {
    match failure.reason {
        // An operator has stopped it, or it has not run at all.
        Reason::CallKilled
        | Reason::SqlKilled
        | Reason::Quarantined
        | Reason::TransactionTooLarge => Err(Interrupted::Final(failure)),
        Reason::CallTimeout | Reason::SqlTimeout | Reason::SchemaUpgradeFailed => {
            Ok(Some(Next::Retry))
        }
        _ => Ok(None),
    }
}

/// Returns the message for an outcome. Equal outcomes get equal digests.
fn with_digest(outcome: Outcome) -> SubscribeResponse {
    let mut encoded = Vec::new();
    match &outcome {
        // The metadata is left out, since it has no fixed order.
        Outcome::Failure(failure) => {
            encoded.extend_from_slice(failure.reason.as_bytes());
            encoded.extend_from_slice(failure.message.as_bytes());
        }
        other => other.encode(&mut encoded),
    }
    let digest = Bytes::copy_from_slice(&Sha256::digest(encoded)[..DIGEST_BYTES]);
    SubscribeResponse {
        outcome: Some(outcome),
        digest,
        ..SubscribeResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_budget_refuses_only_large_results() {
        let budget = Limiter::of_kibibytes("live_queries", "KiB of results", 64);
        let eve = Tenant::of_caller(&Caller::account("eve"));
        let ada = Tenant::of_caller(&Caller::account("ada"));
        let _held = reserve_result(&budget, eve, 64 * 1024).expect("the budget is free");

        assert!(reserve_result(&budget, ada, COUNTED_FROM_BYTES - 1).is_ok());
        assert!(reserve_result(&budget, ada, COUNTED_FROM_BYTES).is_err());
    }
}
