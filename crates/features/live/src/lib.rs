//! `Live.Subscribe`: queries whose results stay current.
//!
//! ```text
//! a client's stream ─► subscriber ─┐                    ┌─► a linearizable read, in the name of one of the subscribers
//! another stream ────► subscriber ─┴─► runner (one for ─┤
//!                      each checks     equal queries)   └─► dependencies: the change feeds of what the last run has read
//!                      its own right
//! ```
//!
//! Invariants:
//! - The feed of some data is open before the run begins that relies on it. So every later commit
//!   causes another run.
//! - A subscriber only gets the outcome of a run that began after it had subscribed. So it never
//!   goes back in time.
//! - The outcome of a run that has used `caller()` only reaches that caller. A runner for several
//!   callers drops it and ends, and its subscribers move to private runners.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a request contains those of the gateway.
#![recursion_limit = "256"]

mod catalog_watch;
mod definition;
mod dependencies;
mod operations;
mod run_queue;
mod runner;
mod subscriber;

use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::{
    Authorizer, Gateway, Messages, Meter, Origin, RequestContext, Shards, Stopping,
};
use cirrus_history::{ChangeFeed, History};
use cirrus_limiter::Limiter;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{LiveQuery, SubscribeRequest, SubscribeResponse};
use cirrus_routing::ClusterView;
use futures::stream::{self, BoxStream, SelectAll, StreamExt as _};

use self::definition::Definition;
use self::run_queue::RunQueues;
use self::runner::Runners;
use self::subscriber::{Subscriber, ended};

/// Maximum number of queries on one stream.
const QUERIES_MAX: usize = 1000;
/// An idle stream gets a message at this interval for each live query and watcher on the node,
/// within the two bounds.
const IDLE_INTERVAL_EACH: Duration = Duration::from_millis(3);
const IDLE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// How often a stream looks whether its connection has room again.
const ROOM_POLL: Duration = Duration::from_millis(50);

/// Registers `Live.Subscribe`.
pub fn register(gateway: &mut Gateway, history: &History) {
    let live_queries = LiveQueries::new(gateway, history);
    operations::register(gateway, &Arc::new(live_queries));
}

/// What all live queries of a node use.
struct Services {
    cluster: Arc<ClusterView>,
    shards: Arc<Shards>,
    feed: Arc<ChangeFeed>,
    authorizer: Authorizer,
    /// Counts each subscriber, and each further feed of a query, as a watcher.
    watchers: Limiter,
    /// Counts the kibibytes of the queries' last results, except for small ones.
    memory: Limiter,
    run_queues: Arc<RunQueues>,
}

impl Services {
    /// Checks again, without an entry in the audit log, that a subscriber may run its query. A
    /// quarantined subscriber fails too, so that no shared run is made in its name.
    fn check_right(&self, definition: &Definition, caller: &Caller) -> Result<(), Failure> {
        let rights = self.authorizer.rights();
        rights.check_quietly(&rights.policy(), caller, |check| definition.needs(check))?;
        self.shards
            .evaluators()
            .quarantine()
            .check(&definition.suspect(caller))
    }

    /// Returns how often an idle stream gets a message: the more watchers, the more rarely.
    fn idle_interval(&self) -> Duration {
        let interval = IDLE_INTERVAL_EACH * self.watchers.in_use() as u32;
        interval.clamp(IDLE_INTERVAL_MIN, IDLE_INTERVAL_MAX)
    }
}

/// Opens the streams of live queries.
pub(crate) struct LiveQueries {
    services: Arc<Services>,
    runners: Arc<Runners>,
    stopping: Stopping,
}

/// The state of an open stream.
struct Open {
    outcomes: SelectAll<BoxStream<'static, SubscribeResponse>>,
    services: Arc<Services>,
    stopping: Stopping,
    origin: Option<Origin>,
    tenant: u64,
    /// The time within which the last message has promised another.
    next_within: Duration,
}

impl LiveQueries {
    fn new(gateway: &Gateway, history: &History) -> LiveQueries {
        metrics::describe_counter!(
            "cirrus_live_query_runs_total",
            "Runs of live queries. Identical live queries share one run."
        );

        let services = Arc::new(Services {
            cluster: gateway.cluster().clone(),
            shards: gateway.shards.clone(),
            feed: history.changes.clone(),
            authorizer: gateway.authorizer.clone(),
            watchers: history.watchers.clone(),
            memory: Limiter::of_kibibytes(
                "live_queries",
                "KiB of results of live queries",
                gateway.limits().answer_bytes.div_ceil(1024),
            ),
            run_queues: Arc::default(),
        });
        LiveQueries {
            services,
            runners: Arc::default(),
            stopping: gateway.stopping.clone(),
        }
    }

