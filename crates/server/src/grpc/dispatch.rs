//! Authenticates each request by its headers, and passes it to its service.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cirrus_frontend::{Admission, Authenticated, Frontend, Origin, Peer, Share};
use cirrus_proto::v1::key_value_server::{KeyValueServer, SERVICE_NAME as KEY_VALUE_SERVICE};
use cirrus_proto::{CLUSTER_METADATA, Failure, v1};
use futures::future::{BoxFuture, Either};
use http_body_util::BodyExt as _;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tower_service::Service;

use super::services::Services;
use super::whole_messages::{Expected, WholeMessages};
use crate::config::validation::MESSAGE_BYTES_MAX;
use crate::listener::{CountedBody, HeaderCredentials, RequestInfo};
use crate::peers::Transit;

/// Maximum number of health watches and reflection streams. Strangers may open them.
const OPEN_STREAMS_MAX: usize = 1024;

/// Strangers may send a request to `Enroll`.
const SECURITY_MESSAGE_BYTES_MAX: usize = 256 * 1024;

/// All gRPC services. Nearly all requests are for `KeyValue`. They bypass the router, which would box and copy them.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    frontend: Arc<Frontend>,
    open_streams: Arc<Admission>,
    transit: Arc<Transit>,
    key_value: KeyValueServer<Services>,
    others: Routes,
}

type Request = http::Request<Body>;
type Answer = Result<http::Response<Body>, Infallible>;
type Pending = Either<BoxFuture<'static, Answer>, <Routes as Service<Request>>::Future>;

/// Who has sent a request.
// There is one for each request, and boxing the client would cost an allocation.
#[allow(clippy::large_enum_variant)]
enum Sender {
    Client(Authenticated),
    Peer,
    /// A client whose password must be verified first.
    Unverified,
}

/// The future of an answer. It wraps the answer's body, so that the waiting bytes are counted.
pub(crate) struct ResponseFuture {
    answer: Pending,
    origin: Option<Origin>,
}

impl Future for ResponseFuture {
    type Output = Result<http::Response<CountedBody<Body>>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let response = ready!(Pin::new(&mut self.answer).poll(context))?;
        Poll::Ready(Ok(response.map(|body| CountedBody::new(body, self.origin.take()))))
    }
}

impl Service<Request> for Dispatcher {
    type Response = http::Response<CountedBody<Body>>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // Always ready, since the frontend limits the number of requests.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let origin = request.extensions_mut().get_mut::<RequestInfo>().and_then(|info| {
            info.number = info.connection.as_ref()?.number_request();
            info.origin()
        });
        let answer =
            self.begin(request).unwrap_or_else(|failure| Either::Left(Box::pin(async move { refusal(failure) })));
        ResponseFuture { answer, origin }
    }
}

fn refusal(failure: Failure) -> Answer {
    Ok(Status::from(failure).into_http())
}

fn credentials<B>(request: &http::Request<B>) -> HeaderCredentials<'_> {
    HeaderCredentials(
        request.headers(),
        request.extensions().get::<RequestInfo>().and_then(|info| info.connection.as_deref()),
    )
}

