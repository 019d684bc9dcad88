//! Formats failures for HTTP as `application/problem+json` (RFC 9457). They contain the reasons
//! from `docs/reference/errors.md`.

use std::collections::BTreeMap;

use axum::http::header::{CONTENT_TYPE, ETAG, RANGE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use cirrus_proto::{Failure, Reason};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;
use tonic::Code;

/// A failure that will be sent to a client.
#[derive(Debug)]
pub struct Problem(pub Failure);

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        Problem(failure)
    }
}

/// RFC 9457, with the reasons of docs/reference/errors.md.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(super) struct Details<'f> {
    title: &'f str,
    status: u16,
    /// For programs, such as CONDITION_FAILED.
    reason: &'f str,
    /// For people.
    detail: &'f str,
    /// Details for programs, such as field, limit and actual.
    metadata: &'f BTreeMap<String, String>,
}

/// Returns the failure as a JSON object.
pub(super) fn object(failure: &Failure) -> serde_json::Value {
    let status = status_of(failure);
    let Failure {
        reason,
        message,
        metadata,
        ..
    } = failure;
    let title = status.canonical_reason().unwrap_or_default();
    json!(Details {
        title,
        status: status.as_u16(),
        reason: reason.as_str(),
        detail: message,
        metadata
    })
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let Problem(failure) = self;
        let mut response = (status_of(&failure), format!("{}\n", object(&failure))).into_response();
        let headers = response.headers_mut();
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );
        if failure.code() == Code::Unauthenticated {
            // Basic is not offered, so that no browser asks for a password and then sends it with
            // other sites' requests.
            headers.insert(
                WWW_AUTHENTICATE,
                HeaderValue::from_static("Bearer realm=\"cirrus\""),
            );
        }
        if let Some(delay) = failure.retry_after {
            // `Retry-After` only allows whole seconds.
            headers.insert(
                RETRY_AFTER,
                HeaderValue::from(delay.as_millis().div_ceil(1000) as u64),
            );
        }
        if let Some(version) = conflicting_version(&failure) {
            headers.insert(ETAG, etag(version));
        }
        response
    }
}

/// Returns the version of the value on which a condition has failed, if there is such a value.
fn conflicting_version(failure: &Failure) -> Option<u64> {
    if failure.reason != Reason::ConditionFailed {
        return None;
    }
    let version: u64 = failure.metadata.get("version")?.parse().ok()?;
    // Version 0 means that the key has no value.
    (version != 0).then_some(version)
}

/// Formats a version as an entity tag.
pub(super) fn etag(version: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{version}\"")).unwrap_or(HeaderValue::from_static("\"\""))
}

fn status_of(failure: &Failure) -> StatusCode {
    let field = failure.metadata.get("field");
    let is_about_range = field.is_some_and(|field| field == RANGE.as_str());

    match (failure.reason, failure.code()) {
        (Reason::ConditionFailed, _) => StatusCode::PRECONDITION_FAILED,
        (Reason::MethodNotAllowed, _) => StatusCode::METHOD_NOT_ALLOWED,
        (Reason::DiskFull, _) => StatusCode::INSUFFICIENT_STORAGE,
        (Reason::ValueTooLarge | Reason::WriteSetTooLarge, _) => StatusCode::PAYLOAD_TOO_LARGE,
        (Reason::InvalidField, _) if is_about_range => StatusCode::RANGE_NOT_SATISFIABLE,
        (_, Code::InvalidArgument | Code::OutOfRange) => StatusCode::BAD_REQUEST,
        (_, Code::Unauthenticated) => StatusCode::UNAUTHORIZED,
        (_, Code::PermissionDenied) => StatusCode::FORBIDDEN,
        (_, Code::NotFound) => StatusCode::NOT_FOUND,
        (_, Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted) => StatusCode::CONFLICT,
        (_, Code::ResourceExhausted) => StatusCode::TOO_MANY_REQUESTS,
        (_, Code::Unimplemented) => StatusCode::NOT_IMPLEMENTED,
        (_, Code::Unavailable) => StatusCode::SERVICE_UNAVAILABLE,
        (_, Code::DeadlineExceeded) => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_credential_is_answered_with_a_challenge() {
        let response = Problem(cirrus_auth::unauthenticated("no token")).into_response();
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
        assert_eq!(
            response.headers()[WWW_AUTHENTICATE],
            "Bearer realm=\"cirrus\""
        );
    }
}
