//! `Live.Subscribe`: queries whose results stay current
//! ([decision 76](../../../../../docs/decisions/0076-live-queries.md)).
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

mod catalog_watch;
mod definition;
mod dependencies;
mod runner;
mod subscriber;

use std::sync::Arc;
use std::time::Duration;

use cirrus_history::ChangeFeed;
use cirrus_limiter::Limiter;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{LiveQuery, SubscribeRequest, SubscribeResponse};
use cirrus_proto::{Failure, feature_level};
use cirrus_routing::ClusterView;
use futures::stream::{self, BoxStream, SelectAll, StreamExt as _};

use self::definition::Definition;
use self::runner::Runners;
use self::subscriber::{Subscriber, ended};
use crate::authorization::Authorizer;
use crate::context::RequestContext;
use crate::memory::answers::Origin;
use crate::metering::Meter;
use crate::shards::Shards;
use crate::streams::{Messages, Stopping};

/// Maximum number of queries on one stream.
const QUERIES_MAX: usize = 1000;
/// An idle stream gets a message at this interval for each live query and watcher on the node,
/// within the two bounds.
const IDLE_INTERVAL_EACH: Duration = Duration::from_millis(3);
const IDLE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// How often a stream looks whether its connection has room again.
const ROOM_POLL: Duration = Duration::from_millis(50);

/// What all live queries of a node use.
struct Services {
    cluster: Arc<ClusterView>,
    shards: Arc<Shards>,
    feed: Arc<ChangeFeed>,
    authorizer: Authorizer,
    /// Counts each subscriber, and each further feed of a query, as a watcher.
    watchers: Limiter,
    /// Counts the kibibytes of the queries, and of their last results.
    memory: Limiter,
}

impl Services {
    /// Checks again, without an entry in the audit log, that a subscriber has the right to its
    /// query. One who is quarantined has not, so no run that others share is made in its name.
    fn check_right(&self, definition: &Definition, caller: &Caller) -> Result<(), Failure> {
        let rights = self.authorizer.rights();
        rights.check_quietly(&rights.policy(), caller, |check| definition.needs(check))?;
        self.shards
            .evaluators()
            .quarantine()
            .check(&definition.suspect(caller))
    }

    fn idle_interval(&self) -> Duration {
        (IDLE_INTERVAL_EACH * self.watchers.in_use() as u32)
            .clamp(IDLE_INTERVAL_MIN, IDLE_INTERVAL_MAX)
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
    /// What the last message has promised.
    due_after: Duration,
}

impl LiveQueries {
    /// `memory` counts kibibytes.
    pub(crate) fn new(
        (cluster, shards, feed): (&Arc<ClusterView>, &Arc<Shards>, &Arc<ChangeFeed>),
        authorizer: Authorizer,
        (watchers, memory): (Limiter, Limiter),
        stopping: Stopping,
    ) -> LiveQueries {
        metrics::describe_counter!(
            "cirrus_live_query_runs_total",
            "Runs of live queries. Equal ones share a run"
        );
        let cluster = cluster.clone();
        let shards = shards.clone();
        let feed = feed.clone();
        let services = Arc::new(Services {
            cluster,
            shards,
            feed,
            authorizer,
            watchers,
            memory,
        });
        LiveQueries {
            services,
            runners: Arc::default(),
            stopping,
        }
    }

    /// Opens a stream. A query that is refused ends alone, unless all are.
    pub(crate) async fn subscribe(
        &self,
        context: &RequestContext,
        request: SubscribeRequest,
    ) -> Result<Messages<SubscribeResponse>, Failure> {
        let Services {
            cluster,
            shards,
            authorizer,
            watchers,
            ..
        } = &*self.services;
        if !(1..=QUERIES_MAX).contains(&request.queries.len()) {
            let problem = format!(
                "are {}, and must be 1 to {QUERIES_MAX}",
                request.queries.len()
            );
            return Err(Failure::invalid_field("queries", problem));
        }
        cluster.check_speaks_for_cluster()?;
        // A new node assumes the first level until it has read the catalog. Its refusal must not
        // end a query for good.
        cluster
            .check_feature_level(feature_level::LAYOUT)
            .map_err(|_| Failure::unknown_feature_level())?;
        cluster.check_feature_level(feature_level::TRANSACTIONS)?;
        let definitions: Vec<_> = request
            .queries
            .iter()
            .map(|query| self.allowed(context, query))
            .collect();
        let first = match definitions
            .iter()
            .find_map(|definition| definition.as_ref().ok())
        {
            Some(first) => first,
            None => definitions[0].as_ref().map_err(Failure::clone)?,
        };
        // Whoever is denied here must not make the catalog's leader work. Each subscriber checks
        // again before its first result.
        authorizer.learn_rights(&context.caller).await?;
        drop(
            Meter::new(shards.evaluators(), &context.caller, first.user())
                .enter(context.deadline)
                .await?,
        );
        let mut outcomes = SelectAll::new();
        for (index, (definition, query)) in (0..).zip(definitions.into_iter().zip(&request.queries))
        {
            outcomes.push(match definition {
                Ok(definition) => {
                    let permit = watchers.try_acquire(context.tenant)?;
                    let membership = self.runners.join(&self.services, definition, context)?;
                    Subscriber::new(
                        &self.services,
                        membership,
                        (index, &query.known_digest),
                        permit,
                    )
                    .into_stream()
                }
                Err(failure) => stream::iter([SubscribeResponse {
                    index,
                    ..ended(failure)
                }])
                .boxed(),
            });
        }
        let services = self.services.clone();
        let stopping = self.stopping.clone();
        let origin = context.origin.clone();
        let due_after = services.idle_interval();
        let established = SubscribeResponse {
            next_within_ms: due_after.as_millis() as u32,
            ..SubscribeResponse::default()
        };
        let open = Open {
            outcomes,
            services,
            stopping,
            origin,
            tenant: context.tenant.id(),
            due_after,
        };
        Ok(stream::iter([Ok(established)])
            .chain(stream::try_unfold(open, next))
            .boxed())
    }

    fn allowed(&self, context: &RequestContext, query: &LiveQuery) -> Result<Definition, Failure> {
        let definition = Definition::new(
            query,
            &self.services.shards,
            self.services.cluster.sql_limits(),
        )?;
        self.services
            .authorizer
            .rights()
            .check(&context.caller, |check| definition.needs(check))?;
        Ok(definition)
    }
}

async fn next(mut open: Open) -> Result<Option<(SubscribeResponse, Open)>, Failure> {
    let Open {
        outcomes,
        origin,
        tenant,
        stopping,
        due_after,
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
    let message = tokio::select! {
        biased;
        failure = stopping.wait() => return Err(failure),
        message = outcome => message,
        () = tokio::time::sleep(due_after.mul_f32(rand::random_range(0.75..=1.0))) => Some(SubscribeResponse::default()),
    };
    open.due_after = open.services.idle_interval();
    Ok(message.map(|message| {
        (
            SubscribeResponse {
                next_within_ms: open.due_after.as_millis() as u32,
                ..message
            },
            open,
        )
    }))
}

/// Returns the kibibytes that a message takes in memory, roughly.
fn weight(message: &impl prost::Message) -> usize {
    message.encoded_len().div_ceil(1024)
}
