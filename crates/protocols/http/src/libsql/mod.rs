//! libSQL's protocol, Hrana over HTTP in JSON, below `/v1/libsql/{user}/{dbname}/`. Each statement
//! becomes one `Sql.Run`.

mod messages;
mod stream;

use std::sync::Arc;

use axum::Router;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse as _, Response};
use cirrus_proto::json::count_values;
use cirrus_proto::v1::SqlDatabase;
use cirrus_proto::{Failure, Reason};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::messages::{CursorEntry, CursorRequest, Error, Head, Outcome, PipelineRequest};
use self::stream::Stream;
use super::ingress::Ingress;
use super::problem::Problem;
use super::request::ApiRequest;
use super::routes::Routes;
use super::sql;

const PATH: &str = "/v1/libsql/{user}/{dbname}/{*endpoint}";
const JSON: HeaderValue = HeaderValue::from_static("application/json");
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

async fn serve(method: Method, request: Result<ApiRequest, Problem>) -> Response {
    let answered = async { dispatch(method, request.map_err(|Problem(failure)| failure)?).await };
    answered.await.unwrap_or_else(|failure| {
        // The status and the headers are those of the other paths, and the body is Hrana's.
        let (mut head, _) = Problem(failure.clone()).into_response().into_parts();
        head.headers.insert(CONTENT_TYPE, JSON);
        head.headers.remove(CONTENT_LENGTH);
        Response::from_parts(head, line(&Error::from(failure)).into())
    })
}

async fn dispatch(method: Method, mut request: ApiRequest) -> Result<Response, Failure> {
    let database = sql::database(&mut request)?;
    request.parameters.end()?;
    // Some clients add a slash to a URL that ends with one.
    let endpoint = request
        .uri
        .path()
        .splitn(6, '/')
        .last()
        .unwrap_or_default()
        .trim_start_matches('/');
    match (method == Method::POST, endpoint) {
        (true, "v2/pipeline" | "v3/pipeline") => pipeline(&request, database).await,
        (true, "v3/cursor") => cursor(&request, database).await,
        (false, "v2" | "v3") => {
            // This tells a client at once whether it may use the database.
            request
                .serve(cirrus_proto::v1::SqlRunRequest {
                    database: Some(database),
                    ..Default::default()
                })
                .await?;
            Ok("Hrana over HTTP, in JSON\n".into_response())
        }
        _ => Err(Failure::new(
            Reason::PathNotFound,
            "libSQL's endpoints are v2/pipeline, v3/pipeline and v3/cursor; a client's URL must \
             end with a slash: /v1/libsql/USER/DBNAME/",
        )),
    }
}

async fn pipeline(request: &ApiRequest, database: SqlDatabase) -> Result<Response, Failure> {
    let PipelineRequest { baton, requests } = request.parse_body(parse).await?;
    let mut stream = Stream::open(request, database.clone(), baton).await?;
    let mut results = Vec::new();
    stream.is_version_2 = request.uri.path().ends_with("v2/pipeline");
    for one in requests {
        results.push(match stream.answer(one).await {
            Ok(response) => Outcome::Ok { response },
            Err(failure) => Outcome::Error {
                error: failure.into(),
            },
        });
    }
    respond(request, &database, &stream, Some(results), Vec::new()).await
}

/// The baton comes first and has the state after the batch, so the batch runs before anything is
/// sent.
async fn cursor(request: &ApiRequest, database: SqlDatabase) -> Result<Response, Failure> {
    let CursorRequest { baton, batch } = request.parse_body(parse).await?;
    let mut stream = Stream::open(request, database.clone(), baton).await?;
    let entries = stream.batch(batch).await?.into_entries();
    respond(request, &database, &stream, None, entries).await
}

async fn respond(
    request: &ApiRequest,
    database: &SqlDatabase,
    stream: &Stream<'_>,
    results: Option<Vec<Outcome>>,
    entries: Vec<CursorEntry>,
) -> Result<Response, Failure> {
    let kind = if results.is_some() {
        JSON
    } else {
        HeaderValue::from_static("application/x-ndjson")
    };
    let head = Head {
        baton: stream.baton(),
        base_url: (),
        results,
    };
    let convert = move || {
        std::iter::once(line(&head))
            .chain(entries.iter().map(line))
            .collect()
    };
    Ok((
        [(CONTENT_TYPE, kind)],
        request
            .converter(&database.user)
            .text_of_size(stream.answer_bytes, convert)
            .await?,
    )
        .into_response())
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    match count_values(body) {
        count @ VALUES_MAX.. => Err(Failure::invalid_field(
            "body",
            format!("{count} values, and must have fewer than {VALUES_MAX}"),
        )),
        _ => serde_json::from_slice(body).map_err(|error| Failure::invalid_field("body", error)),
    }
}

fn line(message: &impl Serialize) -> String {
    serde_json::to_string(message)
        .expect("invariant: these messages have only keys that are strings")
        + "\n"
}
