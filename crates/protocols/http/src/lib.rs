//! The protocols on the port for HTTP, as codecs on the gateway.
//!
//! ```text
//! serve ─► a router ─► ingress: which site, who, the body ─► api ─► Gateway::serve
//! ```
//!
//! | module | serves |
//! | --- | --- |
//! | [`api`] | the public API, for clients without gRPC |
//! | [`console`] | the console's files |
//!
//! `cirrus-grpc` adds the routes of gRPC-Web, `cirrus-sql-http` those of libSQL and SPHiveDB, and
//! `cirrus-server` the probes and metrics.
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
mod key_ranges;
mod keys;
mod live;
mod openapi;
mod parameters;
mod problem;
mod ranges;
mod request;
mod routes;
mod sql;
mod transactions;
mod users;
mod whole_bodies;

use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::extract::connect_info::ConnectInfo;
use axum::http::header::{CONNECTION, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Version};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
pub use bodies::parsed_bytes;
use cirrus_gateway::drain::{Drain, Phase};
use cirrus_listener::{ConnectionState, Connections, CountedBody, Opened, PortLifetime};
use cirrus_platform::requesters;
use cirrus_tls::Tls;
pub use conversion::Converter;
pub use events::UNBUFFERED;
use futures::{StreamExt as _, TryFutureExt as _};
pub use hosts::{HttpHosts, host_of};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
pub use ingress::{Ingress, Received, SubscriptionSlots};
pub use parameters::{Parameters, fuzz_address};
pub use problem::Problem;
pub use request::ApiRequest;
pub use routes::Routes;
pub use sql::database_in_path;
use tokio::time::Instant;
use tonic::Status;
use tower_service::Service as _;

/// What each of the ports for HTTP serves.
pub struct Routers {
    /// For the port that every node has.
    pub main: Router,
    /// For the optional port for end users.
    pub public: Router,
}

/// Serves connections until the future is dropped. The port stays open while the node stops, so
/// that probes are answered.
pub async fn serve(
    connections: Connections,
    tls: Option<Arc<Tls>>,
    routers: Routers,
    drain: Drain,
) {
    let main = with_tracking(routers.main);
    let public = with_tracking(routers.public);

    let mut accepted = pin!(connections.into_stream(PortLifetime::ThroughStop, None, tls));
    while let Some(opened) = accepted.next().await {
        let router = if opened.is_public { &public } else { &main };
        let requester = opened.requester.clone();
        let serving = serve_connection(opened, router.clone(), drain.clone());
        // hyper drops a request whose connection ends, but not if more input follows the request.
        tokio::spawn(requesters::scope(vec![requester], serving));
    }
}

fn with_tracking(router: Router) -> Router {
    // Giving the router its state builds the routes now, instead of once for each request.
    router
        .layer(middleware::from_fn(track_request))
        .with_state(())
}

/// Serves one connection until it ends. Once the node closes its ports, that is after the request
/// that is running, if there is one.
async fn serve_connection(opened: Opened, router: Router, drain: Drain) {
    let state = Arc::clone(&opened.state);
    let is_public = opened.is_public;
    let stream = drain.track(opened);
    let is_late = stream.is_late();
    let watch = drain.watch();

    let service = service_fn(move |mut request: Request<Incoming>| {
        let extensions = request.extensions_mut();
        extensions.insert(ConnectInfo(HttpConnection(Arc::clone(&state))));
        if is_public {
            extensions.insert(PublicConnection);
        }
        if is_late {
            extensions.insert(LateConnection);
        }

        let drain = drain.clone();
        let began = Instant::now();
        let response = router.clone().call(request);
        response.map_ok(move |response| {
            requesters::note_wait(began);
            close_if_last(response, &drain)
        })
    });

    let builder = Builder::new(TokioExecutor::new());
    let mut serving = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let outcome = tokio::select! {
        biased;
        outcome = &mut serving => outcome,
        // A late connection still gets one answer, since it may be a probe's.
        () = watch.reached(Phase::Closing), if !is_late => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = outcome {
        tracing::debug!(%error, "a connection broke");
    }
}

/// Asks the client of a stopping node to send its next request on a new connection. Also ends
/// the connection of a client that has left, so that its pipelined requests do not run.
fn close_if_last(mut response: Response, drain: &Drain) -> Response {
    if drain.has_reached(Phase::Unready) || requesters::all_have_left() {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
    response
}

/// The connection on which a request arrived.
#[derive(Clone)]
pub(crate) struct HttpConnection(pub(crate) Arc<ConnectionState>);

/// Marks a request that has arrived at the port for end users.
#[derive(Clone, Copy)]
pub(crate) struct PublicConnection;

/// Marks a request whose connection was opened after the node had closed its other ports.
#[derive(Clone, Copy)]
pub(crate) struct LateConnection;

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

    // The body owns this closure until the answer has been sent, or the client has left. Unlike
    // `map_frame`, `map_err` keeps the body's length.
    let stay_busy = move |error: axum::Error| {
        let _held = &busy;
        error
    };
    response.map(|body| Body::new(CountedBody::new(body, origin).map_err(stay_busy)))
}

/// Tells a client that this port has no HTTP/2, in a form that it understands.
fn refuse_http2(headers: &HeaderMap) -> Response {
    let is_grpc = headers
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if is_grpc {
        // Without gRPC's own headers, a client would report that it does not understand the answer.
        let problem =
            "this is the node's HTTP port; connect gRPC clients to the gRPC port, by default 7100";
        return Status::unimplemented(problem).into_http::<Body>();
    }

    // h2 leaks a stream that is reset while its body waits for flow control, so there is no body.
    StatusCode::HTTP_VERSION_NOT_SUPPORTED.into_response()
}

/// Marks an answer whose body is compiled into the binary, and so does not count towards the limit
/// on waiting answers. Otherwise, unauthenticated clients could use up that limit.
#[derive(Clone, Copy)]
struct StaticBody;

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
