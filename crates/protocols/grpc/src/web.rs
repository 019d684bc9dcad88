//! gRPC-Web: the methods of `cirrus.v1` over HTTP/1.1, for browsers. It differs from gRPC in one
//! thing: the trailers are the last frame of the body
//! (<https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-WEB.md>).
//!
//! Unlike Connect, it shares gRPC's frames and errors. Connect's JSON would have keys in base64.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::{BufMut as _, Bytes};
use cirrus_gateway::RequestHead;
use cirrus_http::{Ingress, Received, Routes, UNBUFFERED};
use cirrus_proto::codec::framing::PREFIX_BYTES;
use cirrus_proto::{CLUSTER_METADATA, Failure, REASON_METADATA};
use hashbrown::HashMap;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::BodyExt as _;
use tonic::Status;

use super::answer::Answer;
use super::compression::Compression;
use super::methods::{self, Call, CallBody, Method};
use super::timeout;

/// The content types of binary gRPC-Web. Answers have the first.
const CONTENT_TYPES: [&str; 2] = ["application/grpc-web+proto", "application/grpc-web"];
/// The first byte of the frame with the trailers.
const TRAILERS: u8 = 0x80;

/// What the handler of gRPC-Web needs.
pub struct Endpoint {
    ingress: Arc<Ingress>,
    methods: HashMap<String, Method>,
}

/// Returns the route of gRPC-Web.
pub fn routes() -> Routes<Arc<Endpoint>> {
    Routes::default().post("/cirrus.v1.{service}/{method}", serve)
}

/// Returns a router that serves gRPC-Web.
pub fn router(ingress: Arc<Ingress>) -> Router {
    routes().into_router().with_state(Arc::new(Endpoint {
        ingress,
        methods: methods::all(),
    }))
}

async fn serve(State(endpoint): State<Arc<Endpoint>>, request: Request) -> Response {
    let mut response = match endpoint.answer(request).await {
        Ok(answer) => answer.map(|body| Body::new(body.map_frame(trailers_as_data))),
        Err(status) => error_response(status),
    };

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPES[0]));
    for (name, value) in UNBUFFERED {
        headers.append(name, HeaderValue::from_static(value));
    }
    response
}

/// Returns an answer without a body, whose headers have the status and the failure's reason.
fn error_response(status: Status) -> Response {
    let failure = Failure::from_status(&status);
    let mut response = status.into_http::<Body>();
    if let Some(failure) = failure {
        let reason = HeaderValue::from_static(failure.reason.as_str());
        response.headers_mut().insert(REASON_METADATA, reason);
    }
    response
}

impl Endpoint {
    async fn answer(&self, request: Request) -> Result<Answer, Status> {
        let path = request.uri().path();
        let method = self.methods.get(path).ok_or_else(|| {
            Status::unimplemented(format!(
                "there is no method {path:.200}; check the method's name, and that the node's \
                 version supports the method"
            ))
        })?;
        check_content_type(request.headers())?;
        let compression = Compression::of(request.headers())?;
        let timeout = timeout::of(request.headers())?;

        let message_bytes_max = method.message_bytes_max;
        let Received {
            gateway,
            head,
            headers,
            body,
            ..
        } = self
            .ingress
            .receive(request, |_| PREFIX_BYTES + message_bytes_max)
            .await?;
        if let Some(cluster_id) = headers.get(CLUSTER_METADATA) {
            gateway.check_cluster(cluster_id.as_bytes())?;
        }

        let call = Call {
            gateway,
            head: RequestHead {
                protocol: "gRPC-Web",
                timeout,
                ..head
            },
            body: CallBody::Whole(body),
            message_bytes_max,
        };
        compression.serve(method, call).await
    }
}

/// Refuses a request that states another content type than binary gRPC-Web.
fn check_content_type(headers: &HeaderMap) -> Result<(), Status> {
    let Some(kind) = headers.get(CONTENT_TYPE) else {
        return Ok(());
    };
    if CONTENT_TYPES.iter().any(|supported| kind == *supported) {
        return Ok(());
    }
    let kind = String::from_utf8_lossy(kind.as_bytes());
    Err(Status::unimplemented(format!(
        "content-type: \"{kind:.100}\" is not supported, only {}",
        CONTENT_TYPES[0]
    )))
}

/// Encodes trailers as the last frame of the body. Other frames stay as they are.
fn trailers_as_data(frame: Frame<Bytes>) -> Frame<Bytes> {
    let trailers = match frame.into_trailers() {
        Ok(trailers) => trailers,
        Err(data) => return data,
    };

    let mut text: Vec<u8> = Vec::new();
    for (name, value) in &trailers {
        text.extend_from_slice(name.as_str().as_bytes());
        text.push(b':');
        text.extend_from_slice(value.as_bytes());
        text.extend_from_slice(b"\r\n");
    }

    let mut encoded = vec![TRAILERS];
    encoded.put_u32(text.len() as u32);
    encoded.extend(text);
    Frame::data(encoded.into())
}
