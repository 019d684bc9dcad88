//! Records the cost of calls by library and procedure, as metrics.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use cirrus_lua::CallOutcome;
use cirrus_proto::latency_counts::LatencyCounts;
use cirrus_proto::v1::{CallRequest, FunctionCount};
use cirrus_proto::{Failure, Reason};
use hashbrown::HashMap;
use metrics::{Counter, Histogram, Unit};
use parking_lot::Mutex;

/// Maximum number of procedures on a node that have separate metrics, each with about twenty
/// series. All other procedures are counted together.
const PROCEDURES_MAX: usize = 256;

/// The label that all procedures beyond the limit share.
const OTHER: &str = "other";

/// The node's procedures that have separate metrics.
#[derive(Default)]
pub(crate) struct KnownProcedures {
    admitted: Mutex<HashSet<(String, String)>>,
    /// By library and function, for the admitted procedures that have run, and for all others.
    recent: Mutex<BTreeMap<(String, String), Arc<RecentCalls>>>,
}

/// A procedure's calls since the last sample. The handles of its metrics cannot be read.
#[derive(Default)]
struct RecentCalls {
    latency_counts: LatencyCounts,
    failures: AtomicU64,
}

impl RecentCalls {
    fn record(&self, took: Duration, has_failed: bool) {
        self.latency_counts.record(took);
        if has_failed {
            self.failures.fetch_add(1, Relaxed);
        }
    }
}

impl KnownProcedures {
    /// Gives the procedure separate metrics if it has none and the limit allows it. Returns whether
    /// it has them now.
    fn admit(&self, library: &str, function: &str) -> bool {
        let mut known = self.admitted.lock();
        let procedure = (library.to_owned(), function.to_owned());
        if known.len() < PROCEDURES_MAX {
            known.insert(procedure);
            return true;
        }
        known.contains(&procedure)
    }

    /// Returns the labels for a procedure's metrics.
    fn labels(&self, library: &str, function: &str) -> [(&'static str, String); 2] {
        let (library, function) = if self.admit(library, function) {
            (library, function)
        } else {
            (OTHER, OTHER)
        };
        [
            ("library", library.to_owned()),
            ("procedure", function.to_owned()),
        ]
    }

    /// Returns the counts that all shards share for the procedure with these labels.
    fn recent_calls(&self, library: &str, function: &str) -> Arc<RecentCalls> {
        let procedure = (library.to_owned(), function.to_owned());
        self.recent.lock().entry(procedure).or_default().clone()
    }

    /// Returns the counts of the procedures that have run, and begins anew.
    pub(crate) fn take_counts(&self) -> Vec<FunctionCount> {
        let mut counts = Vec::new();
        for ((library, function), recent) in self.recent.lock().iter() {
            let failures = recent.failures.swap(0, Relaxed);
            let latency_counts = recent.latency_counts.take();
            if failures > 0 || !latency_counts.is_empty() {
                counts.push(FunctionCount {
                    library: library.clone(),
                    function: function.clone(),
                    failures,
                    latency_counts,
                });
            }
        }
        counts
    }

    /// Counts a call that was refused before it ran.
    pub(crate) fn count_refused(&self, library: &str, function: &str, reason: Reason) {
        let [library, function] = self.labels(library, function);
        let labels = [library, function, ("reason", reason.as_str().to_owned())];
        metrics::counter!("cirrus_calls_refused_total", &labels).increment(1);
    }

    /// Counts the suspension of a procedure.
    pub(crate) fn count_suspended(&self, library: &str, function: &str) {
        let labels = self.labels(library, function);
        metrics::counter!("cirrus_procedure_suspensions_total", &labels).increment(1);
    }
}

/// Registers descriptions of this module's metrics.
pub(crate) fn describe() {
    metrics::describe_counter!(
        "cirrus_calls_total",
        "Procedure calls that have run. After 256 procedures, further procedures are counted as \
         `other`. Labels: `library`, `procedure`."
    );
    metrics::describe_counter!(
        "cirrus_call_failures_total",
        "Procedure calls that ran and failed. Labels: `library`, `procedure`, `reason`."
    );
    metrics::describe_histogram!(
        "cirrus_call_seconds",
        Unit::Seconds,
        "Time that a procedure call took to run. Labels: `library`, `procedure`."
    );
    metrics::describe_histogram!(
        "cirrus_call_cpu_seconds",
        Unit::Seconds,
        "CPU time of a successful procedure call. Labels: `library`, `procedure`."
    );
    metrics::describe_counter!(
        "cirrus_call_top_level_runs_total",
        "Successful procedure calls that had to run the library's top-level code again, which \
         makes a call slower. Labels: `library`, `procedure`."
    );
    metrics::describe_counter!(
        "cirrus_calls_refused_total",
        "Procedure calls that were refused before they ran, with `PROCEDURE_SUSPENDED`, \
         `LIBRARY_BUSY` or `LIBRARY_BUDGET_EXCEEDED`. Labels: `library`, `procedure`, `reason`."
    );
    metrics::describe_counter!(
        "cirrus_procedure_suspensions_total",
        "Times that a procedure was suspended, or its suspension was extended, because its calls \
         kept exceeding their limits. Labels: `library`, `procedure`."
    );
    metrics::describe_gauge!(
        "cirrus_procedures_suspended",
        "Procedures that are suspended on this node. No shipped alert watches this metric, so add \
         your own alert for values above 0."
    );
    metrics::describe_counter!(
        "cirrus_call_write_bytes_total",
        Unit::Bytes,
        "Size of the keys and values that procedure calls have written. Labels: `library`, \
         `procedure`."
    );
}

/// The metrics of one shard's calls.
pub(crate) struct CallMetrics {
    known: Arc<KnownProcedures>,
    /// Indexes into `meters`, by library and function. If the map held the metrics themselves, the
    /// borrow checker would make each call look them up twice.
    indexes: HashMap<String, HashMap<String, usize>>,
    meters: Vec<Meters>,
}

struct Meters {
    library: String,
    function: String,
    calls: Counter,
    seconds: Histogram,
    cpu_seconds: Histogram,
    write_bytes: Counter,
    top_level_runs: Counter,
    recent: Arc<RecentCalls>,
}

impl Meters {
    fn new(library: &str, function: &str, recent: Arc<RecentCalls>) -> Self {
        let labels = [
            ("library", library.to_owned()),
            ("procedure", function.to_owned()),
        ];
        Meters {
            library: library.to_owned(),
            function: function.to_owned(),
            calls: metrics::counter!("cirrus_calls_total", &labels),
            seconds: metrics::histogram!("cirrus_call_seconds", &labels),
            cpu_seconds: metrics::histogram!("cirrus_call_cpu_seconds", &labels),
            write_bytes: metrics::counter!("cirrus_call_write_bytes_total", &labels),
            top_level_runs: metrics::counter!("cirrus_call_top_level_runs_total", &labels),
            recent,
        }
    }
}

impl CallMetrics {
    pub(crate) fn new(known: Arc<KnownProcedures>) -> Self {
        CallMetrics {
            known,
            indexes: HashMap::new(),
            meters: Vec::new(),
        }
    }

