//! `[traces]`: the export of traces to an OpenTelemetry collector.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[traces]`: the export of traces to an OpenTelemetry collector.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TracesSection {
    /// The address of a collector for OTLP over gRPC, host:port. The usual port is 4317. The
    /// connection does not use TLS. Empty: no traces are recorded.
    pub collector: String,
    /// One in this many requests is traced, unless the client has decided with the header
    /// `traceparent`. 0: only clients decide.
    pub one_in: u32,
}

impl Default for TracesSection {
    fn default() -> Self {
        TracesSection {
            collector: String::new(),
            one_in: 1000,
        }
    }
}
