//! gRPC-Web: the methods of `cirrus.v1` over HTTP/1.1, for browsers. It differs from gRPC in one
//! thing: the trailers are the last frame of the body
//! (<https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-WEB.md>).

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
use super::dispatch::check_encoding;
use super::methods::{self, Call, CallBody, Method};
use super::timeout;

const BINARY: [&str; 2] = ["application/grpc-web+proto", "application/grpc-web"];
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
    let in_body = |frame: Frame<Bytes>| {
        frame
            .into_trailers()
            .map_or_else(|data| data, |trailers| Frame::data(frame_of(&trailers)))
    };
    let mut response = match endpoint.answer(request).await {
        Ok(answer) => answer.map(|body| Body::new(body.map_frame(in_body))),
        Err(status) => {
            let reason = Failure::from_status(&status)
                .map(|failure| HeaderValue::from_static(failure.reason.as_str()));
            let mut response = status.into_http::<Body>();
            if let Some(reason) = reason {
                response.headers_mut().insert(REASON_METADATA, reason);
            }
            response
        }
    };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(BINARY[0]));
    headers.extend(UNBUFFERED.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

impl Endpoint {
    async fn answer(&self, request: Request) -> Result<Answer, Status> {
        let path = request.uri().path();
        let method = self
            .methods
            .get(path)
            .ok_or_else(|| Status::unimplemented(format!("there is no method {path}")))?;
        if let Some(kind) = request
            .headers()
            .get(CONTENT_TYPE)
            .filter(|kind| !BINARY.iter().any(|binary| kind == binary))
        {
            return Err(Status::unimplemented(format!(
                "content-type: {kind:?} is not supported, only {}",
                BINARY[0]
            )));
        }
        check_encoding(request.headers())?;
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
        if let Some(meant) = headers.get(CLUSTER_METADATA) {
            gateway.check_cluster(meant.as_bytes())?;
        }
        let head = RequestHead { timeout, ..head };
        (method.serve)(Call {
            gateway,
            head,
            body: CallBody::Whole(body),
            message_bytes_max,
        })
        .await
    }
}

fn frame_of(trailers: &HeaderMap) -> Bytes {
    let lines = trailers
        .iter()
        .flat_map(|(name, value)| [name.as_str().as_bytes(), b":", value.as_bytes(), b"\r\n"]);
    let text = lines.collect::<Vec<_>>().concat();
    let mut frame = vec![TRAILERS];
    frame.put_u32(text.len() as u32);
    frame.extend(text);
    frame.into()
}
