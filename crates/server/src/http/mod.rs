//! The HTTP listener: metrics and probes, the public API for clients without gRPC, and SPHiveDB's protocol.
//!
//! | path | answer |
//! | --- | --- |
//! | `/metrics` | Prometheus text |
//! | `/livez` | 200, or 503 if only a restart helps |
//! | `/readyz` | 200, or 503 with the reason in one line |
//!
//! `gateway` serves paths below `/v1`. `sphivedb` serves POST requests to `/sphivedb` and to any other path.

mod asked;
mod calls;
mod conditions;
mod events;
mod gateway;
mod hosts;
mod keys;
mod parameters;
mod problem;
mod ranges;
mod sphivedb;
mod whole_bodies;

pub use self::parameters::fuzz_address;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::connect_info::{ConnectInfo, Connected};
use axum::extract::{Request, State as Shared};
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Version};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::IncomingStream;
use cirrus_tls::Tls;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use http_body::{Frame, SizeHint};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;
use tonic::Status;

use crate::admission::Admission;
use crate::answers::CountedBody;
use crate::connections::Connections;
use crate::places::{Origin, Place};
use crate::readiness::State;
use crate::security::transport::Opened;

use self::problem::Problem;

pub(crate) use self::asked::{Gateway, Services};
pub(crate) use self::hosts::{HttpHosts, host_of};
pub(crate) use self::sphivedb::LateEdge;
pub(crate) use self::whole_bodies::WholeBodies;
pub(crate) use self::{gateway::router as gateway, sphivedb::router as sphivedb};

#[derive(Clone)]
struct Pages {
    state: watch::Receiver<State>,
    recorder: PrometheusHandle,
}

/// Returns the routes.
pub(crate) fn router(state: watch::Receiver<State>, recorder: PrometheusHandle) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(live))
        .route("/readyz", get(ready))
        .with_state(Pages { state, recorder })
}

/// Limits the number of client requests that run at the same time. The limit must be below the listener's maximum number of connections.
/// Otherwise, clients that wait for their answers could occupy all connections, and probes would fail.
pub(crate) fn limited(clients: Router, requests_max: usize) -> Router {
    clients.layer(middleware::from_fn_with_state(Admission::new("http", requests_max), admit))
}

async fn admit(Shared(admission): Shared<Admission>, request: Request, next: Next) -> Response {
    match admission.admit() {
        Ok(admitted) => next.run(request).await.map(|body| Body::new(Answer { body, _until_sent: admitted })),
        Err(failure) => Problem(failure).into_response(),
    }
}

/// Serves connections until the node stops.
pub(crate) async fn serve(connections: Connections, tls: Option<Arc<Tls>>, address: SocketAddr, router: Router) {
    let connections = Accepted(connections.into_stream(None, tls).boxed(), address);
    let router = router.layer(middleware::from_fn(follow));
    let served = axum::serve(connections, router.into_make_service_with_connect_info::<Asking>()).await;
    if let Err(error) = served {
        tracing::error!(%error, "the HTTP listener failed");
    }
}

/// The connections whose clients have begun to speak, and the listener's address.
pub(crate) struct Accepted(BoxStream<'static, std::io::Result<Opened>>, SocketAddr);

impl axum::serve::Listener for Accepted {
    type Io = Opened;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Opened, SocketAddr) {
        match self.0.next().await {
            Some(Ok(opened)) => (opened, self.1),
            // The stream has no errors, and ends only when the runtime does.
            _ => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        Ok(self.1)
    }
}

/// The connection on which a request arrived.
#[derive(Clone)]
pub(crate) struct Asking(pub(crate) Arc<Place>);

impl Connected<IncomingStream<'_, Accepted>> for Asking {
    fn connect_info(stream: IncomingStream<'_, Accepted>) -> Asking {
        Asking(Arc::clone(&stream.io().place))
    }
}

