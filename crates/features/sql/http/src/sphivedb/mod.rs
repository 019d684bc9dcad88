//! `POST /sphivedb`: implements the JSON-RPC of SPHiveDB, a server for SQLite databases, so that
//! its clients work unchanged.
//!
//! SPHiveDB ignored the path, so POST requests to all unused paths are accepted, too. Requests with
//! other methods get a 404, so that somebody who mistypes the path of a probe notices it.
//!
//! Web pages from other sites cannot use this path: see [`cirrus_http::HttpHosts`].
//!
//! Once the node has accepted a request, the status is 200, even if the request's calls fail. In
//! that case, the body contains their errors. The calls in a batch run one after another, each in a
//! separate transaction. dbnames are converted to lower case, since SPHiveDB ignores case.

mod batch;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use cirrus_gateway::MethodMetrics;
use cirrus_http::{Received, Routes, parsed_bytes};
use cirrus_proto::json::{VALUES_MAX, count_values};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::json_rpc::Incoming;

use self::batch::Batch;
use crate::SqlIngress;

/// Counts the requests that are refused as a whole. The gateway counts each call under the same
/// name.
static REFUSED: MethodMetrics = MethodMetrics::new("sphivedb");

/// Returns the routes of SPHiveDB's protocol.
pub fn routes() -> Routes<Arc<SqlIngress>> {
    // The fallback serves all other paths, but not the one that the console has for GET.
    Routes::default().post("/sphivedb", serve).post("/", serve)
}

/// Returns a router that serves SPHiveDB's protocol, also on all paths that no other router has.
pub fn router(ingress: Arc<SqlIngress>) -> Router {
    routes().into_router().fallback(serve).with_state(ingress)
}

async fn serve(State(state): State<Arc<SqlIngress>>, request: Request) -> Response {
    if request.method() != Method::POST {
        return StatusCode::NOT_FOUND.into_response();
    }
    let received = receive(&state, request).await;
    if received.is_err() {
        REFUSED.begin().answer(&received);
    }

    let outcome = match received {
        Ok(batch) => batch::run(batch).await,
        Err(failure) => Err(failure),
    };
    match outcome {
        Ok(body) => ([(CONTENT_TYPE, "application/json")], body).into_response(),
        Err(failure) => (status_of(&failure), format!("{}\n", failure.message)).into_response(),
    }
}

async fn receive(state: &SqlIngress, request: Request) -> Result<Batch, Failure> {
    let Received {
        gateway,
        mut head,
        body,
        ..
    } = state
        .ingress
        .receive(request, |_| state.body_bytes_max)
        .await?;
    head.protocol = "SPHiveDB";
    let incoming = gateway
        .parse_body(&mut head, body, parsed_bytes, |body| parse(&body))
        .await??;
    Ok(Batch {
        sql: state.services()?.sql.clone(),
        gateway,
        head,
        incoming: Arc::new(incoming),
    })
}

fn parse(body: &[u8]) -> Result<Incoming, Failure> {
    if count_values(body) > VALUES_MAX {
        let problem = format!("the request body exceeds the limit of {VALUES_MAX} JSON values");
        return Err(Failure::new(Reason::ValueTooLarge, problem));
    }
    Ok(Incoming::parse(body))
}

fn status_of(failure: &Failure) -> StatusCode {
    match failure.reason {
        Reason::OriginNotAllowed => StatusCode::FORBIDDEN,
        Reason::Unauthenticated => StatusCode::UNAUTHORIZED,
        Reason::ValueTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Reason::DeadlineExceeded => StatusCode::REQUEST_TIMEOUT,
        Reason::InvalidField => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}
