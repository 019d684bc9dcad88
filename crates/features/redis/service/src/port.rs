//! Attaches Redis's connections to the gateway.

use std::sync::Arc;
use std::time::Duration;

use cirrus_control_plane::Surveyor;
use cirrus_gateway::{Gateway, Messages, Session, Sessions, Transport};
use cirrus_limiter::{Limiter, Tenant};
use cirrus_platform::{Stream, requesters};
use cirrus_proto::internal::v1::{
    Caller, CountKeys, KeyCount, RedisExecute, RedisPeerRequest, RedisPeerResponse,
    RedisReplyRequest,
};
use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, v1};
use futures::future::BoxFuture;

use crate::operations::{AskReplyHolder, Count, Execute};
use crate::peer_client::RedisResponder;
use crate::{AbsentNodes, Backend, Login, RedisAnswers, RedisPeers, Service, Settings};

/// The port for Redis's clients.
#[derive(Clone)]
pub struct Port {
    shared: Arc<Shared>,
}

/// What serves both the clients and the other nodes.
struct Shared {
    service: Arc<Service>,
    gateway: Arc<Gateway>,
    peers: Arc<RedisPeers>,
    surveyor: Arc<Surveyor>,
    sessions: Arc<Sessions>,
    buffers: Limiter,
}

impl Shared {
    fn backend_for(&self, session: Session) -> Arc<dyn Backend> {
        Arc::new(LoggedIn {
            session,
            gateway: self.gateway.clone(),
            peers: self.peers.clone(),
            surveyor: self.surveyor.clone(),
            buffers: self.buffers.clone(),
        })
    }
}

impl RedisResponder for Shared {
    fn answer(&self, mut request: RedisPeerRequest) -> BoxFuture<'_, RedisPeerResponse> {
        let caller = request.caller.take().unwrap_or_default();
        let backend = self.backend_for(self.sessions.open_for_peer(caller));
        Box::pin(self.service.answer_peer(backend, request))
    }
}

impl Port {
    /// The node's [`Limits::answer_bytes`] also limits the large requests that are arriving, and
    /// the large replies that wait, of all connections together.
    pub fn new(
        gateway: &Arc<Gateway>,
        peers: &Arc<RedisPeers>,
        surveyor: &Arc<Surveyor>,
        settings: Settings,
    ) -> Port {
        let buffer_bytes = gateway.limits().answer_bytes;
        let shared = Arc::new(Shared {
            service: Service::new(settings, gateway.drain().clone()),
            gateway: gateway.clone(),
            peers: peers.clone(),
            surveyor: surveyor.clone(),
            sessions: Sessions::new(gateway.clone(), "Redis"),
            buffers: Limiter::of_kibibytes(
                "redis_buffers",
                "KiB of Redis buffers",
                buffer_bytes >> 10,
            ),
        });

        let responder: Arc<dyn RedisResponder> = shared.clone();
        peers.attach(&responder);
        Port { shared }
    }

    /// Empties the caches of users who are erased, until the future is dropped.
    pub async fn forget_erased_users(self) {
        let mut erasures = self.shared.gateway.erasures();
        loop {
            erasures.changed().await;
            self.shared
                .service
                .forget_users(&|user| erasures.of_user(user) > 0);
        }
    }

    /// Serves a connection until it ends.
    pub async fn serve(&self, stream: Box<dyn Stream>, address: String, transport: &dyn Transport) {
        let login = Accepted {
            port: self,
            transport,
        };
        crate::serve(self.shared.service.clone(), stream, address, &login).await;
    }
}

/// A connection that has not necessarily logged in.
struct Accepted<'a> {
    port: &'a Port,
    transport: &'a dyn Transport,
}

impl Login for Accepted<'_> {
    fn log_in<'a>(
        &'a self,
        secret: Option<[&'a [u8]; 2]>,
    ) -> BoxFuture<'a, Result<Arc<dyn Backend>, Failure>> {
        Box::pin(async move {
            let session = self
                .port
                .shared
                .sessions
                .log_in(self.transport, secret)
                .await?;
            Ok(self.port.shared.backend_for(session))
        })
    }
}

