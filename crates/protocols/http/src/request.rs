//! A request to the public API over HTTP, after its whole body has arrived.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use axum::response::{IntoResponse as _, Response};
use cirrus_gateway::{Gateway, Messages, Operation, RequestHead};
use cirrus_proto::v1::{CallRequest, RequestId};
use cirrus_proto::{Failure, Rpc};
use serde_json::Value;

use super::bodies::parsed_bytes;
use super::conversion::Converter;
use super::ingress::{Ingress, Received, has_events};
use super::parameters::{Parameters, segment};
use super::problem::Problem;

/// A write with this header takes effect only once, however often the client sends it.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

const ACCESS_TOKEN: &str = "access_token";

/// What a handler of the API gets.
pub struct ApiRequest {
    pub(super) headers: HeaderMap,
    /// What is left of the query.
    pub parameters: Parameters,
    pub(super) body: Bytes,
    /// The gateway that serves the request.
    pub gateway: Arc<Gateway>,
    /// The authenticated client, and what else the gateway needs to know.
    pub head: RequestHead,
    /// The path and the query.
    pub uri: Uri,
}

impl FromRequest<Arc<Ingress>> for ApiRequest {
    type Rejection = Problem;

    async fn from_request(
        mut request: Request,
        ingress: &Arc<Ingress>,
    ) -> Result<ApiRequest, Problem> {
        let bytes_max = |gateway: &Gateway| {
            let limits = gateway.limits();
            limits.value_bytes.max(limits.write_set_bytes)
        };

        // The query comes first, since it may have the token. Its errors are reported only after
        // those of `receive`.
        let parameters = Parameters::of(request.uri().query())
            .and_then(|parameters| take_token(parameters, &mut request));
        let Received {
            gateway,
            head,
            headers,
            uri,
            body,
        } = ingress.receive(request, bytes_max).await?;
        Ok(ApiRequest {
            parameters: parameters?,
            headers,
            body,
            gateway,
            head,
            uri,
        })
    }
}

/// Moves a token from the query to the headers (RFC 6750, section 2.3). Only `EventSource` needs
/// that, and addresses end up in logs, so other requests refuse the parameter.
fn take_token(mut parameters: Parameters, request: &mut Request) -> Result<Parameters, Failure> {
    if !has_events(request.uri().path()) {
        return Ok(parameters);
    }
    let Some(token) = parameters.bytes(ACCESS_TOKEN)? else {
        return Ok(parameters);
    };

    let header = HeaderValue::from_bytes(&[b"Bearer ", &token[..]].concat()).map_err(|_| {
        Failure::invalid_field(
            ACCESS_TOKEN,
            "is not a valid token; pass a token from `cirrus token create`, or a JWT",
        )
    })?;
    let replaced = request.headers_mut().insert(AUTHORIZATION, header);
    if replaced.is_some() {
        return Err(Failure::invalid_field(
            ACCESS_TOKEN,
            "must not be combined with an Authorization header",
        ));
    }
    Ok(parameters)
}

impl ApiRequest {
    /// Runs an operation for the request's client.
    pub async fn serve<O: Operation>(&self, operation: O) -> Result<O::Response, Failure> {
        let routed = self.gateway.serve(self.head.clone(), operation).await?;
        Ok(routed.value)
    }

    /// Like [`Self::serve`], for a registered method with one response.
    pub(super) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, Failure> {
        self.gateway.call(self.head.clone(), request).await
    }

    /// Like [`Self::serve`], for a registered method with a stream of responses.
    pub(super) async fn open_stream<R: Rpc>(
        &self,
        request: R,
    ) -> Result<Messages<R::Response>, Failure> {
        self.gateway.open_stream(self.head.clone(), request).await
    }

    /// Returns the path's third segment, for example the key in `/v1/keys/{key}`.
    pub(super) fn name(&self) -> Result<Bytes, Failure> {
        self.segment(2)
    }

    /// Returns the path's segment with this number, counted from 0.
    pub(super) fn segment(&self, number: usize) -> Result<Bytes, Failure> {
        segment(self.uri.path(), number)
    }

    /// Returns the user who pays for a call.
    pub(super) fn payer_of(&self, call: &CallRequest) -> Result<Bytes, Failure> {
        self.gateway.payer_of_call(&self.head.client, call)
    }

    /// Returns what converts the answers with this user's data.
    pub fn converter(&self, user: &[u8]) -> Converter {
        Converter {
            gateway: self.gateway.clone(),
            client: self.head.client.clone(),
            user: Bytes::copy_from_slice(user),
        }
    }

    /// Counts the memory of JSON in the query, which is about to be parsed.
    pub(super) fn reserve_for(&mut self, json: &[u8]) -> Result<(), Failure> {
        let bytes = self.body.len() + self.uri.query().map_or(0, str::len) + parsed_bytes(json);
        self.gateway
            .resize_permit(&self.head.client, &mut self.head.memory, bytes)
    }

    /// Takes the body, and parses it as JSON.
    ///
    /// A large one is parsed on another thread, at the client's cost.
    pub async fn parse_body<T: Send + 'static>(
        &mut self,
        parse: fn(&[u8]) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let body = std::mem::take(&mut self.body);
        self.gateway
            .parse_body(&mut self.head, body, parsed_bytes, move |body| parse(&body))
            .await?
    }

    /// Returns an answer with one line of JSON.
    pub(super) async fn answer_json<M: prost::Message + 'static>(
        &self,
        user: &[u8],
        message: M,
        convert: fn(&M) -> Value,
    ) -> Result<Response, Failure> {
        let line = self
            .converter(user)
            .text(message, move |message| format!("{}\n", convert(message)))
            .await?;
        Ok(([(CONTENT_TYPE, "application/json")], line).into_response())
    }

    /// Converts the header `Idempotency-Key` to a request id. The header's text becomes the id of a
    /// client session with only this one request.
    ///
    /// # Errors
    /// INVALID_FIELD if the header is empty, or longer than a client's id may be.
    pub(super) fn request_id(&self) -> Result<Option<RequestId>, Failure> {
        let Some(given) = single(&self.headers, &IDEMPOTENCY_KEY)? else {
            return Ok(None);
        };
        // The draft standard for this header requires quotes around the text, but many clients omit
        // them.
        let text = given.as_bytes();
        let text = text
            .strip_prefix(b"\"")
            .and_then(|text| text.strip_suffix(b"\""))
            .unwrap_or(text);
        if !(1..=64).contains(&text.len()) {
            return Err(Failure::invalid_field(
                IDEMPOTENCY_KEY.as_str(),
                format!("must have 1 to 64 bytes, but has {} bytes", text.len()),
            ));
        }
        let client_id = Bytes::copy_from_slice(text);
        // HTTP clients do not state when they first sent a request, so `sent_at_ms` stays 0.
        Ok(Some(RequestId {
            client_id,
            sequence: 1,
            ..RequestId::default()
        }))
    }
}

/// Returns a header's value.
///
/// # Errors
/// INVALID_FIELD if the header is given more than once, since only one of the values could take
/// effect.
pub(super) fn single<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a HeaderValue>, Failure> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    let repetitions = values.count();
    if repetitions > 0 {
        let problem = format!(
            "may be given only once, but was given {} times",
            repetitions + 1
        );
        return Err(Failure::invalid_field(name.as_str(), problem));
    }
    Ok(first)
}
