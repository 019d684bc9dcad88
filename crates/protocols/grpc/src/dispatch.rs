//! Authenticates each request by its headers, and passes it to its method.

use std::net::SocketAddr;
use std::sync::Arc;

use cirrus_gateway::trace::TraceParent;
use cirrus_gateway::{Authenticated, Credentials as _, Gateway, Peer, RequestHead, RequestPermit};
use cirrus_http::HttpHosts;
use cirrus_limiter::{Limiter, Permit, Tenant};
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
use tonic::service::Routes;
use tonic_health::server::HealthReporter;
use tower_service::Service as _;

use super::answer::{Answer, AnswerBody};
use super::compression::{Compression, ENCODING, decompress_small_body, decompress_stream_body};
use super::methods::{self, Call, CallBody, Method, Pending};
use super::whole_messages::{Expected, RequestBody};
use super::{standard_services, timeout};

/// Maximum number of health watches and reflection streams. Anonymous clients may open them.
const OPEN_STREAMS_MAX: usize = 1024;

const CLUSTER: HeaderName = HeaderName::from_static(CLUSTER_METADATA);
const FORWARDED: HeaderName = HeaderName::from_static(FORWARDED_METADATA);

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
    other_services: Routes,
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

impl Dispatcher {
    /// `peers` has the service for other nodes.
    pub fn new(
        gateway: &Arc<Gateway>,
        peers: Routes,
        transit: Arc<dyn Transit>,
        health: HealthReporter,
        hosts: HttpHosts,
    ) -> Result<Dispatcher, tonic_reflection::server::Error> {
        let other_services = standard_services::add_to(peers, health)?;
        Ok(Dispatcher {
            gateway: gateway.clone(),
            open_streams: Limiter::with_metric(
                "health watches and reflection streams",
                OPEN_STREAMS_MAX,
            ),
            transit,
            methods: methods::all(),
            other_services: other_services.prepare(),
            hosts,
        })
    }

    /// Answers a request.
    pub(super) fn answer(
        self: &Arc<Self>,
        info: RequestInfo,
        request: Request,
    ) -> impl Future<Output = Answer> + use<> {
        let pending: Pending = match self.begin(info, request) {
            Ok(pending) => pending,
            Err(refusal) => Box::pin(std::future::ready(Err(refusal))),
        };
        pending.map(|answer| answer.unwrap_or_else(Status::into_http))
    }

    /// Does all that needs no waiting, and returns the future that does the rest.
    fn begin(self: &Arc<Self>, info: RequestInfo, request: Request) -> Result<Pending, Status> {
        let headers = request.headers();
        let path = request.uri().path();
        let credentials = credentials_of(headers, &info);

        // With TLS, a browser speaks HTTP/2 and so reaches this port, too.
        if HttpHosts::is_from_browser(headers) {
            let certificate = credentials
                .connection
                .and_then(|connection| connection.certificate());
            self.hosts.admit(headers, certificate)?;
        }

        // Check the addressee before authenticating. A node that has reached the wrong node must
        // get this error, since an authentication failure would not make it drop its connection.
        if let Some(next_node) = self.transit.next_node(headers)? {
            self.authenticate_peer(&credentials, Peer::Member, path)?;
            return Ok(self.pass_on(next_node, request));
        }

        match self.authenticate(&credentials, path)? {
            Sender::Client(client) => self.dispatch(Some(client), info, request),
            Sender::Peer => self.dispatch(None, info, request),
            Sender::Unverified => Ok(self.verify_password_and_dispatch(info, request)),
        }
    }

    /// Relays a member's call to the node for which it is meant.
    fn pass_on(&self, next_node: HeaderValue, request: Request) -> Pending {
        let transit = self.transit.clone();
        let request = request.map(Body::new);
        let hold = self.gateway.drain().hold();
        Box::pin(async move {
            let _until_answered = hold;
            let response = transit.pass_on(&next_node, request).await?;
            Ok(response.map(AnswerBody::Stream))
        })
    }

