//! The console's files. They are open to all, since they contain no data: the page is a client like
//! any other.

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

/// The Content-Security-Policy. The page shows untrusted text, such as keys and values. With
/// trusted types required and no policy for them, no text can become markup.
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
        return redirect_to_https(&headers);
    }
    console.answer(INDEX, "no-cache", &headers)
}

fn redirect_to_https(headers: &HeaderMap) -> Response {
    let host = headers
        .get(HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let Some(host) = host else {
        let problem = "this node serves its console only with https://\n";
        return (StatusCode::BAD_REQUEST, problem).into_response();
    };
    Redirect::temporary(&format!("https://{host}/")).into_response()
}

/// Serves a file that may be cached for good, since its name changes with its contents. That is not
/// true of the page, which only [`page`] serves.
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
    fn contents(&self, name: &str) -> Option<&'static [u8]> {
        let (_, contents) = self.files.iter().find(|(found, _)| *found == name)?;
        Some(*contents)
    }

    /// Answers with a file, compressed if the client accepts that.
    fn answer(&self, name: &str, caching: &'static str, request: &HeaderMap) -> Response {
        let (Some(plain), Some(content_type)) = (self.contents(name), content_type(name)) else {
            return StatusCode::NOT_FOUND.into_response();
        };
        let compressed = if accepts_gzip(request) {
            self.contents(&format!("{name}.gz"))
        } else {
            None
        };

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

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let codings = headers
        .get(ACCEPT_ENCODING)
        .and_then(|codings| codings.to_str().ok())
        .unwrap_or_default();
    codings.split(',').any(|coding| coding.trim() == "gzip")
}

fn content_type(name: &str) -> Option<&'static str> {
    let (_, extension) = name.rsplit_once('.')?;
    match extension {
        "html" => Some("text/html; charset=utf-8"),
        "js" => Some("text/javascript; charset=utf-8"),
        "css" => Some("text/css; charset=utf-8"),
        "svg" => Some("image/svg+xml"),
        _ => None,
    }
}
