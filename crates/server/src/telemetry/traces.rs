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
const TRACED: [&str; 5] = [
    "cirrus_gateway::trace",
    "cirrus_gateway::shards",
    "cirrus_gateway::scan",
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
            .build();
        let exporter =
            exporter.map_err(|error| ServeError::Log(format!("traces.collector: {error}")))?;
        let resource = Resource::builder()
            .with_service_name("cirrus")
            .with_attributes([
                KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
                KeyValue::new(
                    "service.instance.id",
                    config.node_id.unwrap_or(1).to_string(),
                ),
            ]);
        let share = if section.one_in == 0 {
            0.0
        } else {
            1.0 / f64::from(section.one_in)
        };
        let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(share)));
        opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
        Ok(Some(Traces(
            SdkTracerProvider::builder()
                .with_batch_exporter(exporter)
                .with_sampler(sampler)
                .with_resource(resource.build())
                .build(),
        )))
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
            tracing::warn!(?flushed, "the last traces were not sent");
        }
    }
}
