//! The console's files (docs/decisions/0078). They are open to all, since they contain no data: the
//! page is a client like any other.

use axum::Router;
use axum::extract::connect_info::ConnectInfo;
use axum::extract::{Path, State};
use axum::http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST,
    REFERRER_POLICY, VARY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};

use super::routes::Routes;
use super::{HttpConnection, StaticBody};

/// The name and the contents of each file of the console. `NAME.gz` is the compressed form of
/// `NAME`. All names but `index.html` change with their contents. Empty if the program was built
/// without the console.
pub type ConsoleFiles = &'static [(&'static str, &'static [u8])];

const INDEX: &str = "index.html";
const WITHOUT_CONSOLE: ConsoleFiles = &[(INDEX, include_bytes!("without_console.html"))];

/// The page shows text that its user's clients have chosen. With trusted types and no policy for
/// them, no text can become markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' \
                      data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types \
                      'none'";

/// The console, as a node serves it.
#[derive(Clone, Copy)]
pub struct Console {
    /// The files that the binary includes.
    pub files: ConsoleFiles,
    /// Whether the node refuses clients without TLS.
    pub needs_tls: bool,
}

/// Returns the routes of the console's files.
pub fn routes() -> Routes<Console> {
    Routes::default()
        .get("/", page)
        .get("/console/{file}", file)
}

/// Returns a router that serves the console's files.
pub fn router(console: Console) -> Router {
    let files = if console.files.is_empty() {
        WITHOUT_CONSOLE
    } else {
        console.files
    };
    routes()
        .into_router()
        .with_state(Console { files, ..console })
}

async fn page(
    State(console): State<Console>,
    ConnectInfo(HttpConnection(connection)): ConnectInfo<HttpConnection>,
    headers: HeaderMap,
) -> Response {
    // Otherwise the page would ask for a password, and send it in plain text.
    if console.needs_tls && connection.tls.get().is_none() {
        return match headers
            .get(HOST)
            .and_then(|host| Authority::try_from(host.as_bytes()).ok())
        {
            Some(host) => Redirect::temporary(&format!("https://{host}/")).into_response(),
            None => (
                StatusCode::BAD_REQUEST,
                "this node serves its console only with https://\n",
            )
                .into_response(),
        };
    }
    console.answer(INDEX, "no-cache", &headers)
}

async fn file(
    State(console): State<Console>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Response {
    match name.as_str() {
        INDEX => StatusCode::NOT_FOUND.into_response(),
        name => console.answer(name, "max-age=31536000, immutable", &headers),
    }
}

impl Console {
    fn answer(&self, name: &str, caching: &'static str, request: &HeaderMap) -> Response {
        let find = |name: &str| {
            self.files
                .iter()
                .find(|(found, _)| *found == name)
                .map(|(_, contents)| *contents)
        };
        let Some((plain, content_type)) = find(name).zip(content_type(name)) else {
            return StatusCode::NOT_FOUND.into_response();
        };
        let codings = request
            .get(ACCEPT_ENCODING)
            .and_then(|codings| codings.to_str().ok())
            .unwrap_or_default();
        let compressed = find(&format!("{name}.gz"))
            .filter(|_| codings.split(',').any(|coding| coding.trim() == "gzip"));
        let headers = [
            (CONTENT_TYPE, content_type),
            (CACHE_CONTROL, caching),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (REFERRER_POLICY, "same-origin"),
            (VARY, "accept-encoding"),
        ];
        let mut response = (headers, compressed.unwrap_or(plain)).into_response();
        if compressed.is_some() {
            response
                .headers_mut()
                .insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        response.extensions_mut().insert(StaticBody);
        response
    }
}

fn content_type(name: &str) -> Option<&'static str> {
    Some(match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => return None,
    })
}
