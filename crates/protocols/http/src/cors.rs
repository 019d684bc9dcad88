//! Tells browsers which pages may read this node's answers. `hosts.rs` refuses the requests of all
//! others.

use std::time::Duration;

use axum::http::{HeaderName, HeaderValue};
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, CorsLayer};

use cirrus_proto::REASON_METADATA;

/// The headers of answers that a page needs.
const EXPOSED: [&str; 12] = [
    "grpc-status",
    "grpc-message",
    "grpc-status-details-bin",
    REASON_METADATA,
    "etag",
    "retry-after",
    "content-range",
    "cirrus-expires-at-ms",
    "cirrus-flags",
    "cirrus-library-version",
    "grpc-encoding",
    "grpc-accept-encoding",
];
/// How long a browser may skip its preflight request. Chromium allows no more.
const PREFLIGHT_AGE: Duration = Duration::from_secs(2 * 60 * 60);

/// Returns the layer for these origins. It allows no cookies or certificates, so a page can only
/// act with a token that it was given.
pub fn layer(origins: &[String]) -> CorsLayer {
    let origins = origins.to_vec();
    let is_listed =
        move |origin: &HeaderValue, _: &_| origins.iter().any(|listed| origin == listed);
    CorsLayer::new()
        .allow_origin(AllowOrigin::predicate(is_listed))
        .allow_methods(AllowMethods::mirror_request())
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(EXPOSED.map(HeaderName::from_static))
        .max_age(PREFLIGHT_AGE)
}