    /// Records a call to an existing library. A function that does not exist is not counted
    /// separately, since clients could make up any number of names.
    pub(crate) fn record(
        &mut self,
        library: &str,
        function: &str,
        request: &CallRequest,
        outcome: &Result<CallOutcome, Failure>,
        took: Duration,
        write_bytes: usize,
    ) {
        let exists = !matches!(outcome, Err(failure) if failure.reason == Reason::FunctionNotFound);
        let function = if exists { function } else { OTHER };

        let meters = self.meters_of(library, function);
        meters.calls.increment(1);
        meters.seconds.record(took);
        if !request.dry_run {
            meters.recent.record(took, outcome.is_err());
        }
        match outcome {
            Ok(outcome) => {
                meters.cpu_seconds.record(outcome.cpu);
                meters.write_bytes.increment(write_bytes as u64);
                if outcome.ran_top_level {
                    meters.top_level_runs.increment(1);
                }
            }
            Err(failure) => {
                let Meters {
                    library, function, ..
                } = meters;
                let labels = [
                    ("library", library.clone()),
                    ("procedure", function.clone()),
                    ("reason", failure.reason.as_str().to_owned()),
                ];
                metrics::counter!("cirrus_call_failures_total", &labels).increment(1);
            }
        }
    }

    /// Returns a procedure's metrics, which are created at its first call. Beyond the node's limit,
    /// returns those that all other procedures share.
    fn meters_of(&mut self, library: &str, function: &str) -> &Meters {
        // Do not begin with `entry`, since it would copy the names even if the procedure is known.
        let functions = self.indexes.get(library);
        if let Some(&index) = functions.and_then(|functions| functions.get(function)) {
            return &self.meters[index];
        }

        let (library, function) = if self.known.admit(library, function) {
            (library, function)
        } else {
            (OTHER, OTHER)
        };
        let functions = self.indexes.entry(library.to_owned()).or_default();
        let index = *functions.entry(function.to_owned()).or_insert_with(|| {
            let recent = self.known.recent_calls(library, function);
            self.meters.push(Meters::new(library, function, recent));
            self.meters.len() - 1
        });
        &self.meters[index]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_has_the_calls_of_all_shards_once_and_no_dry_runs() {
        let known = Arc::new(KnownProcedures::default());
        let outcome = Err(Failure::invalid_field("key", "is wrong"));
        let took = Duration::from_micros(5);
        for dry_run in [false, false, true] {
            let request = CallRequest {
                dry_run,
                ..Default::default()
            };
            let mut shard = CallMetrics::new(known.clone());
            shard.record("shop", "buy", &request, &outcome, took, 0);
        }

        let expected = FunctionCount {
            library: "shop".to_owned(),
            function: "buy".to_owned(),
            failures: 2,
            latency_counts: vec![0, 0, 2],
        };
        assert_eq!(known.take_counts(), [expected]);
        assert!(known.take_counts().is_empty());
    }

    #[test]
    fn procedures_beyond_the_limit_are_counted_together() {
        let known = Arc::new(KnownProcedures::default());
        let mut one = CallMetrics::new(known.clone());
        for number in 0..PROCEDURES_MAX + 50 {
            one.meters_of("library", &format!("f{number}"));
        }
        assert_eq!(one.meters.len(), PROCEDURES_MAX + 1);
        assert_eq!(one.meters_of("library", "f7").function, "f7");
        // All shards of the node share the limit and the known procedures.
        let mut two = CallMetrics::new(known);
        assert_eq!(two.meters_of("library", "f7").function, "f7");
        assert_eq!(two.meters_of("library", "new").library, OTHER);
    }
}
