//! Exports the spans of requests to an OpenTelemetry collector. A thread sends them in batches, and
//! drops them if its queue is full.

use std::time::Duration;

use cirrus_platform::threads;
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::{Layer, Registry};

use crate::config::ServerConfig;
use crate::error::ServeError;

/// The modules whose spans and events describe a request. They contain no keys or values.
const TRACED: [&str; 6] = [
    "cirrus_gateway::trace",
    "cirrus_gateway::shards",
    "cirrus_gateway::scan",
    "cirrus_transactions::spans",
    "cirrus_replication::shard::evaluation",
    "cirrus_replication::shard::executor",
];
/// How long a stopping node waits for the collector.
const FLUSH_BOUND: Duration = Duration::from_secs(2);

/// The running export.
pub(crate) struct Traces(SdkTracerProvider);

impl Traces {
    /// Starts the export, if the configuration names a collector.
    pub(crate) fn start(config: &ServerConfig) -> Result<Option<Traces>, ServeError> {
        let section = &config.traces;
        if section.collector.is_empty() {
            return Ok(None);
        }

        let exporter = SpanExporter::builder()
            .with_tonic()
            .with_endpoint(format!("http://{}", section.collector))
            .build()
            .map_err(|error| ServeError::Log(format!("traces.collector: {error}")))?;

        // A node without an id is the only one of its cluster.
        let node_id = config.node_id.unwrap_or(1);
        let resource = Resource::builder()
            .with_service_name("cirrus")
            .with_attributes([
                KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
                KeyValue::new("service.instance.id", node_id.to_string()),
            ]);

        opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_sampler(sampler(section.one_in))
            .with_resource(resource.build())
            .build();
        Ok(Some(Traces(provider)))
    }

    pub(crate) fn layer(&self) -> impl Layer<Registry> + use<> {
        let layer = tracing_opentelemetry::layer()
            .with_tracer(self.0.tracer("cirrus"))
            .with_location(false)
            .with_threads(false);
        layer.with_filter(Targets::new().with_targets(TRACED.map(|module| (module, Level::DEBUG))))
    }

    /// Sends the last spans.
    pub(crate) async fn stop(self) {
        let flushed =
            threads::spawn_blocking(move || self.0.shutdown_with_timeout(FLUSH_BOUND)).await;
        if !matches!(flushed, Ok(Ok(()))) {
            tracing::warn!(
                ?flushed,
                "the last traces could not be exported before the shutdown"
            );
        }
    }
}

/// Returns the sampler that chooses which requests are traced. If a request's trace context has a
/// sampling decision, that applies. Of the other requests, one in `one_in` is traced, or none if
/// that is 0.
fn sampler(one_in: u32) -> Sampler {
    let share = if one_in == 0 {
        0.0
    } else {
        1.0 / f64::from(one_in)
    };
    Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(share)))
}
