//! The gRPC services, and the limits on their connections and messages.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cirrus_node::ClusterNode;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::internal::v1::node_server::NodeServer;
use cirrus_proto::v1::access_server::AccessServer;
use cirrus_proto::v1::backups_server::BackupsServer;
use cirrus_proto::v1::changes_server::ChangesServer;
use cirrus_proto::v1::cluster_server::ClusterServer;
use cirrus_proto::v1::history_server::HistoryServer;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_proto::v1::key_value_server::{KeyValueServer, SERVICE_NAME as KEY_VALUE_SERVICE};
use cirrus_proto::v1::procedures_server::ProceduresServer;
use cirrus_proto::v1::security_server::SecurityServer;
use cirrus_proto::v1::sql_server::SqlServer;
use cirrus_proto::{CLUSTER_METADATA, Failure, PASS_TO_METADATA, RECEIVER_METADATA};
use cirrus_replication::NodeChannel;
use futures::future::{BoxFuture, Either};
use http_body_util::BodyExt as _;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tower_service::Service;

use crate::admission::Admission;
use crate::answers::CountedBody;
use crate::backups::BackupsService;
use crate::changes::Watchers;
use crate::cluster::ClusterService;
use crate::edge::Edge;
use crate::history::HistoryService;
use crate::incoming::Incoming;
use crate::key_value::KeyValueService;
use crate::node::NodeService;
use crate::places::{Origin, Place};
use crate::procedures::ProceduresService;
use crate::security::{AccessService, Gate, Passage, SecurityService};
use crate::sql::SqlService;
use crate::transit::Transit;
use crate::whole_messages::WholeMessages;

/// Maximum size of a message to the public services. It is far above the limits on keys and values. A value that is too large therefore
/// reaches validation, whose error names the exceeded limit.
pub(crate) const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of health watches and reflection streams. Strangers may open them.
const OPEN_STREAMS_MAX: usize = 1024;

/// Strangers may send a request to `Enroll`.
const SECURITY_MESSAGE_BYTES_MAX: usize = 256 * 1024;

/// Flow-control windows: the number of bytes that a peer may send before this node has read them, first for one request, and then for one
/// connection.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// A client that has been silent for this interval gets a ping, and is disconnected if it does not answer within the timeout. The timeout
/// is long enough for slow readers, since a ping arrives only after all data that is buffered in the kernels.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(40);

/// Maximum size of a request's headers, in bytes.
const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// Creates a server without services. It enforces the limits above on each connection.
pub(crate) fn server(streams_per_connection: u32) -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(streams_per_connection)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_adaptive_window(Some(false))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
}

/// All gRPC services. Nearly all requests are for `KeyValue`. They bypass the router, which would box and copy them.
#[derive(Clone)]
pub(crate) struct Services {
    node: Arc<ClusterNode>,
    gate: Arc<Gate>,
    open_streams: Arc<Admission>,
    incoming: Arc<Incoming>,
    transit: Arc<Transit>,
    key_value: KeyValueServer<KeyValueService>,
    others: Routes,
}

type Answer = Result<http::Response<Body>, Infallible>;

type Pending = Either<BoxFuture<'static, Answer>, <Routes as Service<http::Request<Body>>>::Future>;

/// The future of an answer. It wraps the answer's body, so that the waiting bytes are counted.
pub(crate) struct Answering {
    answer: Pending,
    origin: Option<Origin>,
}

impl Future for Answering {
    type Output = Result<http::Response<CountedBody<Body>>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(Pin::new(&mut self.answer).poll(context))?;
        Poll::Ready(Ok(response.map(|body| CountedBody::new(body, self.origin.take()))))
    }
}

impl Service<http::Request<Body>> for Services {
    type Response = http::Response<CountedBody<Body>>;
    type Error = Infallible;
    type Future = Answering;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // Always ready, since the services themselves limit the number of requests.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let origin = request.extensions_mut().get_mut::<Origin>().map(|origin| {
            origin.number = origin.place.number_request();
            origin.clone()
        });
        let place = origin.as_ref().map(|origin| &*origin.place);
        match self.next_node(place, &request) {
            Ok(None) => {}
            Ok(Some(to)) => {
                let transit = Arc::clone(&self.transit);
                let passed_on = async move {
                    Ok(transit.pass_on(&to, request).await.unwrap_or_else(|failure| Status::from(failure).into_http()))
                };
                return Answering { answer: Either::Left(Box::pin(passed_on)), origin };
            }
            Err(failure) => return Answering { answer: refusal(failure), origin },
        }
        let passed = self.gate.try_pass(place, request.headers(), request.uri().path());
        let answer = match passed {
            Ok(Passage::Open(caller)) => self.dispatch(caller, request),
            Ok(Passage::Slow) => {
                let (mut services, origin, (parts, body)) = (self.clone(), origin.clone(), request.into_parts());
                Either::Left(Box::pin(async move {
                    let place = origin.as_ref().map(|origin| &*origin.place);
                    match services.gate.pass(place, &parts.headers, parts.uri.path()).await {
                        Ok(caller) => services.dispatch(caller, http::Request::from_parts(parts, body)).await,
                        Err(failure) => refusal(failure).await,
                    }
                }) as BoxFuture<'static, Answer>)
            }
            Err(failure) => refusal(failure),
        };
        Answering { answer, origin }
    }
}

