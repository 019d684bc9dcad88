//! Carries a trace from a node to the shard's leader, in the headers of W3C Trace Context.

use cirrus_proto::internal::v1::StreamedRequest;
use opentelemetry::global::get_text_map_propagator;
use opentelemetry::propagation::Injector;
use tonic::metadata::{AsciiMetadataKey, MetadataMap};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

struct Headers<'a>(&'a mut MetadataMap);

impl Injector for Headers<'_> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(key), Ok(value)) = (key.parse::<AsciiMetadataKey>(), value.parse()) {
            self.0.insert(key, value);
        }
    }
}

/// A request on a stream has fields in place of the headers.
struct Fields<'a>(&'a mut StreamedRequest);

impl Injector for Fields<'_> {
    fn set(&mut self, key: &str, value: String) {
        match key {
            "traceparent" => self.0.traceparent = value,
            "tracestate" => self.0.tracestate = value,
            _ => {}
        }
    }
}

/// Names the current span's trace in a request.
pub(crate) fn pass_on(metadata: &mut MetadataMap) {
    inject(&mut Headers(metadata));
}

/// Returns a request for a stream that has nothing but the current span's trace.
pub(crate) fn envelope() -> StreamedRequest {
    let mut envelope = StreamedRequest::default();
    inject(&mut Fields(&mut envelope));
    envelope
}

fn inject(carrier: &mut dyn Injector) {
    let span = Span::current();
    if !span.is_disabled() {
        get_text_map_propagator(|propagator| {
            propagator.inject_context(&span.context(), &mut *carrier)
        });
    }
}
