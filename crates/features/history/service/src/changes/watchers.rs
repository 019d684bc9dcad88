//! `Changes.Follow` and `KeyValue.Watch`: streams of changes. A watcher is a client that reads one
//! of them.
//!
//! Opening a stream counts as a request. After that, it pays for its processor time, and for large
//! messages by their size.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use cirrus_auth::{Action, Resource, needs};
use cirrus_gateway::{Authorizer, Gateway, Messages, Meter, RequestContext, Stopping};
use cirrus_limiter::Permit;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::limits::CLIENT_MESSAGE_BYTES;
use cirrus_proto::v1::{
    Change, ChangedKey, FollowRequest, FollowResponse, SqlDatabase, WatchRequest, WatchResponse,
};
use cirrus_proto::{Failure, Reason, routing};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tokio::time::Instant;

use crate::{History, Subscription};

/// If the next message is this late, the last position is sent again, so that the client knows that
/// the stream is alive.
const LATE_AFTER: Duration = Duration::from_millis(500);
/// How long a stream waits for its user's debt before it asks again.
const DEBT_WAIT_MAX: Duration = Duration::from_millis(1500);
/// A stream counts as another request after this much processor time, and waits as a request would.
const CPU_PER_REQUEST: Duration = Duration::from_millis(20);

/// A part of a large change takes no further key once it has this size.
const PART_BYTES_TARGET: usize = 1 << 20;

/// The state of an open stream.
struct Open {
    messages: Messages<MeteredMessage>,
    next_within: Duration,
    watched: Watched,
    meter: Meter,
    position: String,
    /// Whether the client's protocol limits the size of a message.
    divides_changes: bool,
    /// What is left to send of the last message.
    parts: VecDeque<FollowResponse>,
    stopping: Stopping,
    _permit: Permit,
}

/// A message of a subscription.
pub struct MeteredMessage {
    /// The changes, and the position after them.
    pub message: FollowResponse,
    /// The time within which the next message is expected.
    next_within: Duration,
}

/// Reads a subscription, at its watcher's cost.
struct Reader {
    subscription: Subscription,
    meter: Meter,
    uncounted_cpu: Duration,
}

