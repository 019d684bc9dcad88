//! Carries a trace from a client to a node, and from there to the shard's leader, in the headers of W3C Trace Context.

use opentelemetry::global::get_text_map_propagator;
use opentelemetry::propagation::{Extractor, Injector};
use tonic::metadata::{AsciiMetadataKey, MetadataMap};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// The headers that carry a trace.
pub const HEADERS: [&str; 2] = ["traceparent", "tracestate"];

struct Headers<M>(M);

impl Extractor for Headers<&MetadataMap> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        HEADERS.to_vec()
    }
}

impl Injector for Headers<&mut MetadataMap> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(key), Ok(value)) = (key.parse::<AsciiMetadataKey>(), value.parse()) {
            self.0.insert(key, value);
        }
    }
}

/// Makes a new span part of the trace that a request names, if it names one.
pub fn resume(span: &Span, metadata: &MetadataMap) {
    if !span.is_disabled() {
        // This fails if the span exists only for the log.
        let _ = span.set_parent(get_text_map_propagator(|propagator| propagator.extract(&Headers(metadata))));
    }
}

/// Names the current span's trace in a request.
pub(crate) fn pass_on(metadata: &mut MetadataMap) {
    let span = Span::current();
    if !span.is_disabled() {
        get_text_map_propagator(|propagator| propagator.inject_context(&span.context(), &mut Headers(&mut *metadata)));
    }
}
