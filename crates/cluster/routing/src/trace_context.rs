//! Carries a trace from a node to the shard's leader, in the headers of W3C Trace Context.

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

/// Names the current span's trace in a request.
pub(crate) fn pass_on(metadata: &mut MetadataMap) {
    let span = Span::current();
    if !span.is_disabled() {
        get_text_map_propagator(|propagator| {
            propagator.inject_context(&span.context(), &mut Headers(&mut *metadata))
        });
    }
}
