//! Keeps the last minutes of a node's requests and calls, so that the console has charts without
//! Prometheus.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_gateway::{MethodMetrics, RequestContext};
use cirrus_proto::name::check_name;
use cirrus_proto::v1::{FunctionCount, GetMetricsRequest, GetMetricsResponse, MetricsSample};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{Node, Recipient};
use cirrus_routing::{Answers, RequestPath, ask_all};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::survey::ANSWER_TIMEOUT;

const INTERVAL_MS: u64 = 2000;
const KEPT_MS: u64 = 15 * 60 * 1000;

/// How far back the counts of functions are listed. They are much larger than the rest of a sample.
const FUNCTIONS_LISTED_MS: u64 = 60 * 1000;
/// They are kept a little longer, so that the oldest sample is still whole when another node asks.
const FUNCTIONS_KEPT_MS: u64 = FUNCTIONS_LISTED_MS + 5 * INTERVAL_MS;

/// Samples by their time.
#[derive(Default)]
struct Series(BTreeMap<u64, MetricsSample>);

impl Series {
    /// Adds a sample to the one with the same time.
    fn add(&mut self, sample: MetricsSample) {
        let sum = self.0.entry(sample.at_ms).or_default();
        sum.at_ms = sample.at_ms;
        sum.requests += sample.requests;
        sum.server_errors += sample.server_errors;
        sum.client_errors += sample.client_errors;
        add_buckets(&mut sum.latency_counts, &sample.latency_counts);

        for count in sample.functions {
            add_function(&mut sum.functions, count);
        }

        // The counts of calls are sorted by library and version.
        for count in sample.calls {
            let place = sum.calls.binary_search_by(|total| {
                (&total.library, total.version).cmp(&(&count.library, count.version))
            });
            match place {
                Ok(index) => {
                    sum.calls[index].calls += count.calls;
                    sum.calls[index].failures += count.failures;
                }
                Err(index) => sum.calls.insert(index, count),
            }
        }
    }

    /// Drops the old samples, and those from before the clock was set back.
    fn prune(&mut self, now_ms: u64) {
        self.0.retain(|at_ms, _| {
            now_ms
                .checked_sub(*at_ms)
                .is_some_and(|age_ms| age_ms < KEPT_MS)
        });

        let functions_since_ms = now_ms.saturating_sub(FUNCTIONS_KEPT_MS);
        for (_, sample) in self.0.range_mut(..functions_since_ms) {
            sample.functions = Vec::new();
        }
    }

    /// Returns the samples since the request's time, with only the calls that it asks for.
    fn select(&self, request: &GetMetricsRequest) -> Series {
        let copy = |sample: &MetricsSample| MetricsSample {
            calls: sample
                .calls
                .iter()
                .filter(|count| count.library == request.library)
                .cloned()
                .collect(),
            latency_counts: sample.latency_counts.clone(),
            functions: if request.with_functions {
                sample.functions.clone()
            } else {
                Vec::new()
            },
            ..*sample
        };
        Series(
            self.0
                .range(request.since_ms..)
                .map(|(at_ms, sample)| (*at_ms, copy(sample)))
                .collect(),
        )
    }
}

/// Adds one histogram to another.
fn add_buckets(totals: &mut Vec<u64>, counts: &[u64]) {
    let buckets = totals.len().max(counts.len());
    totals.resize(buckets, 0);
    for (total, count) in totals.iter_mut().zip(counts) {
        *total += count;
    }
}

/// Adds a function's calls to totals that are ordered by library and function.
fn add_function(totals: &mut Vec<FunctionCount>, count: FunctionCount) {
    let place = totals.binary_search_by(|total| {
        (&total.library, &total.function).cmp(&(&count.library, &count.function))
    });
    match place {
        Ok(index) => {
            totals[index].failures += count.failures;
            add_buckets(&mut totals[index].latency_counts, &count.latency_counts);
        }
        Err(index) => totals.insert(index, count),
    }
}

pub(crate) struct RecentMetrics {
    path: RequestPath,
    series: Mutex<Series>,
}

impl RecentMetrics {
    pub(crate) fn new(path: &RequestPath) -> Self {
        RecentMetrics {
            path: path.clone(),
            series: Mutex::default(),
        }
    }

    /// Samples these methods and all calls, until the future is dropped. All nodes do so at the
    /// same times, so their samples add up.
    pub(crate) async fn sample(&self, methods: Vec<&'static MethodMetrics>) {
        loop {
            let now_ms = self.path.cluster.now_ms();
            // The next multiple of the interval that is strictly in the future.
            let at_ms = (now_ms + 1).next_multiple_of(INTERVAL_MS);
            tokio::time::sleep(Duration::from_millis(at_ms - now_ms)).await;

            let mut series = self.series.lock();
            series.add(MetricsSample {
                at_ms,
                calls: self.path.evaluators.take_call_counts(),
                functions: self.path.evaluators.take_function_counts(),
                ..MetricsSample::default()
            });
            for method in &methods {
                series.add(MetricsSample {
                    at_ms,
                    ..method.take_sample()
                });
            }
            series.prune(at_ms);
        }
    }

