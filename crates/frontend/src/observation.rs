//! The metrics of each request.
//!
//! Metric handles are looked up once, so recording a request costs two atomic operations and no allocation.

use std::sync::OnceLock;
use std::time::Duration;

use cirrus_proto::Failure;
use metrics::{Counter, Histogram};
use tokio::time::Instant;

const OK: i32 = 0;
const CANCELLED: i32 = 1;
const UNKNOWN: usize = 2;

/// The metrics of one method.
pub struct MethodMetrics {
    name: &'static str,
    seconds: OnceLock<Histogram>,
    codes: [OnceLock<Counter>; CODE_NAMES.len()],
}

impl MethodMetrics {
    /// Creates the metrics of a method. The name has the form "KeyValue/Get", and is the value of the label `rpc`.
    pub const fn new(name: &'static str) -> MethodMetrics {
        MethodMetrics { name, seconds: OnceLock::new(), codes: [const { OnceLock::new() }; CODE_NAMES.len()] }
    }

    /// Returns the method's name.
    #[inline]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Begins to measure a request. If the client disconnects before it gets the answer, the request counts as cancelled.
    #[inline]
    pub fn begin(&self) -> Observation<'_> {
        Observation { metrics: self, started: Instant::now(), is_open: true }
    }

    /// Returns the histogram. The first call makes it appear in the node's metrics.
    pub(crate) fn seconds(&self) -> &Histogram {
        self.seconds.get_or_init(|| metrics::histogram!("cirrus_request_seconds", "rpc" => self.name))
    }

    /// Records an answer. `code` is a number of `google.rpc.Code`.
    pub(crate) fn record(&self, code: i32, took: Duration) {
        let index = usize::try_from(code).ok().filter(|index| *index < CODE_NAMES.len()).unwrap_or(UNKNOWN);
        self.codes[index]
            .get_or_init(|| metrics::counter!("cirrus_requests_total", "rpc" => self.name, "code" => CODE_NAMES[index]))
            .increment(1);
        self.seconds().record(took.as_secs_f64());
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
        self.metrics
            .record(outcome.as_ref().map_or_else(|failure| failure.code().into(), |_| OK), self.started.elapsed());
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

/// The names of status codes in `google.rpc.Code`, by number.
const CODE_NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];
