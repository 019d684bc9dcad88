//! Metrics and probes. They are open to all, take no permit, and are answered while the node
//! starts.
//!
//! | path | answer |
//! | --- | --- |
//! | `/metrics` | Prometheus text |
//! | `/livez` | 200, or 503 if only a restart helps |
//! | `/readyz` | 200, or 503 with the reason in one line |

use axum::Router;
use axum::extract::State as Shared;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use cirrus_http::Routes;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;

use crate::lifecycle::liveness::Liveness;
use crate::lifecycle::readiness::State;
use crate::telemetry;

#[derive(Clone)]
pub(crate) struct Pages {
    liveness: Liveness,
    recorder: PrometheusHandle,
}

pub(crate) fn routes() -> Routes<Pages> {
    Routes::default()
        .get("/metrics", metrics)
        .get("/livez", live)
        .get("/readyz", ready)
}

pub(crate) fn router(liveness: Liveness, recorder: PrometheusHandle) -> Router {
    let pages = Pages { liveness, recorder };
    routes().into_router().with_state(pages)
}

/// Returns the only probe of the public port, for its load balancer. It gives no reason, since that
/// may name nodes' addresses.
pub(crate) fn public_router(state: watch::Receiver<State>) -> Router {
    Routes::<watch::Receiver<State>>::default()
        .get("/readyz", ready_without_reason)
        .into_router()
        .with_state(state)
}

async fn ready_without_reason(Shared(state): Shared<watch::Receiver<State>>) -> StatusCode {
    match state.borrow().not_ready() {
        None => StatusCode::OK,
        Some(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

async fn metrics(Shared(pages): Shared<Pages>) -> impl IntoResponse {
    let page = telemetry::metrics::render(&pages.recorder);
    (
        [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
        page,
    )
}

async fn live(Shared(pages): Shared<Pages>) -> (StatusCode, String) {
    answer(pages.liveness.not_live())
}

async fn ready(Shared(pages): Shared<Pages>) -> (StatusCode, String) {
    answer(pages.liveness.state.borrow().not_ready())
}

fn answer(problem: Option<String>) -> (StatusCode, String) {
    match problem {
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
    use cirrus_gateway::Answers;
    use cirrus_gateway::drain::Drain;
    use cirrus_http::{Routers, serve};
    use cirrus_listener::{ConnectionTable, Connections, Protocol, Timeouts};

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
        let timeouts = Timeouts::new(Duration::from_secs(60));
        let table = ConnectionTable::new(
            "http",
            Protocol::Http1,
            16,
            timeouts,
            Answers::new(1_000_000, 1_000_000),
        );
        tokio::spawn(serve(
            Connections::new(listener, table),
            None,
            Routers {
                main: router,
                public: Router::new(),
            },
            Drain::default(),
        ));
        address
    }

    #[tokio::test]
    async fn probes_follow_the_nodes_state_and_metrics_are_prometheus_text() {
        let (state, seen) = watch::channel(State::Starting);
        let stuck = watch::Sender::new(None);
        let liveness = Liveness {
            state: seen,
            stuck: stuck.subscribe(),
        };
        let address = start(router(
            liveness,
            crate::telemetry::metrics::recorder().unwrap().clone(),
        ))
        .await;

        let cases = [
            (State::Starting, "200 OK", "503", "starting"),
            (
                State::NotReady("shard 4 has no leader".to_owned()),
                "200 OK",
                "503",
                "not ready: shard 4 has no leader\n",
            ),
            (State::Ready, "200 OK", "200 OK", "ok"),
            (
                State::Failed("disk full".to_owned()),
                "503",
                "503",
                "failed: disk full",
            ),
            (State::Stopping, "200 OK", "503", "stopping"),
        ];
        for (next, live, ready, reason) in cases {
            state.send_replace(next.clone());
            assert!(fetch(address, "/livez").await.contains(live), "{next:?}");
            let answer = fetch(address, "/readyz").await;
            assert!(
                answer.contains(ready) && answer.contains(reason),
                "{next:?}: {answer}"
            );
        }
        stuck.send_replace(Some("the log".to_owned()));
        let answer = fetch(address, "/livez").await;
        assert!(answer.contains("503") && answer.contains("stuck: the log"));

        let metrics = fetch(address, "/metrics").await;
        assert!(metrics.contains("text/plain; version=0.0.4"), "{metrics}");
        assert!(
            metrics.contains("cirrus_connections{listener=\"http\"} 1"),
            "{metrics}"
        );
        assert!(fetch(address, "/nothing").await.contains("404"));
    }
}
