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
        "Requests that the node has responded to, by method and gRPC status code. Use this metric \
         for throughput and error rate. Labels: `rpc`, `code`."
    );
    metrics::describe_histogram!(
        "cirrus_request_seconds",
        "Request latency, from the arrival of a request to its response. Label: `rpc`."
    );
    metrics::describe_counter!(
        "cirrus_denied_total",
        "Requests that were refused because of invalid credentials or a missing permission."
    );
    metrics::describe_counter!("cirrus_handshake_failures_total", "Failed TLS handshakes.");
    metrics::describe_counter!(
        "cirrus_audit_failures_total",
        "Times that events could not be written to the audit log."
    );
    metrics::describe_counter!(
        "cirrus_share_refusals_total",
        "Requests that failed with `SHARE_EXCEEDED`."
    );
    metrics::describe_counter!(
        "cirrus_requests_shed_total",
        "Requests that were refused on arrival because their shard was overloaded. The kind is \
         `command`, `get`, `read_only_call` or `sql_query`. Label: `kind`."
    );
    metrics::describe_counter!(
        "cirrus_requests_too_late_total",
        "Requests that were dropped because they had waited too long to meet their deadline. The \
         queue is `shard`, or `coordinator` for transactions across shards. Label: `queue`."
    );
    // An alert on their rates needs the values before the first refusal.
    metrics::counter!("cirrus_requests_shed_total", "kind" => "command").increment(0);
    metrics::counter!("cirrus_requests_too_late_total", "queue" => "shard").increment(0);
    metrics::describe_gauge!(
        "cirrus_certificate_expiry_timestamp_seconds",
        "Unix time at which the node's TLS certificate expires, or 0 without a certificate."
    );
    // This registers the gauge, so that a node without a certificate has it, too.
    metrics::gauge!("cirrus_certificate_expiry_timestamp_seconds").increment(0);
    metrics::describe_counter!(
        "cirrus_streamed_requests_total",
        "Requests that other nodes have forwarded to this node over their shared streams."
    );
    metrics::describe_counter!(
        "cirrus_streamed_batches_total",
        "Batches in which other nodes have forwarded requests to this node."
    );
    // A node to which nobody has sent a request has these, too.
    metrics::counter!("cirrus_streamed_requests_total").increment(0);
    metrics::counter!("cirrus_streamed_batches_total").increment(0);
    metrics::describe_gauge!(
        "cirrus_requests_in_flight",
        "Running requests and streams of each kind that has a limit, such as `requests`, `scans` \
         and `pipelines`. Label: `kind`."
    );
    metrics::describe_gauge!("cirrus_connections", "Open connections. Label: `listener`.");
    metrics::describe_counter!(
        "cirrus_connections_refused_total",
        "New connections that the node refused because too many connections were open. Label: \
         `listener`."
    );
    metrics::describe_counter!(
        "cirrus_connections_closed_total",
        "Connections that the node closed because the client sent nothing (`silent`), did not \
         complete a request (`unfinished`) or did not read its responses (`idle`), or to make room \
         for a new connection (`displaced`). Labels: `listener`, `why`."
    );
    metrics::describe_gauge!(
        "cirrus_answers_waiting_bytes",
        "Total size of the responses that clients have not read yet. Responses below 4 KiB are not \
         counted."
    );
    metrics::describe_counter!(
        "cirrus_logging_dropped_lines_total",
        "Lines of the node's log that were dropped because standard error or `log.file` did not \
         accept them in time."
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