    /// Returns the sums over all nodes, or only this node's samples if another one collects them.
    pub(crate) async fn get(
        &self,
        context: &RequestContext,
        mut request: GetMetricsRequest,
    ) -> Result<GetMetricsResponse, Failure> {
        if !request.library.is_empty() {
            check_name("library", &request.library)?;
        }

        // The node that collects the samples chooses the minute for all.
        if request.with_functions && !context.is_forwarded {
            let earliest_ms = self
                .path
                .cluster
                .now_ms()
                .saturating_sub(FUNCTIONS_LISTED_MS);
            request.since_ms = request.since_ms.max(earliest_ms);
        }

        let others = if context.is_forwarded {
            Answers::default()
        } else {
            self.metrics_of_others(&request).await
        };

        let mut sums = self.series.lock().select(&request);
        for answer in others.responses.into_values() {
            for sample in answer.samples {
                sums.add(sample);
            }
        }
        Ok(GetMetricsResponse {
            samples: sums.0.into_values().collect(),
            interval_ms: INTERVAL_MS,
            unreachable_node_ids: others.failures.into_keys().collect(),
        })
    }

    /// Asks the other nodes for their metrics.
    async fn metrics_of_others(&self, request: &GetMetricsRequest) -> Answers<GetMetricsResponse> {
        let ask = |node: Node| async move {
            if !self.path.replication.can_call(node.node_id) {
                return Err(Failure::new(
                    Reason::NoLeader,
                    "the node is unreachable; check `cirrus status`",
                ));
            }
            let recipient = Recipient::from(&node);
            let asking = self.path.peers.metrics(&recipient, request.clone());
            timeout(ANSWER_TIMEOUT, asking)
                .await
                .map_err(Failure::internal)?
        };
        ask_all(self.path.cluster.other_members(), ask).await
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::CallCount;

    use super::*;

    #[test]
    fn samples_of_one_time_add_up_and_list_only_the_wanted_library() {
        let count = |library: &str, version, calls| CallCount {
            library: library.into(),
            version,
            calls,
            failures: calls / 2,
        };
        let method = MethodMetrics::new("Test/Sampled");
        let mut series = Series::default();
        for (code, took_us, calls) in [
            (0, 0, count("shop", 2, 2)),
            (14, 9, count("shop", 1, 2)),
            (3, 15, count("shop", 2, 4)),
            (1, 2, count("other", 1, 2)),
        ] {
            method.record(code, Duration::from_micros(took_us));
            series.add(MetricsSample {
                at_ms: 2000,
                calls: vec![calls],
                ..method.take_sample()
            });
        }
        let expected = MetricsSample {
            at_ms: 2000,
            requests: 4,
            server_errors: 1,
            client_errors: 1,
            latency_counts: vec![1, 1, 0, 2],
            calls: vec![count("shop", 1, 2), count("shop", 2, 6)],
            functions: Vec::new(),
        };
        let selected = series.select(&GetMetricsRequest {
            library: "shop".into(),
            ..Default::default()
        });
        assert_eq!(Vec::from_iter(selected.0.into_values()), [expected]);
    }

    #[test]
    fn the_counts_of_functions_add_up_and_are_dropped_before_their_sample() {
        let count = |function: &str, failures, latency_counts: &[u64]| FunctionCount {
            library: "shop".into(),
            function: function.into(),
            failures,
            latency_counts: latency_counts.to_vec(),
        };
        let listed = |series: &Series, with_functions| {
            let request = GetMetricsRequest {
                with_functions,
                ..Default::default()
            };
            series.select(&request).0[&2000].functions.clone()
        };
        let mut series = Series::default();
        for function in [
            count("sell", 1, &[2]),
            count("buy", 0, &[1]),
            count("sell", 2, &[1, 4]),
        ] {
            series.add(MetricsSample {
                at_ms: 2000,
                functions: vec![function],
                ..Default::default()
            });
        }

        series.prune(2000 + FUNCTIONS_LISTED_MS);
        let expected = [count("buy", 0, &[1]), count("sell", 3, &[3, 4])];
        assert_eq!(listed(&series, true), expected);
        assert!(listed(&series, false).is_empty());

        series.prune(2001 + FUNCTIONS_KEPT_MS);
        assert!(listed(&series, true).is_empty());
    }

    #[test]
    fn the_samples_stay_few_even_if_the_clock_goes_back() {
        let mut series = Series::default();
        for at_ms in (5000..6000)
            .chain(0..1000)
            .map(|number| number * INTERVAL_MS)
        {
            series.add(MetricsSample {
                at_ms,
                ..Default::default()
            });
            series.prune(at_ms);
        }
        assert_eq!(series.0.len() as u64, KEPT_MS / INTERVAL_MS);
    }
}