/// Records in the connection's state how far a request has come, and counts the bytes of the answer.
async fn follow(ConnectInfo(Asking(place)): ConnectInfo<Asking>, request: Request, next: Next) -> Response {
    // The code that closes idle connections and checks host names assumes HTTP/1.
    if request.version() == Version::HTTP_2 {
        let is_grpc =
            request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        if is_grpc {
            // Without gRPC's own headers, a client would report that it does not understand the answer.
            let problem = "this is the node's port for HTTP; gRPC has another one, by default 7100";
            return Status::unimplemented(problem).into_http::<Body>();
        }
        return (StatusCode::HTTP_VERSION_NOT_SUPPORTED, "this port supports HTTP/1.1 only\n").into_response();
    }
    if request.body().is_end_stream() {
        place.asked();
    } else {
        // The code that reads the body will record its end.
        place.begins_body();
    }
    let response = next.run(request).await;
    // HTTP/1 answers one request at a time, so all its requests can have the same number.
    let origin = Origin { place: Arc::clone(&place), number: 0 };
    response.map(|body| Body::new(Answer { body: CountedBody::new(body, Some(origin)), _until_sent: Busy(place) }))
}

/// The body of an answer, with a value that is dropped once the answer has been sent or the client has left.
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

/// A connection whose client waits for an answer. Dropping this value marks the connection as idle.
struct Busy(Arc<Place>);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.answered();
    }
}

async fn metrics(Shared(pages): Shared<Pages>) -> impl IntoResponse {
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], pages.recorder.render())
}

async fn live(Shared(pages): Shared<Pages>) -> (StatusCode, String) {
    match pages.state.borrow().fault() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(fault) => (StatusCode::SERVICE_UNAVAILABLE, format!("failed: {fault}\n")),
    }
}

async fn ready(Shared(pages): Shared<Pages>) -> (StatusCode, String) {
    match pages.state.borrow().not_ready() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use std::net::SocketAddr;
    use std::time::Duration;

    use super::*;
    use crate::answers::Answers;
    use crate::observation;
    use crate::places::{Patience, Places, Protocol};

    async fn ask(address: SocketAddr, path: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    async fn fetch(address: SocketAddr, path: &str) -> String {
        let mut stream = ask(address, path).await;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    /// Starts a listener for at most 16 connections.
    async fn start(router: Router) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let patience = Patience::new(Duration::from_secs(60));
        let places = Places::new("http", Protocol::Http1, 16, patience, Answers::new(1_000_000, 1_000_000));
        tokio::spawn(serve(Connections::new(listener, places), None, address, router));
        address
    }

    #[tokio::test]
    async fn probes_are_answered_while_clients_occupy_all_other_connections() {
        let (_state, seen) = watch::channel(State::Ready);
        let slow = Router::new().route("/slow", get(std::future::pending::<()>));
        let router = router(seen, observation::recorder().unwrap().clone());
        let address = start(router.merge(limited(slow, 12))).await;
        let mut clients = Vec::new();
        for _ in 0..12 {
            clients.push(ask(address, "/slow").await);
        }
        for _ in 0..20 {
            let refused = fetch(address, "/slow").await;
            assert!(refused.contains("429 Too Many") && refused.contains("TOO_MANY_REQUESTS"), "{refused}");
            assert!(fetch(address, "/livez").await.contains("200 OK"));
        }
    }

    #[tokio::test]
    async fn probes_follow_the_nodes_state_and_metrics_are_prometheus_text() {
        let (state, seen) = watch::channel(State::Starting);
        let address = start(router(seen, observation::recorder().unwrap().clone())).await;

        let cases = [
            (State::Starting, "200 OK", "503", "starting"),
            (
                State::NotReady("shard 4 has no leader".to_owned()),
                "200 OK",
                "503",
                "not ready: shard 4 has no leader\n",
            ),
            (State::Ready, "200 OK", "200 OK", "ok"),
            (State::Failed("disk full".to_owned()), "503", "503", "failed: disk full"),
            (State::Stopping, "200 OK", "503", "stopping"),
        ];
        for (next, live, ready, reason) in cases {
            state.send_replace(next.clone());
            assert!(fetch(address, "/livez").await.contains(live), "{next:?}");
            let answer = fetch(address, "/readyz").await;
            assert!(answer.contains(ready) && answer.contains(reason), "{next:?}: {answer}");
        }
        let metrics = fetch(address, "/metrics").await;
        assert!(metrics.contains("text/plain; version=0.0.4"), "{metrics}");
        assert!(metrics.contains("cirrus_connections{listener=\"http\"} 1"), "{metrics}");
        assert!(fetch(address, "/nothing").await.contains("404"));
    }
}
