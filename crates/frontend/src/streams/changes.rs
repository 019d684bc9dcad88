//! `Changes.Follow` and `KeyValue.Watch`: streams of changes. A watcher is a client that reads one of them.
//!
//! Opening a stream counts as a request, and large messages count by their size. A stream that begins in the past also pays for its
//! processor time until it has caught up. After that it does not, since other users' writes determine how much of the log it must skip.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_access::{Action, Resource, needs};
use cirrus_cluster::ClusterView;
use cirrus_evaluator::Evaluators;
use cirrus_history::{ChangeFeed, Subscription};
use cirrus_machine::threads;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::follow_request::Start;
use cirrus_proto::v1::{ChangedKey, FollowRequest, FollowResponse, WatchRequest, WatchResponse};
use cirrus_proto::{Failure, Reason, routing};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tokio::time::Instant;

use super::{Messages, Stopping};
use crate::admission::Permit;
use crate::authorization::Authorizer;
use crate::context::RequestContext;
use crate::metering::Meter;

/// If reading the next changes takes this long, the last position is sent again, so that the client knows that the node is alive.
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_millis(1500);
/// A stream that catches up counts as another request after this much processor time, and waits as a request would.
const CPU_PER_REQUEST: Duration = Duration::from_millis(20);

/// Opens the streams of watchers.
pub(crate) struct Watchers {
    cluster: Arc<ClusterView>,
    feed: Arc<ChangeFeed>,
    evaluators: Arc<Evaluators>,
    authorizer: Authorizer,
    opening_timeout: Duration,
    stopping: Stopping,
}

/// The state of an open stream.
struct Open {
    messages: Messages<FollowResponse>,
    watched: Watched,
    meter: Meter,
    position: String,
    stopping: Stopping,
    _permit: Permit,
}

/// Reads a subscription, at its watcher's cost while that is in the past.
struct Reader {
    subscription: Subscription,
    meter: Meter,
    /// The time up to which the watcher pays; 0 if it began in the present.
    pays_until_ms: u64,
    uncounted_cpu: Duration,
}

impl Reader {
    async fn next(&mut self) -> Result<Option<FollowResponse>, Failure> {
        if !self.subscription.is_before(self.pays_until_ms) {
            return self.subscription.next().await;
        }
        while self.uncounted_cpu >= CPU_PER_REQUEST {
            match self.meter.enter(Instant::now() + SIGN_OF_LIFE_INTERVAL).await {
                Ok(_) => self.uncounted_cpu = Duration::ZERO,
                Err(failure) => tokio::time::sleep(failure.retry_after.ok_or(failure)?).await,
            }
        }
        let mut next = pin!(self.meter.measure_future(self.subscription.next()));
        poll_fn(|context| {
            let before = threads::cpu_time();
            let polled = next.as_mut().poll(context);
            self.uncounted_cpu += threads::cpu_time().saturating_sub(before);
            polled
        })
        .await
    }
}

/// What a caller watches.
struct Watched {
    authorizer: Authorizer,
    caller: Caller,
    prefix: Bytes,
    user: Bytes,
}

impl Watched {
    fn resource(&self) -> Resource<'_> {
        if self.prefix.is_empty() && !self.user.is_empty() {
            Resource::User(&self.user)
        } else {
            Resource::Prefix(&self.prefix)
        }
    }

    /// Returns the watched user, unless the caller may read everybody's data. A right to one name is none to its former holder's history.
    fn holder_of(&self) -> Option<&[u8]> {
        let policy = self.authorizer.rights().policy();
        self.resource().user().filter(|_| !policy.decide(&self.caller, Action::Read, &Resource::Prefix(b"")).allowed)
    }

    /// Leaves out what the caller may not read. Fails if it has lost its right to the whole stream.
    fn allowed_part(&self, mut message: FollowResponse) -> Result<FollowResponse, Failure> {
        let (rights, policy) = (self.authorizer.rights(), self.authorizer.rights().policy());
        rights.check_quietly(&policy, &self.caller, |check| check(Action::Read, self.resource()))?;
        let may_read = |resource: Resource<'_>| policy.decide(&self.caller, Action::Read, &resource).allowed;
        message.changes.retain_mut(|change| {
            change.keys.retain(|key| key.pair.as_ref().is_some_and(|pair| may_read(Resource::Key(&pair.key))));
            change.databases.retain(|changed| needs::database(changed.database.as_ref()).is_ok_and(may_read));
            // The command may have begun with somebody else's key.
            let routing_key = &change.routing_key;
            let is_shown =
                |key: &ChangedKey| key.pair.as_ref().is_some_and(|pair| routing::routing_key(&pair.key) == routing_key);
            if !may_read(Resource::User(routing_key)) && !change.keys.iter().any(is_shown) {
                change.routing_key.clear();
            }
            change.keys.len() + change.databases.len() > 0
        });
        Ok(message)
    }
}