    /// Opens a stream. A query that is refused ends alone, unless all are.
    pub(crate) async fn subscribe(
        &self,
        context: &RequestContext,
        request: SubscribeRequest,
    ) -> Result<Messages<SubscribeResponse>, Failure> {
        let services = &self.services;
        self.check_request(&request)?;

        let definitions: Vec<_> = request
            .queries
            .iter()
            .map(|query| self.validate_and_authorize(context, query))
            .collect();
        let first_allowed = match definitions.iter().flatten().next() {
            Some(definition) => definition,
            // All queries were refused, so the request fails as the first one did.
            None => definitions[0].as_ref().map_err(Failure::clone)?,
        };
        // Whoever is denied here must not make the catalog's leader work. Each subscriber checks
        // again before its first result.
        services.authorizer.learn_rights(&context.caller).await?;

        // Opening the stream counts as one request, of the first allowed query's payer.
        let evaluators = services.shards.evaluators();
        let meter = Meter::new(evaluators, &context.caller, first_allowed.payer());
        drop(meter.enter(context.deadline).await?);

        let mut outcomes = SelectAll::new();
        let queries = definitions.into_iter().zip(&request.queries);
        for (index, (definition, query)) in (0..).zip(queries) {
            match definition {
                Ok(definition) => {
                    let permit = services.watchers.try_acquire(context.tenant)?;
                    let membership = self.runners.join(services, definition, context);
                    let subscriber =
                        Subscriber::new(services, membership, index, &query.known_digest, permit);
                    outcomes.push(subscriber.into_stream());
                }
                Err(failure) => {
                    let refusal = SubscribeResponse {
                        index,
                        ..ended(failure)
                    };
                    outcomes.push(stream::iter([refusal]).boxed());
                }
            }
        }
        Ok(self.open_stream(context, outcomes))
    }

    /// Checks the number of queries, and that the cluster can serve live queries.
    fn check_request(&self, request: &SubscribeRequest) -> Result<(), Failure> {
        let count = request.queries.len();
        if !(1..=QUERIES_MAX).contains(&count) {
            let problem = format!("must have 1 to {QUERIES_MAX} entries, but has {count}");
            return Err(Failure::invalid_field("queries", problem));
        }

        self.services.cluster.check_knows_cluster()
    }

    /// Returns the client's stream: a message which says that it is open, and then the outcomes.
    fn open_stream(
        &self,
        context: &RequestContext,
        outcomes: SelectAll<BoxStream<'static, SubscribeResponse>>,
    ) -> Messages<SubscribeResponse> {
        let next_within = self.services.idle_interval();
        let established = SubscribeResponse {
            next_within_ms: next_within.as_millis() as u32,
            ..SubscribeResponse::default()
        };
        let open = Open {
            outcomes,
            services: self.services.clone(),
            stopping: self.stopping.clone(),
            origin: context.origin.clone(),
            tenant: context.tenant.id(),
            next_within,
        };
        stream::iter([Ok(established)])
            .chain(stream::try_unfold(open, next))
            .boxed()
    }

    fn validate_and_authorize(
        &self,
        context: &RequestContext,
        query: &LiveQuery,
    ) -> Result<Definition, Failure> {
        let mut definition = Definition::new(
            query,
            &self.services.shards,
            self.services.cluster.sql_limits(),
        )?;
        // A guest pays for her own runs, and each of them checks that the function is still shared.
        let evaluators = self.services.shards.evaluators();
        if let Some(call) = definition.call()
            && let Some(guest) = evaluators.as_guest(&context.caller, call)?
        {
            definition = definition.private_to(&guest);
        }

        let caller = definition.private_caller().unwrap_or(&context.caller);
        self.services
            .authorizer
            .rights()
            .check(caller, |check| definition.needs(check))?;
        Ok(definition)
    }
}

/// Returns the next outcome of any query, or an empty message if none comes in the promised time.
/// Returns `None` once all queries have ended.
async fn next(mut open: Open) -> Result<Option<(SubscribeResponse, Open)>, Failure> {
    let Open {
        outcomes,
        origin,
        tenant,
        stopping,
        next_within,
        ..
    } = &mut open;
    let outcome = async move {
        // A result is only copied once it can be sent. By then, a newer one may have replaced it.
        while origin
            .as_ref()
            .is_some_and(|origin| !origin.answers.has_room_for_change(*tenant))
        {
            tokio::time::sleep(ROOM_POLL).await;
        }
        outcomes.next().await
    };

    // The jitter only shortens the wait, so that the promise is kept.
    let silence_max = next_within.mul_f32(rand::random_range(0.75..=1.0));
    let message = tokio::select! {
        biased;
        failure = stopping.wait() => return Err(failure),
        message = outcome => message,
        () = tokio::time::sleep(silence_max) => Some(SubscribeResponse::default()),
    };

    open.next_within = open.services.idle_interval();
    let Some(mut message) = message else {
        return Ok(None);
    };
    message.next_within_ms = open.next_within.as_millis() as u32;
    Ok(Some((message, open)))
}
