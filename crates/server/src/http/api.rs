//! The public API over HTTP: paths below `/v1`, for clients without gRPC.
//!
//! A handler translates the request into an operation of the frontend, and its outcome into an answer.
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
use axum::response::IntoResponse;
use axum::routing::any;
use cirrus_proto::v1::{StatusRequest, StatusScope};
use cirrus_proto::{Failure, Reason};

use super::gateway::Gateway;
use super::problem::Problem;
use super::request::ApiRequest;
use super::routes::Routes;
use super::{calls, events, keys};

pub(crate) fn routes() -> Routes<Arc<Gateway>> {
    Routes::new()
        .get_untagged("/v1/keys", keys::list)
        .get("/v1/keys/{key}", keys::read)
        .put("/v1/keys/{key}", keys::write)
        .delete("/v1/keys/{key}", keys::remove)
        .post("/v1/keys/{key}/increment", keys::increment)
        .post("/v1/call/{procedure}", calls::call)
        .get_untagged("/v1/watch", events::watch)
        .get_untagged("/v1/status", status)
        .get_untagged("/v1/openapi.json", describe)
}

pub(crate) fn router(gateway: Arc<Gateway>) -> Router {
    routes()
        .into_router()
        .route("/v1/{*path}", any(nothing))
        .method_not_allowed_fallback(wrong_method)
        .with_state(gateway)
}

async fn status(request: ApiRequest) -> Result<impl IntoResponse, Problem> {
    request.parameters.end()?;
    let status = request.serve(StatusRequest::from(StatusScope::Cluster)).await?;
    Ok(keys::json_line(&cirrus_proto::status::to_json(&status)))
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
