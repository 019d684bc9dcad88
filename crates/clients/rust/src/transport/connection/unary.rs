//! Sends a request that has one message, and reads an answer that has one.

use bytes::Bytes;
use cirrus_proto::codec::framing::OneMessage;
use http::header::{CONTENT_TYPE, TE};
use http::response::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

use super::Connection;

const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

impl Connection {
    /// Sends a message that has its prefix. Returns the answer's headers, and its message of at
    /// most `bytes_max` bytes. Dropping the future resets the stream, so that the node stops
    /// working on the request.
    pub(crate) async fn unary(
        mut self,
        path: &'static str,
        deadline: HeaderValue,
        message: Bytes,
        bytes_max: usize,
    ) -> Result<(HeaderMap, Bytes), Status> {
        let answer = {
            let mut request = self.request_head(path);
            request.headers_mut().insert(GRPC_TIMEOUT, deadline);
            let (answer, mut stream) = self.open_stream(request, false)?;
            if stream.send_data(message, true).is_err() {
                // The answer then reports what has ended the stream first. The node may have
                // refused the request.
                stream.send_reset(h2::Reason::CANCEL);
            }
            answer
        };

        let (head, mut body) = answer.await?.into_parts();
        check_head(&head)?;

        let mut message = OneMessage::new(bytes_max);
        while let Some(part) = body.data().await.transpose()? {
            body.flow_control().release_capacity(part.len())?;
            message.push(&part)?;
        }

        match body.trailers().await? {
            Some(trailers) if trailers.contains_key(Status::GRPC_STATUS) => {
                if let Some(status) = failure(&trailers) {
                    return Err(status);
                }
                Ok((head.headers, message.finish()?))
            }
            _ => Err(Status::unknown(
                "the response ended without a gRPC status; check that any proxy in front of the \
                 node supports gRPC",
            )),
        }
    }

    /// Returns the method, the URI and the headers that gRPC prescribes for a request.
    #[inline]
    pub(super) fn request_head(&self, path: &'static str) -> Request<()> {
        let mut uri = self.origin().into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static(path));

        let mut request = Request::new(());
        *request.uri_mut() =
            Uri::from_parts(uri).expect("invariant: an origin has a scheme and an authority");
        *request.method_mut() = Method::POST;

        let headers = request.headers_mut();
        headers.insert(TE, const { HeaderValue::from_static("trailers") });
        headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        request
    }
}

/// Fails unless messages may follow the head of an answer.
pub(super) fn check_head(head: &Parts) -> Result<(), Status> {
    // A failure usually has only headers.
    if let Some(status) = failure(&head.headers) {
        return Err(status);
    }
    if head.status != StatusCode::OK {
        return Err(Status::new(
            code_of(head.status),
            format!(
                "the response has the HTTP status {}, not a gRPC result; check that the endpoint \
                 is a node's gRPC port, and that any proxy supports gRPC",
                head.status
            ),
        ));
    }
    Ok(())
}

/// Returns the gRPC status in headers or trailers, unless there is none, or it is 0 (OK).
fn failure(headers: &HeaderMap) -> Option<Status> {
    let code = headers.get(Status::GRPC_STATUS)?;
    if code == "0" {
        return None;
    }
    Status::from_header_map(headers)
}

/// Source: "HTTP to gRPC Status Code Mapping". Only proxies answer like this.
fn code_of(status: StatusCode) -> Code {
    match status.as_u16() {
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502..=504 => Code::Unavailable,
        _ => Code::Unknown,
    }
}
