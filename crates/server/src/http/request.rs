//! A request to the public API over HTTP, after its whole body has arrived.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use cirrus_frontend::{Frontend, Operation, RequestHead};
use cirrus_proto::Failure;
use cirrus_proto::v1::RequestId;

use super::gateway::{Gateway, Received};
use super::parameters::{Parameters, segment};
use super::problem::Problem;

/// A write with this header takes effect only once, however often the client sends it.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// What a handler of the API gets.
pub(super) struct ApiRequest {
    pub(super) headers: HeaderMap,
    pub(super) parameters: Parameters,
    pub(super) body: Bytes,
    frontend: Arc<Frontend>,
    head: RequestHead,
    uri: Uri,
}

impl FromRequest<Arc<Gateway>> for ApiRequest {
    type Rejection = Problem;

    async fn from_request(request: Request, gateway: &Arc<Gateway>) -> Result<ApiRequest, Problem> {
        let bytes_max = |frontend: &Frontend| frontend.limits().value_bytes.max(frontend.limits().write_set_bytes);
        let Received { frontend, head, headers, uri, body } = gateway.receive(request, bytes_max).await?;
        Ok(ApiRequest { parameters: Parameters::of(uri.query())?, headers, body, frontend, head, uri })
    }
}

impl ApiRequest {
    /// Runs an operation for the request's client.
    pub(super) async fn serve<O: Operation>(&self, operation: O) -> Result<O::Response, Failure> {
        Ok(self.frontend.serve(self.head.clone(), operation).await?.value)
    }

    /// Returns the path's third segment, for example the key in `/v1/keys/{key}`.
    pub(super) fn name(&self) -> Result<Bytes, Failure> {
        segment(self.uri.path(), 2)
    }

    /// Converts the header `Idempotency-Key` to a request id. The header's text becomes the id of a client session with only this one
    /// request.
    ///
    /// # Errors
    /// INVALID_FIELD if the header is empty, or longer than a client's id may be.
    pub(super) fn request_id(&self) -> Result<Option<RequestId>, Failure> {
        let Some(given) = single(&self.headers, &IDEMPOTENCY_KEY)? else { return Ok(None) };
        // The draft standard for this header requires quotes around the text, but many clients omit them.
        let text = given.as_bytes();
        let text = text.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\"")).unwrap_or(text);
        if !(1..=64).contains(&text.len()) {
            return Err(Failure::invalid_field(
                IDEMPOTENCY_KEY.as_str(),
                format!("{} bytes, must be 1 to 64", text.len()),
            ));
        }
        let client_id = Bytes::copy_from_slice(text);
        // HTTP clients do not state when they first sent a request, so `sent_at_ms` stays 0.
        Ok(Some(RequestId { client_id, sequence: 1, ..RequestId::default() }))
    }
}

/// Returns a header's value.
///
/// # Errors
/// INVALID_FIELD if the header is given more than once, since only one of the values could take effect.
pub(super) fn single<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a HeaderValue>, Failure> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.count()) {
        (first, 0) => Ok(first),
        (_, more) => Err(Failure::invalid_field(name.as_str(), format!("given {} times, may be given once", more + 1))),
    }
}
