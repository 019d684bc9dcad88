//! Authenticates each request by its headers, and passes it to its method.

use std::sync::Arc;

use cirrus_gateway::trace::TraceParent;
use cirrus_gateway::{Authenticated, Gateway, Peer, RequestHead};
use cirrus_http::HttpHosts;
use cirrus_limiter::{Limiter, Tenant};
use cirrus_listener::{HeaderCredentials, RequestInfo};
use cirrus_proto::{CLUSTER_METADATA, FORWARDED_METADATA, Failure};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use hashbrown::HashMap;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};
use tower_service::Service as _;

use super::answer::{Answer, AnswerBody};
use super::methods::{self, Call, CallBody, Method, Pending};
use super::timeout;
use super::whole_messages::{Expected, RequestBody};

/// Maximum number of health watches and reflection streams. Strangers may open them.
const OPEN_STREAMS_MAX: usize = 1024;

const CLUSTER: HeaderName = HeaderName::from_static(CLUSTER_METADATA);
const FORWARDED: HeaderName = HeaderName::from_static(FORWARDED_METADATA);
const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Passes calls on between two other nodes, whose own link is broken.
pub trait Transit: Send + Sync {
    /// Checks that a call from another node is meant for this one, and returns the node to which it
    /// should be passed on, if any.
    ///
    /// # Errors
    /// If the call is meant for another node or cluster.
    fn next_node(&self, headers: &HeaderMap) -> Result<Option<HeaderValue>, Failure>;

    /// Sends a member's call to the node with the id `to`, and returns that node's answer.
    fn pass_on<'a>(
        &'a self,
        to: &'a HeaderValue,
        request: http::Request<Body>,
    ) -> BoxFuture<'a, Result<http::Response<Body>, Failure>>;
}

/// All gRPC services.
pub struct Dispatcher {
    gateway: Arc<Gateway>,
    open_streams: Limiter,
    transit: Arc<dyn Transit>,
    methods: HashMap<String, Method>,
    /// The services outside `cirrus.v1`.
    others: Routes,
    hosts: HttpHosts,
}

type Request = http::Request<Incoming>;

/// Who has sent a request.
// There is one for each request, and boxing the client would cost an allocation.
#[allow(clippy::large_enum_variant)]
enum Sender {
    Client(Authenticated),
    Peer,
    /// A client whose password must be verified first.
    Unverified,
}

fn credentials<'r>(headers: &'r HeaderMap, info: &'r RequestInfo) -> HeaderCredentials<'r> {
    HeaderCredentials {
        headers,
        connection: info.connection.as_deref(),
    }
}

impl Dispatcher {
    /// `peers` has the service for other nodes.
    pub fn new(
        gateway: &Arc<Gateway>,
        peers: Routes,
        transit: Arc<dyn Transit>,
        health: HealthReporter,
        hosts: HttpHosts,
    ) -> Result<Dispatcher, tonic_reflection::server::Error> {
        let others = peers
            .add_service(HealthServer::new(HealthService::from_health_reporter(
                health,
            )))
            .add_service(reflection().build_v1()?)
            // Most released clients of the reflection service still use v1alpha.
            .add_service(reflection().build_v1alpha()?);
        Ok(Dispatcher {
            gateway: gateway.clone(),
            open_streams: Limiter::with_metric(
                "health watches and reflection streams",
                OPEN_STREAMS_MAX,
            ),
            transit,
            methods: methods::all(),
            others: others.prepare(),
            hosts,
        })
    }

    /// Answers a request.
    pub(super) fn answer(
        self: &Arc<Self>,
        info: RequestInfo,
        request: Request,
    ) -> impl Future<Output = Answer> + use<> {
        let answer = self
            .begin(info, request)
            .unwrap_or_else(|refusal| Box::pin(std::future::ready(Err(refusal))));
        answer.map(|answer| answer.unwrap_or_else(Status::into_http))
    }

    fn begin(self: &Arc<Self>, info: RequestInfo, request: Request) -> Result<Pending, Status> {
        let shown = credentials(request.headers(), &info);
        let path = request.uri().path();
        // With TLS, a browser speaks HTTP/2 and so reaches this port, too.
        if HttpHosts::is_from_browser(request.headers()) {
            self.hosts.admit(
                request.headers(),
                shown
                    .connection
                    .and_then(|connection| connection.certificate()),
            )?;
        }
        // This comes before authentication, whose refusal would not tell a node that has reached
        // the wrong one to drop its connection.
        if let Some(to) = self.transit.next_node(request.headers())? {
            self.peer(&shown, Peer::Member, path)?;
            let transit = self.transit.clone();
            let request = request.map(Body::new);
            return Ok(Box::pin(async move {
                Ok(transit.pass_on(&to, request).await?.map(AnswerBody::Stream))
            }));
        }
        match self.sender(&shown, path)? {
            Sender::Client(client) => self.dispatch(Some(client), info, request),
            Sender::Peer => self.dispatch(None, info, request),
            Sender::Unverified => {
                let dispatcher = self.clone();
                let (head, body) = request.into_parts();
                Ok(Box::pin(async move {
                    let shown = credentials(&head.headers, &info);
                    let client = dispatcher
                        .gateway
                        .authenticate(&shown, head.uri.path())
                        .await?;
                    claim_connection(&shown, &client);
                    dispatcher
                        .dispatch(Some(client), info, Request::from_parts(head, body))?
                        .await
                }))
            }
        }
    }

