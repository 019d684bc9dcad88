//! Serves the streams on which other nodes send their requests in batches.

use std::time::Duration;

use bytes::Bytes;
use cirrus_gateway::drain::Phase;
use cirrus_gateway::trace::TraceParent;
use cirrus_gateway::{Origin, Peer};
use cirrus_listener::{HeaderCredentials, RequestInfo};
use cirrus_proto::codec::decode_request;
use cirrus_proto::internal::v1::{ExecuteRequest, RequestBatch, StreamedRequest};
use cirrus_proto::{Failure, Reason};
use cirrus_routing::{RequestHandler, RequestReceiver};
use http::HeaderMap;
use metrics::Counter;
use prost::Message as _;
use tonic::{Request, Streaming};

use super::service::{NodeService, PeerRequestHead};

/// The name of a stream in the audit log.
const PATH: &str = "/cirrus.internal.v1.Node/ExecuteStream";

/// Runs the requests of one other node.
pub(super) struct StreamHandler {
    service: NodeService,
    /// The headers and the connection with which the stream was opened.
    headers: HeaderMap,
    info: RequestInfo,
    origin: Option<Origin>,
    requests: Counter,
    batches: Counter,
}

/// Accepts a stream, and returns its responses. The stream is closed when the node closes its
/// ports, so that later requests are refused just as new calls are.
pub(super) fn open(
    service: NodeService,
    request: Request<Streaming<RequestBatch>>,
) -> Result<RequestReceiver<Streaming<RequestBatch>, StreamHandler>, Failure> {
    if service.gateway.limits().streams_per_connection == 1 {
        let text = "cannot open a forwarding stream, because limits.streams_per_connection is 1; \
                    raise the setting";
        return Err(Failure::new(Reason::TooManyRequests, text));
    }

    let watch = service.gateway.drain().watch();
    let closing = Box::pin(async move { watch.reached(Phase::Closing).await });

    let (metadata, mut extensions, batches) = request.into_parts();
    let info = extensions.remove::<RequestInfo>().unwrap_or_default();
    let handler = StreamHandler {
        service,
        headers: metadata.into_headers(),
        origin: info.origin(),
        info,
        requests: metrics::counter!("cirrus_streamed_requests_total"),
        batches: metrics::counter!("cirrus_streamed_batches_total"),
    };
    Ok(RequestReceiver::new(batches, handler, closing))
}

impl RequestHandler for StreamHandler {
    /// Authenticates the sender again, since a stream may outlast its membership.
    fn admit(&self, request_count: usize) -> bool {
        let credentials = HeaderCredentials {
            headers: &self.headers,
            connection: self.info.connection.as_deref(),
        };
        let gateway = &self.service.gateway;
        let authenticated = gateway.authenticate_peer(&credentials, Peer::Member, PATH);
        if authenticated.is_err() {
            return false;
        }

        // A batch without requests only cancels earlier ones.
        if request_count > 0 {
            self.requests.increment(request_count as u64);
            self.batches.increment(1);
        }
        true
    }

    async fn run(&self, streamed: StreamedRequest) -> Result<Bytes, Failure> {
        let head = PeerRequestHead {
            timeout: Some(Duration::from_micros(streamed.timeout_us)),
            trace: trace_of(&streamed),
            origin: self.origin.as_ref(),
        };
        let request = decode(streamed)?;
        let response = self.service.serve(head, request).await?;

        // The response counts towards the memory for answers until its last part is sent.
        let encoded = Bytes::from(response.encode_to_vec());
        match &self.origin {
            Some(origin) => Ok(origin.hold(encoded)),
            None => Ok(encoded),
        }
    }
}

fn trace_of(streamed: &StreamedRequest) -> Option<TraceParent> {
    TraceParent::read(|name| match name {
        "traceparent" => Some(streamed.traceparent.as_str()),
        "tracestate" => Some(streamed.tracestate.as_str()),
        _ => None,
    })
}

/// Decodes a request from a copy, since its keys would otherwise keep the whole batch in memory.
fn decode(streamed: StreamedRequest) -> Result<ExecuteRequest, Failure> {
    decode_request(Bytes::copy_from_slice(&streamed.request)).map_err(|status| {
        Failure::from_status(&status)
            .unwrap_or_else(|| Failure::invalid_field("request", status.message()))
    })
}