struct LoggedIn {
    session: Session,
    gateway: Arc<Gateway>,
    peers: Arc<RedisPeers>,
    surveyor: Arc<Surveyor>,
    buffers: Limiter,
}

impl Backend for LoggedIn {
    fn caller(&self) -> &Caller {
        self.session.client().caller()
    }

    fn limits(&self) -> Limits {
        self.gateway.limits()
    }

    fn now_ms(&self) -> u64 {
        self.gateway.now_ms()
    }

    fn tenant(&self) -> Tenant {
        self.session.client().tenant()
    }

    fn buffers(&self) -> &Limiter {
        &self.buffers
    }

    fn erasures(&self) -> u32 {
        let user = self.session.client().only_user();
        if user.is_empty() {
            0
        } else {
            self.gateway.erasures().of_user(user)
        }
    }

    fn revocation(&self) -> Option<Failure> {
        self.session.revocation()
    }

    fn check_read(&self, key: &[u8]) -> Result<(), Failure> {
        self.session.check_read(key)
    }

    fn node_rank(&self) -> u64 {
        self.peers.node_rank()
    }

    fn ask_others<'a>(
        &'a self,
        request: &'a RedisPeerRequest,
        absent: AbsentNodes,
    ) -> BoxFuture<'a, RedisAnswers> {
        Box::pin(self.peers.ask_others(request, absent))
    }

    fn is_cut_off(&self) -> bool {
        self.session.is_cut_off()
    }

    fn may_read_prefix(&self, prefix: &[u8]) -> bool {
        self.session.may_read_prefix(prefix)
    }

    fn admit(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.session.admit())
    }

    fn pause_owed(&self) -> Duration {
        self.session.pause_owed()
    }

    fn measure(&self, work: &mut dyn FnMut()) {
        self.session.measure(work);
    }

    fn execute(
        &self,
        request: RedisExecute,
        may_write: bool,
    ) -> BoxFuture<'_, Result<v1::RedisExecuteResponse, Failure>> {
        Box::pin(async move {
            let is_slow = matches!(
                request.route(),
                v1::RedisRoute::Alone | v1::RedisRoute::Large
            );
            let slow_session = is_slow.then(|| Box::new(self.session.with_longest_deadline()));
            let session = slow_session.as_deref().unwrap_or(&self.session);
            if !may_write {
                return session.read(Execute(request)).await;
            }

            let attempt = |id, is_first_attempt| {
                let mut attempt = RedisExecute {
                    request_id: Some(id),
                    is_first_attempt,
                    ..request.clone()
                };
                for (index, job) in attempt.jobs.iter_mut().enumerate() {
                    job.is_abandoned = requesters::has_left(index);
                }
                Execute(attempt)
            };
            session.write(attempt).await
        })
    }

    fn ask_reply_holder(
        &self,
        request: RedisReplyRequest,
    ) -> BoxFuture<'_, Result<v1::RedisResult, Failure>> {
        Box::pin(self.session.read(AskReplyHolder(&self.peers, request)))
    }

    fn scan(
        &self,
        request: v1::ScanRequest,
    ) -> BoxFuture<'_, Result<Vec<v1::KeyValuePair>, Failure>> {
        Box::pin(self.session.scan(request))
    }

    fn count_keys(&self, request: CountKeys) -> BoxFuture<'_, Result<KeyCount, Failure>> {
        Box::pin(self.session.read(Count(request)))
    }

    fn watch(
        &self,
        request: v1::WatchRequest,
    ) -> BoxFuture<'_, Result<Messages<v1::WatchResponse>, Failure>> {
        Box::pin(self.session.open_stream(request))
    }

    fn status(&self) -> BoxFuture<'_, Result<v1::StatusResponse, Failure>> {
        Box::pin(async {
            // This also checks that the caller's credentials still count.
            let status = self.session.call(v1::StatusRequest::default()).await?;
            if self.caller().end_user().is_none() {
                return Ok(status);
            }

            // The protocol of Redis Cluster needs the nodes' addresses, even for an end user.
            Ok(self.surveyor.status_in(v1::StatusScope::Unspecified).await)
        })
    }
}