    /// Finds out who sends a request. What the sender may do is not decided here, but by each
    /// operation.
    fn authenticate(
        &self,
        credentials: &HeaderCredentials<'_>,
        path: &str,
    ) -> Result<Sender, Failure> {
        let (service, method) = path
            .trim_start_matches('/')
            .split_once('/')
            .unwrap_or_default();

        match (service, method) {
            ("cirrus.internal.v1.Node", "Greet" | "Join") => {
                self.authenticate_peer(credentials, Peer::Candidate, path)?;
                Ok(Sender::Peer)
            }
            ("cirrus.internal.v1.Node", _) => {
                self.authenticate_peer(credentials, Peer::Member, path)?;
                Ok(Sender::Peer)
            }
            // Health checks are allowed without TLS: given no credentials, the gateway does not
            // check the transport.
            ("grpc.health.v1.Health", _) => self
                .gateway
                .authenticate_anonymous(None::<&HeaderCredentials<'_>>, path)
                .map(Sender::Client),
            ("grpc.reflection.v1.ServerReflection", _)
            | ("grpc.reflection.v1alpha.ServerReflection", _)
            | ("cirrus.v1.Security", "Enroll") => self
                .gateway
                .authenticate_anonymous(Some(credentials), path)
                .map(Sender::Client),
            _ => {
                let Some(client) = self.gateway.try_authenticate(credentials, path)? else {
                    return Ok(Sender::Unverified);
                };
                claim_connection(credentials, &client)?;
                Ok(Sender::Client(client))
            }
        }
    }

    /// Checks that a request comes from another node, whose connection then belongs to no tenant.
    fn authenticate_peer(
        &self,
        credentials: &HeaderCredentials<'_>,
        peer: Peer,
        path: &str,
    ) -> Result<(), Failure> {
        self.gateway.authenticate_peer(credentials, peer, path)?;
        if let Some(connection) = credentials.connection {
            connection.admit_peer();
            connection.belongs_to(Tenant::NONE);
        }
        Ok(())
    }

    /// Waits until the client's password is verified, and then passes its request to the method.
    fn verify_password_and_dispatch(
        self: &Arc<Self>,
        info: RequestInfo,
        request: Request,
    ) -> Pending {
        let dispatcher = self.clone();
        let (head, body) = request.into_parts();
        Box::pin(async move {
            let credentials = credentials_of(&head.headers, &info);
            let client = dispatcher
                .gateway
                .authenticate(&credentials, head.uri.path())
                .await?;
            claim_connection(&credentials, &client)?;

            let request = Request::from_parts(head, body);
            dispatcher.dispatch(Some(client), info, request)?.await
        })
    }

    /// Passes an authenticated request to its method. Without a client, it comes from another node.
    fn dispatch(
        &self,
        client: Option<Authenticated>,
        info: RequestInfo,
        request: Request,
    ) -> Result<Pending, Status> {
        let headers = request.headers();
        if let Some(cluster_id) = headers.get(CLUSTER) {
            self.gateway.check_cluster(cluster_id.as_bytes())?;
        }

        let Some(client) = client else {
            return self.dispatch_other(None, Compression::Off, info, request);
        };
        let tenant = client.tenant();
        let compression = Compression::of(headers)?;
        let Some(method) = self.methods.get(request.uri().path()) else {
            return self.dispatch_other(Some(client), compression, info, request);
        };

        let head = RequestHead {
            protocol: "gRPC",
            client,
            timeout: timeout::of(headers)?,
            is_forwarded: headers.contains_key(FORWARDED),
            origin: info.origin(),
            trace: TraceParent::read(|name| headers.get(name)?.to_str().ok()),
            memory: RequestPermit::default(),
            is_parsing_counted: false,
        };
        let bodies = self.gateway.bodies().clone();
        let body = RequestBody::new(request.into_body(), bodies, tenant, method.expected);

        let call = Call {
            gateway: self.gateway.clone(),
            head,
            body: CallBody::Arriving(body),
            message_bytes_max: method.message_bytes_max,
        };
        Ok(compression.serve(method, call))
    }

    /// Passes a request to tonic's router, which also refuses unknown methods. Without a client, it
    /// comes from another node.
    fn dispatch_other(
        &self,
        client: Option<Authenticated>,
        compression: Compression,
        info: RequestInfo,
        mut request: Request,
    ) -> Result<Pending, Status> {
        let path = request.uri().path();
        let tenant = client.as_ref().map(Authenticated::tenant);
        let expected = match tenant {
            None => Expected::FromPeer,
            Some(_) if path.ends_with("/ServerReflectionInfo") => Expected::Stream,
            Some(_) => Expected::One,
        };

        // All methods of health and reflection are streams, except for `Health.Check`.
        let is_open_stream = path.starts_with("/grpc.") && !path.ends_with("/Check");
        let permit = if is_open_stream {
            let address = info.connection.as_ref().and_then(|state| state.peer.get());
            let holder = address.map_or(Tenant::NONE, tenant_of_address);
            Some(self.open_streams.try_acquire(holder)?)
        } else {
            None
        };

        request.extensions_mut().insert(info);
        let bodies = self.gateway.bodies().clone();
        let tenant = tenant.unwrap_or(Tenant::NONE);
        let mut request = request.map(|body| RequestBody::new(body, bodies, tenant, expected));

        let response = match client {
            Some(client) if compression != Compression::Off => {
                request.headers_mut().remove(ENCODING);
                let bytes_max = standard_services::REQUEST_BYTES_MAX;
                let plain = request.map(|body| {
                    if expected == Expected::Stream {
                        decompress_stream_body(self.gateway.clone(), client, body, bytes_max)
                    } else {
                        decompress_small_body(body, bytes_max)
                    }
                });
                self.other_services.clone().call(plain)
            }
            _ => self.other_services.clone().call(request),
        };
        let answer = response.map(|Ok(response)| {
            Ok(response.map(|body| match permit {
                Some(permit) => AnswerBody::Stream(holding_permit(body, permit)),
                None => AnswerBody::Stream(body),
            }))
        });
        Ok(Box::pin(answer))
    }
}

fn credentials_of<'r>(headers: &'r HeaderMap, info: &'r RequestInfo) -> HeaderCredentials<'r> {
    HeaderCredentials {
        headers,
        connection: info.connection.as_deref(),
    }
}

/// Counts a machine like an account, and its connections like that account's users. The real
/// account is unknown, since health watches and reflection are not authenticated.
fn tenant_of_address(address: &SocketAddr) -> Tenant {
    let machine = Tenant::of_user(address.ip().to_string().as_bytes());
    let connection = Tenant::of_user(address.to_string().as_bytes());
    Tenant::from_ids(machine.id(), connection.id())
}

/// Returns the same body, which keeps the permit until its stream ends.
fn holding_permit(body: Body, permit: Permit) -> Body {
    Body::new(body.map_frame(move |frame| {
        // This use moves the permit into the closure, which the body owns.
        let _held = &permit;
        frame
    }))
}

/// Counts the connection for its client. Another node's connection carries many clients' requests,
/// and belongs to none of them. Fails if the node has no room for another client.
fn claim_connection(
    credentials: &HeaderCredentials<'_>,
    client: &Authenticated,
) -> Result<(), Failure> {
    let Some(connection) = credentials.connection else {
        return Ok(());
    };

    let is_from_node = client.is_node()
        || connection
            .certificate()
            .is_some_and(|certificate| certificate.node_id().is_some());
    let tenant = if is_from_node {
        Tenant::NONE
    } else {
        client.tenant()
    };

    if !connection.is_admitted() {
        // A node that accepts requests without TLS believes whoever says that it is a node.
        let says_it_is_node = !credentials.is_encrypted() && credentials.stated_node_id().is_some();
        if is_from_node || says_it_is_node {
            connection.admit_peer();
        } else {
            connection.admit_client(tenant)?;
        }
    }
    connection.belongs_to(tenant);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_machine_cannot_take_all_health_watches() {
        let limiter = Limiter::new("watches", OPEN_STREAMS_MAX);
        let watch = |machine: u8, port: u16| {
            let address = SocketAddr::from(([10, 0, 0, machine], port));
            limiter.try_acquire(tenant_of_address(&address)).ok()
        };

        let mut held = Vec::new();
        for port in 0..20 {
            held.extend(std::iter::from_fn(|| watch(1, port)));
        }
        assert!(watch(1, 20).is_some());

        held.extend((20..2000).filter_map(|port| watch(1, port)));
        assert!(held.len() < OPEN_STREAMS_MAX);
        assert!(watch(2, 0).is_some());
    }
}
