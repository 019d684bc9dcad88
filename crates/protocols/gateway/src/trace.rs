//! The spans of requests, which continue their clients' traces (W3C Trace Context).

use std::collections::HashMap;

use cirrus_proto::Failure;
use cirrus_proto::v1::{SqlConnection, SqlTransactionMode};
use opentelemetry::global::get_text_map_propagator;
use opentelemetry::trace::TraceContextExt as _;
use tracing::Span;
use tracing::field::Empty;
use tracing::level_filters::LevelFilter;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

const TRACEPARENT: &str = "traceparent";
/// The length of every `traceparent` that a node writes.
const TRACEPARENT_BYTES: usize = 55;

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

    /// Returns the span that began a connection's open transaction.
    pub(crate) fn of_transaction(connection: &SqlConnection) -> Option<TraceParent> {
        TraceParent::read(|name| (name == TRACEPARENT).then_some(connection.traceparent.as_str()))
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

/// The trace of an SQL transaction. The client carries it in its connection's state, so that it
/// goes on through any node.
pub(crate) struct TransactionTrace {
    traceparent: Option<String>,
}

impl TransactionTrace {
    /// Takes the trace out of the state in a request. The shard's leader must not see it, since it
    /// compares that state with the one that it has sent.
    pub(crate) fn take(connection: Option<&mut SqlConnection>) -> TransactionTrace {
        let traceparent = connection
            .map(|connection| std::mem::take(&mut connection.traceparent))
            .filter(|traceparent| traceparent.len() == TRACEPARENT_BYTES);
        TransactionTrace { traceparent }
    }

    /// Puts the trace into the state in a response, if a transaction is open. One that has no trace
    /// yet gets that of the current span.
    pub(crate) fn pass_on(self, connection: Option<&mut SqlConnection>) {
        if let Some(connection) = connection
            && connection.transaction() != SqlTransactionMode::Unspecified
            && let Some(traceparent) = self.traceparent.or_else(current_traceparent)
        {
            connection.traceparent = traceparent;
        }
    }
}

/// Returns the `traceparent` that names the current span, and says whether it is sampled.
fn current_traceparent() -> Option<String> {
    let span = Span::current();
    if span.is_disabled() {
        return None;
    }

    let mut headers: HashMap<String, String> = HashMap::new();
    get_text_map_propagator(|propagator| propagator.inject_context(&span.context(), &mut headers));
    headers.remove(TRACEPARENT)
}