impl Watchers {
    pub(crate) fn new(
        cluster: &Arc<ClusterView>,
        feed: &Arc<ChangeFeed>,
        evaluators: &Arc<Evaluators>,
        authorizer: Authorizer,
        opening_timeout: Duration,
        stopping: Stopping,
    ) -> Watchers {
        Watchers {
            cluster: cluster.clone(),
            feed: feed.clone(),
            evaluators: evaluators.clone(),
            authorizer,
            opening_timeout,
            stopping,
        }
    }

    /// Opens a stream with the changes of a prefix.
    pub(crate) async fn watch(
        &self,
        context: &RequestContext,
        permit: Permit,
        request: WatchRequest,
    ) -> Result<Messages<WatchResponse>, Failure> {
        let WatchRequest { prefix, position, batch_size } = request;
        let request =
            FollowRequest { start: Some(Start::Position(position)), prefix, batch_size, ..Default::default() };
        let messages = self.follow(context, permit, request, false).await?;
        Ok(messages.map_ok(|FollowResponse { changes, position, .. }| WatchResponse { changes, position }).boxed())
    }

    /// Opens a stream of changes. Without `has_databases`, it has only those of keys.
    pub(crate) async fn follow(
        &self,
        context: &RequestContext,
        _permit: Permit,
        request: FollowRequest,
        has_databases: bool,
    ) -> Result<Messages<FollowResponse>, Failure> {
        let (authorizer, caller) = (self.authorizer.clone(), context.caller.clone());
        let watched = Watched { authorizer, caller, prefix: request.prefix.clone(), user: request.user.clone() };
        self.authorizer.check_with_latest(&watched.caller, Action::Read, watched.resource()).await?;
        self.cluster.check_speaks_for_cluster()?;
        let meter = Meter::new(&self.evaluators, &watched.caller, watched.resource().user().unwrap_or_default());
        drop(meter.enter(context.deadline).await?);
        let pays_until_ms = match &request.start {
            Some(Start::Position(position)) if position.is_empty() => 0,
            Some(_) => self.cluster.now_ms(),
            None => 0,
        };
        let opening = meter.measure_future(self.feed.follow(request, has_databases, watched.holder_of()));
        let opening = tokio::time::timeout(self.opening_timeout, opening);
        let late = |_| Failure::new(Reason::DeadlineExceeded, "the stream's beginning was not found in time");
        let subscription = opening.await.map_err(late)??;
        let reader = Reader { subscription, meter: meter.clone(), pays_until_ms, uncounted_cpu: Duration::ZERO };
        let messages = stream::try_unfold(reader, |mut reader| async move {
            Ok(reader.next().await?.map(|message| (message, reader)))
        })
        .boxed();
        let open = Open { messages, watched, meter, position: String::new(), stopping: self.stopping.clone(), _permit };
        Ok(stream::try_unfold(open, next).boxed())
    }
}

async fn next(mut open: Open) -> Result<Option<(FollowResponse, Open)>, Failure> {
    let message = tokio::select! {
        biased;
        failure = open.stopping.wait() => return Err(failure),
        message = open.messages.try_next() => message?,
        () = tokio::time::sleep(SIGN_OF_LIFE_INTERVAL) => {
            Some(FollowResponse { position: open.position.clone(), ..Default::default() })
        }
    };
    let message = message.map(|message| open.watched.allowed_part(message)).transpose()?;
    Ok(message.map(|message| {
        open.meter.charge_answer(message.encoded_len());
        open.position.clone_from(&message.position);
        (message, open)
    }))
}
