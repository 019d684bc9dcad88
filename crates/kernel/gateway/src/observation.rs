//! The metrics of each request.
//!
//! Metric handles are looked up once, so recording a request costs a few atomic operations and no
//! allocation.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use cirrus_proto::latency_counts::LatencyCounts;
use cirrus_proto::v1::MetricsSample;
use cirrus_proto::{Failure, code_name};
use metrics::{Counter, Histogram};
use tokio::time::Instant;

pub(crate) const OK: i32 = 0;
const CANCELLED: i32 = 1;
const UNKNOWN: usize = 2;
/// The number of status codes in `google.rpc.Code`.
const CODE_COUNT: usize = 17;
/// UNKNOWN, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE and DATA_LOSS.
const SERVER_ERRORS: [usize; 5] = [UNKNOWN, 4, 13, 14, 15];

/// The metrics of one method.
pub struct MethodMetrics {
    name: &'static str,
    seconds: OnceLock<Histogram>,
    codes: [OnceLock<Counter>; CODE_COUNT],
    // The fields of the next `MetricsSample`. The handles above cannot be read.
    latency_counts: LatencyCounts,
    server_errors: AtomicU64,
    client_errors: AtomicU64,
}

impl MethodMetrics {
    /// Creates the metrics of a method. The name has the form "KeyValue/Get", and is the value of
    /// the label `rpc`.
    pub const fn new(name: &'static str) -> MethodMetrics {
        MethodMetrics {
            name,
            seconds: OnceLock::new(),
            codes: [const { OnceLock::new() }; CODE_COUNT],
            latency_counts: LatencyCounts::new(),
            server_errors: AtomicU64::new(0),
            client_errors: AtomicU64::new(0),
        }
    }

    /// Returns the method's name.
    #[inline]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Begins to measure a request. If the client disconnects before it gets the answer, the
    /// request counts as cancelled.
    #[inline]
    pub fn begin(&self) -> Observation<'_> {
        Observation {
            metrics: self,
            started: Instant::now(),
            is_open: true,
        }
    }

    /// Returns the histogram. The first call makes it appear in the node's metrics.
    pub(crate) fn seconds(&self) -> &Histogram {
        self.seconds
            .get_or_init(|| metrics::histogram!("cirrus_request_seconds", "rpc" => self.name))
    }

    /// Records an answer. `code` is a number of `google.rpc.Code`.
    pub fn record(&self, code: i32, took: Duration) {
        let index = match usize::try_from(code) {
            Ok(index) if index < CODE_COUNT => index,
            _ => UNKNOWN,
        };
        let requests = self.codes[index].get_or_init(|| {
            let name = code_name(code.into());
            metrics::counter!("cirrus_requests_total", "rpc" => self.name, "code" => name)
        });
        requests.increment(1);

        self.seconds().record(took.as_secs_f64());
        self.latency_counts.record(took);

        if code != OK && code != CANCELLED {
            let errors = if SERVER_ERRORS.contains(&index) {
                &self.server_errors
            } else {
                &self.client_errors
            };
            errors.fetch_add(1, Relaxed);
        }
    }

    /// Returns what was recorded since this was last called.
    pub fn take_sample(&self) -> MetricsSample {
        let take = |count: &AtomicU64| count.swap(0, Relaxed);
        let counts = self.latency_counts.take();
        MetricsSample {
            requests: counts.iter().sum(),
            server_errors: take(&self.server_errors),
            client_errors: take(&self.client_errors),
            latency_counts: counts,
            ..MetricsSample::default()
        }
    }
}

/// A request that has not been answered yet.
pub struct Observation<'a> {
    metrics: &'a MethodMetrics,
    started: Instant,
    is_open: bool,
}

impl Observation<'_> {
    /// Returns the time at which the request began.
    #[inline]
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Records the answer.
    pub fn answer<T>(mut self, outcome: &Result<T, Failure>) {
        self.is_open = false;
        let code = match outcome {
            Ok(_) => OK,
            Err(failure) => failure.code().into(),
        };
        self.metrics.record(code, self.started.elapsed());
    }

    /// Records nothing, since the request is counted elsewhere.
    pub(crate) fn discard(mut self) {
        self.is_open = false;
    }
}

impl Drop for Observation<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.is_open {
            self.metrics.record(CANCELLED, self.started.elapsed());
        }
    }
}