impl Reader {
    /// Waits for the next message, and charges the processor time that this takes.
    async fn next(&mut self) -> Result<Option<FollowResponse>, Failure> {
        let read_time = self.subscription.take_read_time();
        self.meter.charge_time(read_time);
        self.uncounted_cpu += read_time;

        // After each `CPU_PER_REQUEST` of processor time, the stream must be admitted like a new
        // request. If the refusal has a retry delay, it waits and tries again.
        while self.uncounted_cpu >= CPU_PER_REQUEST {
            match Box::pin(self.meter.enter(Instant::now() + DEBT_WAIT_MAX)).await {
                Ok(_) => self.uncounted_cpu = Duration::ZERO,
                Err(failure) => match failure.retry_after {
                    Some(delay) => tokio::time::sleep(delay).await,
                    None => return Err(failure),
                },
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

/// Reads a subscription at a meter's cost.
pub fn metered(subscription: Subscription, meter: Meter) -> Messages<MeteredMessage> {
    let reader = Reader {
        subscription,
        meter,
        uncounted_cpu: Duration::ZERO,
    };
    let next = |mut reader: Reader| async move {
        let Some(message) = reader.next().await? else {
            return Ok(None);
        };
        let metered = MeteredMessage {
            message,
            next_within: reader.subscription.progress_interval(),
        };
        Ok(Some((metered, reader)))
    };
    stream::try_unfold(reader, next).boxed()
}

/// What a caller watches.
struct Watched {
    authorizer: Authorizer,
    caller: Caller,
    key: Option<Bytes>,
    prefix: Bytes,
    user: Bytes,
    database: Option<SqlDatabase>,
}

impl Watched {
    fn resource(&self) -> Resource<'_> {
        if let Some(key) = &self.key {
            Resource::Key(key)
        } else if let Some(database) = &self.database {
            Resource::Database(&database.user, &database.dbname)
        } else if self.prefix.is_empty() && !self.user.is_empty() {
            Resource::User(&self.user)
        } else {
            Resource::Prefix(&self.prefix)
        }
    }

    /// Returns the user whose changes from before their last erasure the feed must leave out: the
    /// name may have belonged to somebody else then. Returns `None` if no single user is watched,
    /// or if the caller may read everybody's data.
    fn holder_of(&self) -> Option<&[u8]> {
        let policy = self.authorizer.rights().policy();
        let user = self.resource().user()?;
        let all_data = Resource::Prefix(b"");
        if policy.decide(&self.caller, Action::Read, &all_data).allowed {
            return None;
        }
        Some(user)
    }

    /// Leaves out what the caller may not read. Fails if it has lost its right to the whole stream.
    fn allowed_part(&self, mut message: FollowResponse) -> Result<FollowResponse, Failure> {
        let rights = self.authorizer.rights();
        let policy = self.authorizer.rights().policy();
        rights.check_quietly(&policy, &self.caller, |check| {
            check(Action::Read, self.resource())
        })?;

        let may_read =
            |resource: Resource<'_>| policy.decide(&self.caller, Action::Read, &resource).allowed;
        message.changes.retain_mut(|change| {
            change.keys.retain(|key| {
                key.pair
                    .as_ref()
                    .is_some_and(|pair| may_read(Resource::Key(&pair.key)))
            });
            change
                .databases
                .retain(|changed| needs::database(changed.database.as_ref()).is_ok_and(may_read));

            // The command may have begun with somebody else's key. Its routing key is hidden,
            // unless the caller may read that user, or sees it in one of the keys anyway.
            let routing_key = &change.routing_key;
            let is_shown = |key: &ChangedKey| {
                key.pair
                    .as_ref()
                    .is_some_and(|pair| routing::routing_key(&pair.key) == routing_key)
            };
            if !may_read(Resource::User(routing_key)) && !change.keys.iter().any(is_shown) {
                change.routing_key.clear();
            }

            !change.keys.is_empty() || !change.databases.is_empty()
        });
        Ok(message)
    }
}

/// Opens a stream with the changes of a key or a prefix.
pub(crate) async fn watch(
    history: &History,
    gateway: &Gateway,
    context: &RequestContext,
    request: WatchRequest,
) -> Result<Messages<WatchResponse>, Failure> {
    let has_databases = false;
    let messages = follow(history, gateway, context, request.into(), has_databases).await?;
    let convert = |message: FollowResponse| WatchResponse {
        changes: message.changes,
        position: message.position,
    };
    Ok(messages.map_ok(convert).boxed())
}

/// Opens a stream of changes. Without `has_databases`, it has only those of keys.
pub(crate) async fn follow(
    history: &History,
    gateway: &Gateway,
    context: &RequestContext,
    mut request: FollowRequest,
    has_databases: bool,
) -> Result<Messages<FollowResponse>, Failure> {
    let _permit = history.watchers.try_acquire(context.tenant)?;
    copy_names(&mut request);
    let watched = Watched {
        authorizer: gateway.authorizer.clone(),
        caller: context.caller.clone(),
        key: request.key.clone(),
        prefix: request.prefix.clone(),
        user: request.user.clone(),
        database: request.database.clone(),
    };
    gateway
        .authorizer
        .check_with_latest(&watched.caller, Action::Read, watched.resource())
        .await?;
    gateway.cluster().check_speaks_for_cluster()?;

    // Opening the stream counts as one request.
    let meter = Meter::new(
        gateway.evaluators(),
        &watched.caller,
        watched.resource().user().unwrap_or_default(),
    );
    drop(meter.enter(context.deadline).await?);

    let answers = context.origin.as_ref().map(|origin| origin.answers.clone());
    let tenant = context.tenant.id();
    let has_room = Box::new(move || {
        answers
            .as_ref()
            .is_none_or(|answers| answers.has_room_for_change(tenant))
    });
    let opening = meter.measure_future(history.changes.follow(
        request,
        has_databases,
        watched.holder_of(),
        has_room,
    ));
    let opening = tokio::time::timeout(gateway.shards.deadlines().longest, opening);
    let late = |_| {
        Failure::new(
            Reason::DeadlineExceeded,
            "the stream timed out while looking for its start position; retry the request",
        )
    };
    let subscription = opening.await.map_err(late)??;

    let next_within = subscription.progress_interval();
    let messages = metered(subscription, meter.clone());
    let open = Open {
        messages,
        next_within,
        watched,
        meter,
        position: String::new(),
        divides_changes: context.protocol.starts_with("gRPC"),
        parts: VecDeque::new(),
        stopping: gateway.stopping.clone(),
        _permit,
    };
    Ok(stream::try_unfold(open, next).boxed())
}

/// Gives the request's names their own memory. They stay for as long as the stream does, and as
/// slices they would keep the whole request in memory.
fn copy_names(request: &mut FollowRequest) {
    request.key = request.key.as_deref().map(Bytes::copy_from_slice);
    request.prefix = Bytes::copy_from_slice(&request.prefix);
    request.user = Bytes::copy_from_slice(&request.user);
    if let Some(database) = &mut request.database {
        database.user = Bytes::copy_from_slice(&database.user);
    }
}

/// Returns what the caller may read of the next message, or the last position if that is late.
async fn next(mut open: Open) -> Result<Option<(FollowResponse, Open)>, Failure> {
    if let Some(part) = open.parts.pop_front() {
        return Ok(Some((part, open)));
    }

    let message = tokio::select! {
        biased;
        failure = open.stopping.wait() => return Err(failure),
        received = open.messages.try_next() => {
            let Some(metered) = received? else {
                return Ok(None);
            };
            open.next_within = metered.next_within;
            metered.message
        }
        () = tokio::time::sleep(open.next_within + LATE_AFTER) => {
            FollowResponse { position: open.position.clone(), ..Default::default() }
        }
    };

    let message = open.watched.allowed_part(message)?;
    let message_bytes = message.encoded_len();
    open.meter.charge_answer(message_bytes);

    if open.divides_changes && message_bytes > CLIENT_MESSAGE_BYTES {
        let position_before = std::mem::replace(&mut open.position, message.position.clone());
        open.parts = divide(message, &position_before);
        let first = open.parts.pop_front().expect("a message has a last part");
        return Ok(Some((first, open)));
    }

    open.position.clone_from(&message.position);
    Ok(Some((message, open)))
}

/// Divides a message with one large change. Only the last part moves the position on, so that a
/// client which resumes in between misses no key.
fn divide(mut message: FollowResponse, position_before: &str) -> VecDeque<FollowResponse> {
    debug_assert_eq!(message.changes.len(), 1, "a large change comes alone");
    let mut parts = VecDeque::new();
    let change = &mut message.changes[0];
    let keys = std::mem::take(&mut change.keys);
    let databases = std::mem::take(&mut change.databases);

    let mut part_bytes = 0;
    for key in keys {
        if part_bytes >= PART_BYTES_TARGET {
            let part_keys = std::mem::take(&mut change.keys);
            let part = Change {
                keys: part_keys,
                is_incomplete: true,
                ..change.clone()
            };
            parts.push_back(FollowResponse {
                changes: vec![part],
                position: position_before.to_owned(),
                begins_at_ms: 0,
            });
            part_bytes = 0;
        }
        part_bytes += key.encoded_len();
        change.keys.push(key);
    }

    change.databases = databases;
    parts.push_back(message);
    parts
}
