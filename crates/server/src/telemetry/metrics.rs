//! The process's recorder of metrics.

use std::sync::OnceLock;
use std::time::Duration;

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};

/// Histogram buckets for times in seconds. They range from a read in memory to the maximum
/// deadline.
const SECONDS_BUCKETS: &[f64] = &[
    0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0,
    2.5, 5.0, 10.0, 60.0,
];

/// How often collected samples are added to the histograms. Without this, they would fill the
/// memory if nobody scrapes the metrics.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);

static RECORDER: OnceLock<Result<PrometheusHandle, String>> = OnceLock::new();

/// Returns the process's recorder. The first node that starts in the process installs it.
pub(crate) fn recorder() -> Result<&'static PrometheusHandle, String> {
    RECORDER
        .get_or_init(|| install().map_err(|error| error.to_string()))
        .as_ref()
        .map_err(String::clone)
}

fn install() -> Result<PrometheusHandle, BuildError> {
    let handle = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), SECONDS_BUCKETS)?
        .install_recorder()?;
    metrics::describe_counter!(
        "cirrus_requests_total",
        "Requests answered, by rpc and gRPC status code"
    );
    metrics::describe_histogram!(
        "cirrus_request_seconds",
        "From a request's arrival to its answer, by rpc"
    );
    metrics::describe_counter!(
        "cirrus_denied_total",
        "Requests that lacked valid credentials or a right"
    );
    metrics::describe_counter!(
        "cirrus_handshake_failures_total",
        "TLS handshakes that failed"
    );
    metrics::describe_counter!(
        "cirrus_audit_failures_total",
        "Times that audit events could not be written"
    );
    metrics::describe_counter!(
        "cirrus_share_refusals_total",
        "Requests whose turn did not come in time"
    );
    metrics::describe_counter!(
        "cirrus_requests_shed_total",
        "Requests that were refused on arrival, since their shard is overloaded"
    );
    metrics::describe_counter!(
        "cirrus_requests_too_late_total",
        "Requests that were not begun, since they would have ended after their deadlines"
    );
    // An alert on their rates needs the values before the first refusal.
    metrics::counter!("cirrus_requests_shed_total", "kind" => "command").increment(0);
    metrics::counter!("cirrus_requests_too_late_total", "queue" => "shard").increment(0);
    metrics::describe_gauge!(
        "cirrus_certificate_expiry_timestamp_seconds",
        "When the node's certificate expires, in Unix seconds"
    );
    // This registers the gauge, so that a node without a certificate has it, too.
    metrics::gauge!("cirrus_certificate_expiry_timestamp_seconds").increment(0);
    metrics::describe_counter!(
        "cirrus_streamed_requests_total",
        "Requests that other nodes have sent on their streams"
    );
    metrics::describe_counter!(
        "cirrus_streamed_batches_total",
        "Batches in which these requests have arrived"
    );
    // A node to which nobody has sent a request has these, too.
    metrics::counter!("cirrus_streamed_requests_total").increment(0);
    metrics::counter!("cirrus_streamed_batches_total").increment(0);
    metrics::describe_gauge!("cirrus_requests_in_flight", "Requests under way, by kind");
    metrics::describe_gauge!("cirrus_connections", "Open connections, by listener");
    metrics::describe_counter!(
        "cirrus_connections_refused_total",
        "Connections closed at once: too many are open"
    );
    metrics::describe_counter!(
        "cirrus_connections_closed_total",
        "Connections closed by the node, by why"
    );
    metrics::describe_gauge!(
        "cirrus_answers_waiting_bytes",
        "Answers of 4 KiB and more that clients have not taken"
    );
    metrics::describe_counter!(
        "cirrus_logging_dropped_lines_total",
        "Lines that standard error or the log's file did not take in time"
    );
    Ok(handle)
}

/// Returns all metrics in Prometheus' text format.
pub(crate) fn render(recorder: &PrometheusHandle) -> String {
    let mut page = recorder.render();
    super::process::render(&mut page);
    page
}

/// Regularly adds the collected samples to the histograms, as long as the process runs.
pub(crate) async fn drain_samples(handle: PrometheusHandle) {
    let mut interval = tokio::time::interval(DRAIN_INTERVAL);
    loop {
        interval.tick().await;
        handle.run_upkeep();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::{Failure, Reason};

    use super::*;

    #[test]
    fn every_answer_is_counted_once_by_its_code() {
        let handle = recorder().unwrap();
        let rpc = cirrus_gateway::MethodMetrics::new("Test/Observed");
        rpc.begin().answer(&Ok(()));
        rpc.begin()
            .answer::<()>(&Err(Failure::new(Reason::NotReady, "starting")));
        drop(rpc.begin());
        handle.run_upkeep();
        let text = handle.render();
        for code in ["OK", "UNAVAILABLE", "CANCELLED"] {
            let line = format!("cirrus_requests_total{{rpc=\"Test/Observed\",code=\"{code}\"}} 1");
            assert!(text.contains(&line), "{line} is not in\n{text}");
        }
        assert!(
            text.contains("cirrus_request_seconds_count{rpc=\"Test/Observed\"} 3"),
            "{text}"
        );
        assert!(
            text.contains("cirrus_request_seconds_bucket{rpc=\"Test/Observed\",le=\"0.001\"}"),
            "{text}"
        );
    }
}
