//! The spans of requests, which continue their clients' traces (W3C Trace Context).

use std::collections::HashMap;

use cirrus_proto::Failure;
use opentelemetry::global::get_text_map_propagator;
use opentelemetry::trace::TraceContextExt as _;
use tracing::Span;
use tracing::field::Empty;
use tracing::level_filters::LevelFilter;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// The header that names a span.
pub const TRACEPARENT: &str = "traceparent";

/// The span that a request names as its parent.
#[derive(Clone)]
pub struct TraceParent(Box<opentelemetry::Context>);

impl TraceParent {
    /// Reads the headers `traceparent` and `tracestate`. Returns `None` if they name no span, and
    /// without looking at them if the node records no spans.
    pub fn read<'h>(header: impl Fn(&'static str) -> Option<&'h str>) -> Option<TraceParent> {
        if LevelFilter::current() < LevelFilter::DEBUG {
            return None;
        }

        let mut headers: HashMap<String, String> = HashMap::new();
        for name in [TRACEPARENT, "tracestate"] {
            if let Some(value) = header(name) {
                headers.insert(name.to_owned(), value.to_owned());
            }
        }
        let parent = get_text_map_propagator(|propagator| propagator.extract(&headers));
        let names_span = parent.span().span_context().is_valid();
        names_span.then(|| TraceParent(Box::new(parent)))
    }
}

/// Returns the span for a request that has just arrived.
pub fn span(method: &'static str, parent: Option<TraceParent>) -> Span {
    let span = tracing::debug_span!(
        "rpc",
        otel.name = method,
        otel.kind = "server",
        otel.status_description = Empty
    );
    if let Some(TraceParent(parent)) = parent {
        // This fails if the span exists only for the log.
        let _ = span.set_parent(*parent);
    }
    span
}

/// Marks the span of a failed request. Records only the reason, since the message may contain a
/// key.
pub fn record<T>(span: &Span, outcome: &Result<T, Failure>) {
    if let Err(failure) = outcome {
        span.record("otel.status_description", failure.reason.as_str());
    }
}

/// Returns the `traceparent` that names the current span, and says whether it is sampled.
pub fn current_traceparent() -> Option<String> {
    let span = Span::current();
    if span.is_disabled() {
        return None;
    }

    let mut headers: HashMap<String, String> = HashMap::new();
    get_text_map_propagator(|propagator| propagator.inject_context(&span.context(), &mut headers));
    headers.remove(TRACEPARENT)
}