    /// Finds out who sends a request. What the sender may do is not decided here, but by each
    /// operation.
    fn sender(&self, shown: &HeaderCredentials<'_>, path: &str) -> Result<Sender, Failure> {
        match path
            .trim_start_matches('/')
            .split_once('/')
            .unwrap_or_default()
        {
            ("cirrus.internal.v1.Node", "Greet" | "Join") => {
                self.peer(shown, Peer::Candidate, path)
            }
            ("cirrus.internal.v1.Node", _) => self.peer(shown, Peer::Member, path),
            ("grpc.health.v1.Health", _) => self
                .gateway
                .authenticate_anonymous(None::<&HeaderCredentials<'_>>, path)
                .map(Sender::Client),
            (
                "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection",
                _,
            )
            | ("cirrus.v1.Security", "Enroll") => self
                .gateway
                .authenticate_anonymous(Some(shown), path)
                .map(Sender::Client),
            _ => {
                let client = self.gateway.try_authenticate(shown, path)?;
                Ok(client
                    .inspect(|client| claim_connection(shown, client))
                    .map_or(Sender::Unverified, Sender::Client))
            }
        }
    }

    fn peer(
        &self,
        shown: &HeaderCredentials<'_>,
        peer: Peer,
        path: &str,
    ) -> Result<Sender, Failure> {
        self.gateway.authenticate_peer(shown, peer, path)?;
        shown
            .connection
            .inspect(|connection| connection.belongs_to(Tenant::NONE));
        Ok(Sender::Peer)
    }

    /// Passes an authenticated request to its method. Without a client, it comes from another node.
    fn dispatch(
        &self,
        client: Option<Authenticated>,
        info: RequestInfo,
        request: Request,
    ) -> Result<Pending, Status> {
        if let Some(meant) = request.headers().get(CLUSTER) {
            self.gateway.check_cluster(meant.as_bytes())?;
        }
        let (method, client) = match (self.methods.get(request.uri().path()), client) {
            (Some(method), Some(client)) => (method, client),
            (_, client) => {
                return self.dispatch_other(
                    client.as_ref().map(Authenticated::tenant),
                    info,
                    request,
                );
            }
        };
        let headers = request.headers();
        let tenant = client.tenant();
        check_encoding(headers)?;
        let head = RequestHead {
            client,
            timeout: timeout::of(headers)?,
            is_forwarded: headers.contains_key(FORWARDED),
            origin: info.origin(),
            trace: TraceParent::read(|name| headers.get(name)?.to_str().ok()),
        };
        let body = RequestBody::new(
            request.into_body(),
            self.gateway.bodies().clone(),
            tenant,
            method.expected,
        );
        let gateway = self.gateway.clone();
        let message_bytes_max = method.message_bytes_max;
        Ok((method.serve)(Call {
            gateway,
            head,
            body: CallBody::Arriving(body),
            message_bytes_max,
        }))
    }

    /// Passes a request to tonic's router, which also refuses unknown methods. Without a tenant, it
    /// comes from another node.
    fn dispatch_other(
        &self,
        tenant: Option<Tenant>,
        info: RequestInfo,
        mut request: Request,
    ) -> Result<Pending, Status> {
        let path = request.uri().path();
        let expected = match tenant {
            None => Expected::FromPeer,
            Some(_) if path.ends_with("/ServerReflectionInfo") => Expected::Stream,
            Some(_) => Expected::One,
        };
        let is_open_stream = path.starts_with("/grpc.") && !path.ends_with("/Check");
        let permit = is_open_stream
            .then(|| self.open_streams.try_acquire(Tenant::NONE))
            .transpose()?;
        request.extensions_mut().insert(info);
        let bodies = self.gateway.bodies().clone();
        let tenant = tenant.unwrap_or(Tenant::NONE);
        let answer = self
            .others
            .clone()
            .call(request.map(|body| RequestBody::new(body, bodies, tenant, expected)));
        Ok(Box::pin(answer.map(|Ok(answer)| {
            Ok(answer.map(|body| match permit {
                None => AnswerBody::Stream(body),
                // The answer's body keeps the permit until the stream ends.
                Some(permit) => {
                    AnswerBody::Stream(Body::new(body.map_frame(move |frame| (frame, &permit).0)))
                }
            }))
        })))
    }
}

/// Refuses compressed requests, as "gRPC Compression" demands of a server that does not know the
/// algorithm.
pub(super) fn check_encoding(headers: &HeaderMap) -> Result<(), Status> {
    let Some(encoding) = headers
        .get(ENCODING)
        .filter(|encoding| *encoding != "identity")
    else {
        return Ok(());
    };
    let mut status = Status::unimplemented(format!(
        "grpc-encoding: {encoding:?} is not supported, only \"identity\""
    ));
    status.metadata_mut().insert(
        "grpc-accept-encoding",
        MetadataValue::from_static("identity"),
    );
    Err(status)
}

/// Counts the connection for its client. Another node's connection carries many clients' requests,
/// and belongs to none of them.
fn claim_connection(shown: &HeaderCredentials<'_>, client: &Authenticated) {
    if let Some(connection) = shown.connection {
        let is_nodes = client.is_node()
            || connection
                .certificate()
                .is_some_and(|own| own.node_id().is_some());
        connection.belongs_to(if is_nodes {
            Tenant::NONE
        } else {
            client.tenant()
        });
    }
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(cirrus_proto::PUBLIC_FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
