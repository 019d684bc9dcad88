//! libSQL's protocol, Hrana over HTTP in JSON, below `/v1/libsql/{user}/{dbname}/`. Each statement
//! becomes one `Sql.Run`, except that a batch's whole transaction is first tried as one command.

mod messages;
mod stream;

use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRequest as _, State};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse as _, Response};
use cirrus_http::{ApiRequest, Problem, Routes, database_in_path};
use cirrus_proto::json::{count_values, replace_lone_surrogates};
use cirrus_proto::v1::{SqlDatabase, SqlRunRequest};
use cirrus_proto::{Failure, Reason};
use cirrus_sql_service::LibsqlStatement;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::messages::{CursorRequest, Error, Head, Outcome, PipelineRequest, Request};
use self::stream::{Ending, Stream, Version};
use crate::{Services, SqlIngress};

const PATH: &str = "/v1/libsql/{user}/{dbname}/{*endpoint}";
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const JSON_LINES: HeaderValue = HeaderValue::from_static("application/x-ndjson");
/// Maximum number of JSON values in a body. Each argument takes three.
const VALUES_MAX: usize = 2 * cirrus_proto::json::VALUES_MAX;

/// Returns the routes of libSQL's protocol.
pub fn routes() -> Routes<Arc<SqlIngress>> {
    Routes::default().get(PATH, serve).post(PATH, serve)
}

/// Returns a router that serves libSQL's protocol.
pub fn router(ingress: Arc<SqlIngress>) -> Router {
    routes().into_router().with_state(ingress)
}

enum Endpoint {
    /// A client asks whether a version of the protocol is supported.
    VersionCheck,
    Pipeline(Version),
    Cursor,
}

impl Endpoint {
    fn parse(method: &Method, path: &str) -> Result<Endpoint, Failure> {
        // The endpoint follows the fifth slash. Some clients add a slash to a URL that ends with
        // one.
        let rest = path.splitn(6, '/').last().unwrap_or_default();
        let name = rest.trim_start_matches('/');

        let is_post = method == Method::POST;
        match name {
            "v2" | "v3" if !is_post => Ok(Endpoint::VersionCheck),
            "v2/pipeline" if is_post => Ok(Endpoint::Pipeline(Version::V2)),
            "v3/pipeline" if is_post => Ok(Endpoint::Pipeline(Version::V3)),
            "v3/cursor" if is_post => Ok(Endpoint::Cursor),
            _ => Err(Failure::new(
                Reason::PathNotFound,
                "libSQL's endpoints are v2/pipeline, v3/pipeline and v3/cursor; a client's URL \
                 must end with a slash: /v1/libsql/USER/DBNAME/",
            )),
        }
    }
}

async fn serve(State(state): State<Arc<SqlIngress>>, request: axum::extract::Request) -> Response {
    let method = request.method().clone();
    let outcome = match ApiRequest::from_request(request, &state.ingress).await {
        Ok(request) => dispatch(&state, method, request).await,
        Err(Problem(failure)) => Err(failure),
    };
    outcome.unwrap_or_else(error_response)
}

/// Converts a failure to a response with the API's usual status and headers, and Hrana's body.
fn error_response(failure: Failure) -> Response {
    let (mut head, _) = Problem(failure.clone()).into_response().into_parts();
    head.headers.insert(CONTENT_TYPE, JSON);
    head.headers.remove(CONTENT_LENGTH);

    let body = json_line(&Error::from(failure));
    Response::from_parts(head, body.into())
}

async fn dispatch(
    state: &SqlIngress,
    method: Method,
    mut request: ApiRequest,
) -> Result<Response, Failure> {
    let services = state.services()?;
    request.head.protocol = "libSQL";
    let database = database_in_path(&mut request)?;
    request.parameters.end()?;

    match Endpoint::parse(&method, request.uri.path())? {
        Endpoint::VersionCheck => check_version(services, &request, database).await,
        Endpoint::Pipeline(version) => pipeline(services, &mut request, database, version).await,
        Endpoint::Cursor => cursor(services, &mut request, database).await,
    }
}

async fn check_version(
    services: &Services,
    request: &ApiRequest,
    database: SqlDatabase,
) -> Result<Response, Failure> {
    // This tells a client at once whether it may use the database.
    let without_action = SqlRunRequest {
        database: Some(database),
        ..Default::default()
    };
    request
        .serve(LibsqlStatement(&services.sql, without_action))
        .await?;
    Ok("Hrana over HTTP, in JSON\n".into_response())
}

/// Answers each request of a pipeline, even after one has failed.
async fn pipeline(
    services: &Services,
    request: &mut ApiRequest,
    database: SqlDatabase,
    version: Version,
) -> Result<Response, Failure> {
    let PipelineRequest { baton, requests } = request.parse_body(parse_json).await?;
    let closes = requests
        .iter()
        .any(|request| matches!(request, Request::Close));
    let ending = if closes { Ending::Closed } else { Ending::Open };
    let mut stream =
        Stream::open(services, request, database.clone(), version, baton, ending).await?;

    let mut results = Vec::new();
    for stream_request in requests {
        let outcome = match stream.answer(stream_request).await {
            Ok(response) => Outcome::Ok { response },
            Err(failure) => Outcome::Error {
                error: failure.into(),
            },
        };
        results.push(outcome);
    }

    let head = Head {
        baton: stream.baton(),
        base_url: (),
        results: Some(results),
    };
    let render = move || json_line(&head);
    let converter = request.converter(&database.user);
    let body = converter
        .text_of_size(stream.answer_bytes(), render)
        .await?;
    Ok(([(CONTENT_TYPE, JSON)], body).into_response())
}

/// Answers `v3/cursor`: runs a batch, and returns its results as lines of JSON. They cannot be
/// streamed, since the first line has the baton, which contains the state after the batch.
async fn cursor(
    services: &Services,
    request: &mut ApiRequest,
    database: SqlDatabase,
) -> Result<Response, Failure> {
    let CursorRequest { baton, batch } = request.parse_body(parse_json).await?;
    let mut stream = Stream::open(
        services,
        request,
        database.clone(),
        Version::V3,
        baton,
        Ending::Open,
    )
    .await?;
    let entries = stream.batch(batch).await?.into_entries();

    let head = Head {
        baton: stream.baton(),
        base_url: (),
        results: None,
    };
    let render = move || {
        let mut lines = json_line(&head);
        for entry in &entries {
            lines.push_str(&json_line(entry));
        }
        lines
    };
    let converter = request.converter(&database.user);
    let body = converter
        .text_of_size(stream.answer_bytes(), render)
        .await?;
    Ok(([(CONTENT_TYPE, JSON_LINES)], body).into_response())
}

fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    let count = count_values(body);
    if count >= VALUES_MAX {
        let problem = format!("has {count} JSON values, but must have fewer than {VALUES_MAX}");
        return Err(Failure::invalid_field("body", problem));
    }
    let body = replace_lone_surrogates(body);
    serde_json::from_slice(&body).map_err(|error| Failure::invalid_field("body", error))
}

fn json_line(message: &impl Serialize) -> String {
    let mut line = serde_json::to_string(message)
        .expect("invariant: these messages have only keys that are strings");
    line.push('\n');
    line
}
