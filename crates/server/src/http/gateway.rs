//! The public API over HTTP: paths below `/v1`, for clients without gRPC.
//!
//! A handler translates the request, and passes it to the service that also answers gRPC requests. Admission, validation, metrics and
//! errors are therefore the same for both.
//!
//! | path | handler |
//! | --- | --- |
//! | `/v1/keys`, `/v1/keys/{key}` | `keys` |
//! | `/v1/call/{procedure}` | `calls` |
//! | `/v1/watch` | `events` |
//! | `/v1/status` | the status of the whole cluster |
//! | `/v1/openapi.json` | the description of all these paths |
//!
//! Web pages from other sites cannot use this API: see `hosts`.

use std::sync::Arc;

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, Uri};
use axum::middleware::from_fn;
use axum::response::IntoResponse;
use axum::routing::{any, get};
use cirrus_proto::v1::StatusScope;
use cirrus_proto::{Failure, Reason};

use super::asked::{Asked, Gateway};
use super::conditions::untagged;
use super::problem::Problem;
use super::{calls, events, keys};

/// Returns the routes.
pub(crate) fn router(gateway: Gateway) -> Router {
    Router::new()
        .merge(keys::routes())
        .merge(calls::routes())
        .merge(events::routes())
        .route("/v1/status", get(status).route_layer(from_fn(untagged)))
        .route("/v1/openapi.json", get(describe).route_layer(from_fn(untagged)))
        .route("/v1/{*path}", any(nothing))
        .method_not_allowed_fallback(wrong_method)
        .with_state(Arc::new(gateway))
}

async fn status(asked: Asked) -> Result<impl IntoResponse, Problem> {
    asked.parameters.end()?;
    let node = &asked.services()?.node;
    node.cluster().check_speaks_for_cluster()?;
    Ok(keys::json_line(&cirrus_proto::status::to_json(&node.surveyor().status_in(StatusScope::Cluster).await)))
}

async fn describe() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json")], include_str!("openapi.json"))
}

async fn nothing(uri: Uri) -> Problem {
    let problem = format!("{} is no path of this API; GET /v1/openapi.json lists them", uri.path());
    Failure::new(Reason::PathNotFound, problem).into()
}

async fn wrong_method(method: Method, uri: Uri) -> Problem {
    let problem = format!("{} does not support {method}; GET /v1/openapi.json lists the methods", uri.path());
    Failure::new(Reason::MethodNotAllowed, problem).into()
}
