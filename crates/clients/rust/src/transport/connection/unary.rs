//! Sends a request that has one message, and reads an answer that has one.

use bytes::Bytes;
use cirrus_proto::codec::framing::OneMessage;
use http::header::{CONTENT_TYPE, TE};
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
            let mut request = Request::new(());
            let mut uri = self.origin().into_parts();
            uri.path_and_query = Some(PathAndQuery::from_static(path));
            *request.uri_mut() =
                Uri::from_parts(uri).expect("invariant: an origin has a scheme and an authority");
            *request.method_mut() = Method::POST;
            let headers = request.headers_mut();
            headers.insert(TE, const { HeaderValue::from_static("trailers") });
            headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
            headers.insert(GRPC_TIMEOUT, deadline);
            let (answer, mut stream) = self.open_stream(request, false)?;
            if stream.send_data(message, true).is_err() {
                // The answer then reports what has ended the stream first. The node may have
                // refused the request.
                stream.send_reset(h2::Reason::CANCEL);
            }
            answer
        };
        let (head, mut body) = answer.await?.into_parts();
        // A failure usually has only headers.
        if let Some(status) = failure(&head.headers) {
            return Err(status);
        }
        if head.status != StatusCode::OK {
            return Err(Status::new(
                code_of(head.status),
                format!("the answer has the HTTP status {}", head.status),
            ));
        }
        let mut message = OneMessage::new(bytes_max);
        while let Some(part) = body.data().await.transpose()? {
            body.flow_control().release_capacity(part.len())?;
            message.push(&part)?;
        }
        match body
            .trailers()
            .await?
            .filter(|trailers| trailers.contains_key(Status::GRPC_STATUS))
        {
            Some(trailers) => {
                failure(&trailers).map_or_else(|| Ok((head.headers, message.finish()?)), Err)
            }
            None => Err(Status::unknown("the answer ended without a status")),
        }
    }
}

fn failure(headers: &HeaderMap) -> Option<Status> {
    headers
        .get(Status::GRPC_STATUS)
        .filter(|code| *code != "0")
        .and_then(|_| Status::from_header_map(headers))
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