impl Dispatcher {
    /// `peers` has the service for other nodes.
    pub(crate) fn new(
        frontend: &Arc<Frontend>,
        peers: Routes,
        transit: Arc<Transit>,
        health: HealthReporter,
    ) -> Result<Dispatcher, tonic_reflection::server::Error> {
        let services = || Services(frontend.clone());
        let others = peers
            .add_service(
                v1::procedures_server::ProceduresServer::new(services()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            )
            .add_service(v1::sql_server::SqlServer::new(services()).max_decoding_message_size(MESSAGE_BYTES_MAX))
            .add_service(v1::cluster_server::ClusterServer::new(services()))
            .add_service(v1::changes_server::ChangesServer::new(services()))
            .add_service(
                v1::history_server::HistoryServer::new(services()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            )
            .add_service(v1::backups_server::BackupsServer::new(services()))
            .add_service(v1::access_server::AccessServer::new(services()))
            .add_service(
                v1::security_server::SecurityServer::new(services())
                    .max_decoding_message_size(SECURITY_MESSAGE_BYTES_MAX),
            )
            .add_service(HealthServer::new(HealthService::from_health_reporter(health)))
            .add_service(reflection().build_v1()?)
            // Most released clients of the reflection service still use v1alpha.
            .add_service(reflection().build_v1alpha()?);
        Ok(Dispatcher {
            frontend: frontend.clone(),
            open_streams: Arc::new(Admission::new("health watches and reflection streams", OPEN_STREAMS_MAX)),
            transit,
            key_value: KeyValueServer::new(services()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            others: others.prepare(),
        })
    }

    fn begin(&mut self, request: Request) -> Result<Pending, Failure> {
        // This comes before authentication, whose refusal would not tell a node that has reached the wrong one to drop its connection.
        if let Some(to) = self.transit.next_node(request.headers())? {
            self.peer(&credentials(&request), Peer::Member, request.uri().path())?;
            let transit = self.transit.clone();
            return Ok(Either::Left(Box::pin(async move { transit.pass_on(&to, request).await.or_else(refusal) })));
        }
        match self.sender(&credentials(&request), request.uri().path())? {
            Sender::Client(client) => self.dispatch(Some(client), request),
            Sender::Peer => self.dispatch(None, request),
            Sender::Unverified => {
                let (mut dispatcher, (parts, body)) = (self.clone(), request.into_parts());
                Ok(Either::Left(Box::pin(async move {
                    let head = http::Request::from_parts(parts, ());
                    let client = dispatcher.frontend.authenticate(&credentials(&head), head.uri().path()).await;
                    let client = client.inspect(|client| claim_connection(&credentials(&head), client));
                    match client.and_then(|client| dispatcher.dispatch(Some(client), head.map(|()| body))) {
                        Ok(answer) => answer.await,
                        Err(failure) => refusal(failure),
                    }
                })))
            }
        }
    }

    /// Finds out who sends a request. What the sender may do is not decided here, but by each operation.
    fn sender(&self, shown: &HeaderCredentials<'_>, path: &str) -> Result<Sender, Failure> {
        match path.trim_start_matches('/').split_once('/').unwrap_or_default() {
            ("cirrus.internal.v1.Node", "Greet" | "Join") => self.peer(shown, Peer::Candidate, path),
            ("cirrus.internal.v1.Node", _) => self.peer(shown, Peer::Member, path),
            ("grpc.health.v1.Health", _) => {
                self.frontend.stranger(None::<&HeaderCredentials<'_>>, path).map(Sender::Client)
            }
            ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _)
            | ("cirrus.v1.Security", "Enroll") => self.frontend.stranger(Some(shown), path).map(Sender::Client),
            _ => {
                let client = self.frontend.try_authenticate(shown, path)?;
                Ok(client.inspect(|client| claim_connection(shown, client)).map_or(Sender::Unverified, Sender::Client))
            }
        }
    }

    fn peer(&self, shown: &HeaderCredentials<'_>, peer: Peer, path: &str) -> Result<Sender, Failure> {
        self.frontend.authenticate_peer(shown, peer, path)?;
        shown.1.inspect(|connection| connection.belongs_to(Share::NONE));
        Ok(Sender::Peer)
    }

    /// Passes an authenticated request to its service. Without a client, it comes from another node.
    fn dispatch(&mut self, client: Option<Authenticated>, mut request: Request) -> Result<Pending, Failure> {
        if let Some(meant) = request.headers().get(CLUSTER_METADATA) {
            self.frontend.check_cluster(meant.as_bytes())?;
        }
        let (path, share) = (request.uri().path(), client.as_ref().map_or(Share::NONE, Authenticated::share));
        let expected = match path.rsplit('/').next() {
            _ if client.is_none() => Expected::FromPeer,
            Some("Pipeline" | "Import" | "ServerReflectionInfo") => Expected::Stream,
            _ => Expected::One,
        };
        let is_key_value = path.split('/').nth(1) == Some(KEY_VALUE_SERVICE);
        let is_open_stream = path.starts_with("/grpc.") && !path.ends_with("/Check");
        if let Some(info) = request.extensions_mut().get_mut::<RequestInfo>() {
            info.client = client;
        }
        let request = request.map(|body| WholeMessages::new(body, self.frontend.bodies().clone(), share, expected));
        if is_key_value {
            return Ok(Either::Left(self.key_value.call(request)));
        }
        let permit = is_open_stream.then(|| self.open_streams.admit(Share::NONE)).transpose()?;
        let answer = self.others.call(request.map(Body::new));
        let Some(permit) = permit else { return Ok(Either::Right(answer)) };
        // The answer's body keeps the permit until the stream ends.
        let keep_permit = move |frame| (frame, &permit).0;
        Ok(Either::Left(Box::pin(async move { Ok(answer.await?.map(|body| Body::new(body.map_frame(keep_permit)))) })))
    }
}

/// Counts the connection for its client. Another node's connection carries many clients' requests, and belongs to none of them.
fn claim_connection(shown: &HeaderCredentials<'_>, client: &Authenticated) {
    if let Some(connection) = shown.1 {
        let is_nodes = client.is_node() || connection.certificate().is_some_and(|own| own.node_id().is_some());
        connection.belongs_to(if is_nodes { Share::NONE } else { client.share() });
    }
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(cirrus_proto::PUBLIC_FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
