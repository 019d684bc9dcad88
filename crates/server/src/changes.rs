//! `Changes.Follow` and `KeyValue.Watch`: streams of changes. A watcher is a client that reads one of them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_access::{Action, Resource, needs};
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::changes_server::Changes;
use cirrus_proto::v1::follow_request::Start;
use cirrus_proto::v1::{ChangedKey, FollowRequest, FollowResponse, WatchRequest, WatchResponse};
use cirrus_proto::{Failure, Reason, routing};
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::admission::{Admission, Admitted};
use crate::edge::{Edge, code_of};
use crate::observation::Rpc;
use crate::security::caller_of;
use crate::stop::stops;

/// If reading the next changes takes this long, the last position is sent again, so that the client knows that the node is alive.
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_millis(1500);

/// Opens the streams of watchers.
pub(crate) struct Watchers {
    edge: Arc<Edge>,
    admission: Admission,
    follow: Rpc,
    watch: Rpc,
    stopping: watch::Receiver<bool>,
}

/// The state of an open stream.
struct Open {
    messages: BoxStream<'static, Result<FollowResponse, Failure>>,
    watched: Watched,
    position: String,
    stopping: watch::Receiver<bool>,
    _admitted: Admitted,
}

/// What a caller watches.
struct Watched {
    edge: Arc<Edge>,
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

    /// Leaves out what the caller may not read. Fails if it has lost its right to the whole stream.
    fn allowed_part(&self, mut message: FollowResponse) -> Result<FollowResponse, Failure> {
        let (rights, policy) = (self.edge.gate.rights(), self.edge.gate.rights().policy());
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

type Messages<M> = BoxStream<'static, Result<M, Status>>;

impl Watchers {
    /// `stopping` becomes true when the node stops. This ends all streams with an error, so that the watchers go on at another node.
    pub(crate) fn new(edge: Arc<Edge>, watchers_max: usize, stopping: watch::Receiver<bool>) -> Watchers {
        let admission = Admission::new("watchers", watchers_max);
        Watchers { edge, admission, follow: Rpc::new("Changes/Follow"), watch: Rpc::new("KeyValue/Watch"), stopping }
    }

    /// Opens a stream with the changes of a prefix.
    pub(crate) async fn watch(
        &self,
        caller: Caller,
        request: WatchRequest,
    ) -> Result<Messages<WatchResponse>, Failure> {
        let WatchRequest { prefix, position, batch_size } = request;
        let request =
            FollowRequest { start: Some(Start::Position(position)), prefix, batch_size, ..Default::default() };
        let messages = self.open(&self.watch, caller, request, false).await?;
        Ok(messages.map_ok(|FollowResponse { changes, position, .. }| WatchResponse { changes, position }).boxed())
    }

    /// In the metrics, the request counts as answered once the stream is open.
    async fn open(
        &self,
        rpc: &Rpc,
        caller: Caller,
        request: FollowRequest,
        has_databases: bool,
    ) -> Result<Messages<FollowResponse>, Failure> {
        let observation = rpc.begin();
        let watched = Watched {
            edge: Arc::clone(&self.edge),
            caller,
            prefix: request.prefix.clone(),
            user: request.user.clone(),
        };
        let opening = async {
            let admitted = self.admission.admit_for(&watched.caller)?;
            self.edge.gate.check_with_latest(&watched.caller, Action::Read, watched.resource()).await?;
            self.edge.node.cluster().check_speaks_for_cluster()?;
            let following = tokio::time::timeout(
                self.edge.deadlines.longest,
                self.edge.node.changes().follow(request, has_databases),
            );
            let late = |_| Failure::new(Reason::DeadlineExceeded, "the stream's beginning was not found in time");
            Ok((admitted, following.await.map_err(late)??))
        };
        let opened = opening.await;
        observation.answer(code_of(&opened));
        let (_admitted, follower) = opened?;
        let messages = stream::try_unfold(follower, |mut follower| async move {
            Ok(follower.next().await?.map(|message| (message, follower)))
        });
        let open = Open {
            messages: messages.boxed(),
            watched,
            position: String::new(),
            stopping: self.stopping.clone(),
            _admitted,
        };
        Ok(stream::try_unfold(open, next).boxed())
    }
}

async fn next(mut open: Open) -> Result<Option<(FollowResponse, Open)>, Status> {
    let message = tokio::select! {
        biased;
        failure = stops(&mut open.stopping) => return Err(failure.into()),
        message = open.messages.try_next() => message?,
        () = tokio::time::sleep(SIGN_OF_LIFE_INTERVAL) => {
            Some(FollowResponse { position: open.position.clone(), ..Default::default() })
        }
    };
    let message = message.map(|message| open.watched.allowed_part(message)).transpose()?;
    Ok(message.map(|message| {
        open.position.clone_from(&message.position);
        (message, open)
    }))
}

#[tonic::async_trait]
impl Changes for Watchers {
    type FollowStream = Messages<FollowResponse>;

    async fn follow(&self, request: Request<FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        Ok(Response::new(self.open(&self.follow, caller_of(request.extensions()), request.into_inner(), true).await?))
    }
}