fn refusal(failure: Failure) -> Pending {
    Either::Left(Box::pin(async move { Ok(Status::from(failure).into_http()) }))
}

impl Services {
    /// Checks that a call from another node is meant for this one, and returns the node to which it should be passed on, if any. This comes
    /// before the gate, whose refusal would not tell the sender to drop its connection.
    fn next_node(
        &self,
        place: Option<&Place>,
        request: &http::Request<Body>,
    ) -> Result<Option<http::HeaderValue>, Failure> {
        let headers = request.headers();
        let Some(receiver) = headers.get(RECEIVER_METADATA) else { return Ok(None) };
        self.node
            .cluster()
            .check_receiver(receiver.as_bytes(), headers.get(CLUSTER_METADATA).map(http::HeaderValue::as_bytes))?;
        let Some(to) = headers.get(PASS_TO_METADATA) else { return Ok(None) };
        self.gate.check_member(place, headers, request.uri().path())?;
        Ok(Some(to.clone()))
    }

    /// Passes a request that the gate has let in to its service.
    fn dispatch(&mut self, caller: Caller, mut request: http::Request<Body>) -> Pending {
        if let Some(meant) = request.headers().get(CLUSTER_METADATA)
            && let Err(failure) = self.node.cluster().check_cluster(meant.as_bytes())
        {
            return refusal(failure);
        }
        if !caller.is_anonymous() {
            request.extensions_mut().insert(caller);
        }
        let path = request.uri().path();
        if path.split('/').nth(1) == Some(KEY_VALUE_SERVICE) {
            return Either::Left(self.key_value.call(request.map(|body| WholeMessages::new(body, &self.incoming))));
        }
        let is_open_stream = path.starts_with("/grpc.") && !path.ends_with("/Check");
        let admitted = match is_open_stream.then(|| self.open_streams.admit()).transpose() {
            Ok(admitted) => admitted,
            Err(failure) => return refusal(failure),
        };
        let answer = self.others.call(request.map(|body| Body::new(WholeMessages::new(body, &self.incoming))));
        let Some(admitted) = admitted else { return Either::Right(answer) };
        // The answer's body keeps the place until the stream ends.
        let keep_place = move |frame| (frame, &admitted).0;
        Either::Left(Box::pin(async move { Ok(answer.await?.map(|body| Body::new(body.map_frame(keep_place)))) }))
    }
}

/// The services of `cirrus.v1`.
pub(crate) struct Public {
    pub(crate) key_value: Arc<KeyValueService>,
    pub(crate) procedures: Arc<ProceduresService>,
    pub(crate) sql: SqlService,
    pub(crate) cluster: ClusterService,
    pub(crate) changes: Arc<Watchers>,
    pub(crate) history: HistoryService,
    pub(crate) backups: BackupsService,
    pub(crate) access: AccessService,
    pub(crate) security: SecurityService,
}

/// Creates all services.
pub(crate) fn services(
    edge: &Arc<Edge>,
    incoming: Arc<Incoming>,
    public: Public,
    health: HealthReporter,
) -> Result<Services, tonic_reflection::server::Error> {
    let Public { key_value, procedures, sql, cluster, changes, history, backups, access, security } = public;
    let node = NodeService::new(Arc::clone(edge));
    let others = Routes::new(ProceduresServer::from_arc(procedures).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(SqlServer::new(sql).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(ClusterServer::new(cluster))
        .add_service(ChangesServer::from_arc(changes))
        .add_service(HistoryServer::new(history).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(BackupsServer::new(backups))
        .add_service(AccessServer::new(access))
        .add_service(SecurityServer::new(security).max_decoding_message_size(SECURITY_MESSAGE_BYTES_MAX))
        .add_service(NodeServer::new(node).max_decoding_message_size(cirrus_replication::MESSAGE_BYTES_MAX))
        .add_service(HealthServer::new(HealthService::from_health_reporter(health)))
        .add_service(reflection().build_v1()?)
        // Most released clients of the reflection service still use v1alpha.
        .add_service(reflection().build_v1alpha()?);
    let key_value = KeyValueServer::from_arc(key_value).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Ok(Services {
        node: Arc::clone(&edge.node),
        gate: Arc::clone(&edge.gate),
        open_streams: Arc::new(Admission::new("health watches and reflection streams", OPEN_STREAMS_MAX)),
        incoming,
        transit: Transit::new(edge.node.replication()),
        key_value,
        others: others.prepare(),
    })
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(cirrus_proto::PUBLIC_FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// Creates a client for another node's `KeyValue` service, with the same limit on the size of messages.
pub(crate) fn key_value_client(channel: NodeChannel) -> KeyValueClient<NodeChannel> {
    KeyValueClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}
