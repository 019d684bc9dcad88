//! libSQL's protocol, Hrana over HTTP in JSON, below `/v1/libsql/{user}/{dbname}/`. Each statement
//! becomes one `Sql.Run`, except that a batch's whole transaction is first tried as one command.

mod messages;
mod stream;

use std::sync::Arc;

use axum::Router;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse as _, Response};
use cirrus_gateway::LibsqlStatement;
use cirrus_proto::json::{count_values, replace_lone_surrogates};
use cirrus_proto::v1::{SqlDatabase, SqlRunRequest};
use cirrus_proto::{Failure, Reason};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::messages::{CursorRequest, Error, Head, Outcome, PipelineRequest, Request};
use self::stream::{Ending, Stream, Version};
use super::ingress::Ingress;
use super::problem::Problem;
use super::request::ApiRequest;
use super::routes::Routes;
use super::sql;

const PATH: &str = "/v1/libsql/{user}/{dbname}/{*endpoint}";
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const JSON_LINES: HeaderValue = HeaderValue::from_static("application/x-ndjson");
/// Maximum number of JSON values in a body. Each argument takes three.
const VALUES_MAX: usize = 2 * cirrus_proto::json::VALUES_MAX;

/// Returns the routes of libSQL's protocol.
pub fn routes() -> Routes<Arc<Ingress>> {
    Routes::default().get(PATH, serve).post(PATH, serve)
}

/// Returns a router that serves libSQL's protocol.
pub fn router(ingress: Arc<Ingress>) -> Router {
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

async fn serve(method: Method, request: Result<ApiRequest, Problem>) -> Response {
    let outcome = match request {
        Ok(request) => dispatch(method, request).await,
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

async fn dispatch(method: Method, mut request: ApiRequest) -> Result<Response, Failure> {
    request.head.protocol = "libSQL";
    let database = sql::database(&mut request)?;
    request.parameters.end()?;

    match Endpoint::parse(&method, request.uri.path())? {
        Endpoint::VersionCheck => check_version(&request, database).await,
        Endpoint::Pipeline(version) => pipeline(&mut request, database, version).await,
        Endpoint::Cursor => cursor(&mut request, database).await,
    }
}

async fn check_version(request: &ApiRequest, database: SqlDatabase) -> Result<Response, Failure> {
    // This tells a client at once whether it may use the database.
    let without_action = SqlRunRequest {
        database: Some(database),
        ..Default::default()
    };
    request.serve(LibsqlStatement(without_action)).await?;
    Ok("Hrana over HTTP, in JSON\n".into_response())
}

/// Answers each request of a pipeline, even after one has failed.
async fn pipeline(
    request: &mut ApiRequest,
    database: SqlDatabase,
    version: Version,
) -> Result<Response, Failure> {
    let PipelineRequest { baton, requests } = request.parse_body(parse_json).await?;
    let closes = requests
        .iter()
        .any(|request| matches!(request, Request::Close));
    let ending = if closes { Ending::Closed } else { Ending::Open };
    let mut stream = Stream::open(request, database.clone(), version, baton, ending).await?;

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
async fn cursor(request: &mut ApiRequest, database: SqlDatabase) -> Result<Response, Failure> {
    let CursorRequest { baton, batch } = request.parse_body(parse_json).await?;
    let mut stream =
        Stream::open(request, database.clone(), Version::V3, baton, Ending::Open).await?;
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
