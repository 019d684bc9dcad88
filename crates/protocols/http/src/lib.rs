//! The protocols on the port for HTTP, as codecs on the gateway.
//!
//! ```text
//! serve ─► a router ─► ingress: which site, who, the body ─► api, libsql, sphivedb ─► Gateway::serve
//! ```
//!
//! | module | serves |
//! | --- | --- |
//! | [`api`] | the public API, for clients without gRPC |
//! | [`libsql`] | libSQL's protocol, which ORMs speak |
//! | [`sphivedb`] | SPHiveDB's JSON-RPC |
//! | [`console`] | the console's files |
//!
//! `cirrus-grpc` adds the routes of gRPC-Web, and `cirrus-server` the probes and metrics.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a handler contains the futures of all layers below it. Such deeply nested types
// exceed the default limit.
#![recursion_limit = "256"]

pub mod api;
mod bodies;
mod calls;
mod conditions;
pub mod console;
mod conversion;
pub mod cors;
mod events;
mod hosts;
mod ingress;
mod keys;
pub mod libsql;
mod live;
mod openapi;
mod parameters;
mod problem;
mod ranges;
mod request;
mod routes;
pub mod sphivedb;
mod sql;
mod whole_bodies;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::extract::connect_info::{ConnectInfo, Connected};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode, Version};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::serve::IncomingStream;
use cirrus_tls::Tls;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use http_body::{Frame, SizeHint};
use tonic::Status;

use cirrus_listener::{ConnectionState, Connections, CountedBody, Opened};
pub use events::UNBUFFERED;
pub use hosts::{HttpHosts, host_of};
pub use ingress::{Ingress, Received};
pub use parameters::fuzz_address;
pub use routes::Routes;

/// Serves connections until the node stops.
pub async fn serve(
    connections: Connections,
    tls: Option<Arc<Tls>>,
    address: SocketAddr,
    router: Router,
) {
    let connections = Accepted {
        connections: connections.into_stream(None, tls).boxed(),
        address,
    };
    let router = router.layer(middleware::from_fn(track_request));
    let served = axum::serve(
        connections,
        router.into_make_service_with_connect_info::<HttpConnection>(),
    )
    .await;
    if let Err(error) = served {
        tracing::error!(%error, "the HTTP listener failed");
    }
}

/// The connections whose clients have begun to speak, and the listener's address.
pub(crate) struct Accepted {
    connections: BoxStream<'static, std::io::Result<Opened>>,
    address: SocketAddr,
}

impl axum::serve::Listener for Accepted {
    type Io = Opened;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Opened, SocketAddr) {
        match self.connections.next().await {
            Some(Ok(opened)) => (opened, self.address),
            // The stream has no errors, and ends only when the runtime does.
            _ => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        Ok(self.address)
    }
}

/// The connection on which a request arrived.
#[derive(Clone)]
pub(crate) struct HttpConnection(pub(crate) Arc<ConnectionState>);

impl Connected<IncomingStream<'_, Accepted>> for HttpConnection {
    fn connect_info(stream: IncomingStream<'_, Accepted>) -> HttpConnection {
        HttpConnection(Arc::clone(&stream.io().state))
    }
}

/// Records in the connection's state how far a request has come, and counts the bytes of the
/// answer.
async fn track_request(
    ConnectInfo(HttpConnection(state)): ConnectInfo<HttpConnection>,
    request: Request,
    next: Next,
) -> Response {
    // The code that closes idle connections and checks host names assumes HTTP/1.
    if request.version() == Version::HTTP_2 {
        return refuse_http2(request.headers());
    }

    if request.body().is_end_stream() {
        state.received_request();
    } else {
        // The code that reads the body will record its end.
        state.begins_body();
    }
    // HTTP/1 answers one request at a time, so all its requests can have the same number.
    let origin = state.origin(0);
    let busy = Busy(state);
    let response = next.run(request).await;

    let is_static = response.extensions().get::<StaticBody>().is_some();
    let origin = if is_static { None } else { Some(origin) };
    response.map(|body| {
        Body::new(Answer {
            body: CountedBody::new(body, origin),
            _until_sent: busy,
        })
    })
}

/// Tells a client that this port has no HTTP/2, in a form that it understands.
fn refuse_http2(headers: &HeaderMap) -> Response {
    let is_grpc = headers
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if is_grpc {
        // Without gRPC's own headers, a client would report that it does not understand the answer.
        let problem = "this is the node's port for HTTP; gRPC has another one, by default 7100";
        return Status::unimplemented(problem).into_http::<Body>();
    }

    let problem = "this port supports HTTP/1.1 only\n";
    (StatusCode::HTTP_VERSION_NOT_SUPPORTED, problem).into_response()
}

/// Marks an answer whose body is compiled into the binary, and so does not count towards the limit
/// on waiting answers. Otherwise, unauthenticated clients could use up that limit.
#[derive(Clone, Copy)]
struct StaticBody;

/// The body of an answer, with a value that is dropped once the answer has been sent or the client
/// has left.
struct Answer<B, T> {
    body: B,
    _until_sent: T,
}

impl<B, T> HttpBody for Answer<B, T>
where
    B: HttpBody<Data = Bytes, Error = axum::Error> + Unpin,
    T: Unpin,
{
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A connection whose client waits for an answer. Dropping this value frees the request's permit,
/// and marks the connection as idle.
struct Busy(Arc<ConnectionState>);

impl Drop for Busy {
    fn drop(&mut self) {
        let Busy(connection) = self;
        drop(connection.permit.lock().take());
        connection.answered();
    }
}
