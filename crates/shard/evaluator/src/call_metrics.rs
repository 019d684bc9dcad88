//! Records the cost of calls by library and procedure: as metrics, and as a log line for each slow
//! call.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_lua::CallOutcome;
use cirrus_proto::v1::CallRequest;
use cirrus_proto::{Failure, Reason};
use metrics::{Counter, Histogram, Unit};
use parking_lot::Mutex;

/// Maximum number of procedures on a node that have separate metrics, each with about twenty
/// series. All other procedures are counted together.
const PROCEDURES_MAX: usize = 256;

/// The label that all procedures beyond the limit share.
const OTHER: &str = "other";

/// A call that takes longer is logged, since it blocks its shard.
const SLOW: Duration = Duration::from_millis(20);

/// The node's procedures that have separate metrics.
#[derive(Default)]
pub(crate) struct KnownProcedures(Mutex<HashSet<(String, String)>>);

impl KnownProcedures {
    /// Gives the procedure separate metrics if it has none and the limit allows it. Returns whether
    /// it has them now.
    fn admit(&self, library: &str, function: &str) -> bool {
        let mut known = self.0.lock();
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
        "Calls evaluated, by library and procedure"
    );
    metrics::describe_counter!(
        "cirrus_call_failures_total",
        "Calls that failed, by library, procedure and reason"
    );
    metrics::describe_histogram!("cirrus_call_seconds", Unit::Seconds, "Evaluating one call");
    metrics::describe_histogram!(
        "cirrus_call_cpu_seconds",
        Unit::Seconds,
        "CPU time of one successful call"
    );
    metrics::describe_counter!(
        "cirrus_call_top_level_runs_total",
        "Successful calls for which the library's top level had to run"
    );
    metrics::describe_counter!(
        "cirrus_calls_refused_total",
        "Calls refused before they ran, by procedure and reason"
    );
    metrics::describe_counter!(
        "cirrus_procedure_suspensions_total",
        "Times that a procedure was suspended, since its calls were killed again and again"
    );
    metrics::describe_gauge!(
        "cirrus_procedures_suspended",
        "Procedures that are suspended"
    );
    metrics::describe_counter!(
        "cirrus_call_write_bytes_total",
        Unit::Bytes,
        "Keys and values that calls wrote"
    );
}

/// The metrics of one shard's calls.
pub(crate) struct CallMetrics {
    known: Arc<KnownProcedures>,
    /// The metrics of each function, by library and function.
    meters: HashMap<String, HashMap<String, Meters>>,
}

struct Meters {
    library: String,
    function: String,
    calls: Counter,
    seconds: Histogram,
    cpu_seconds: Histogram,
    write_bytes: Counter,
    top_level_runs: Counter,
}

impl Meters {
    fn new(library: &str, function: &str) -> Self {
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
        }
    }
}

impl CallMetrics {
    pub(crate) fn new(known: Arc<KnownProcedures>) -> Self {
        CallMetrics {
            known,
            meters: HashMap::new(),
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

        if took >= SLOW {
            // Log only sizes, since users' data does not belong in the log.
            tracing::warn!(
                procedure = request.procedure,
                took_ms = took.as_millis() as u64,
                key_bytes = request.key.len(),
                args = request.args.len(),
                args_bytes = request.args.iter().map(bytes::Bytes::len).sum::<usize>(),
                write_bytes,
                outcome = outcome
                    .as_ref()
                    .map_or_else(|failure| failure.reason.as_str(), |_| "ok"),
                "a slow call"
            );
        }
    }

    /// Returns a procedure's metrics, which are created at its first call. Beyond the node's limit,
    /// returns those that all other procedures share.
    fn meters_of(&mut self, library: &str, function: &str) -> &Meters {
        // Do not begin with `entry`, since it would copy the names even if the procedure is known.
        let is_known = self
            .meters
            .get(library)
            .is_some_and(|functions| functions.contains_key(function));
        if is_known {
            return &self.meters[library][function];
        }

        let (library, function) = if self.known.admit(library, function) {
            (library, function)
        } else {
            (OTHER, OTHER)
        };
        let functions = self.meters.entry(library.to_owned()).or_default();
        functions
            .entry(function.to_owned())
            .or_insert_with(|| Meters::new(library, function))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn procedures_beyond_the_limit_are_counted_together() {
        let known = Arc::new(KnownProcedures::default());
        let mut one = CallMetrics::new(known.clone());
        for number in 0..PROCEDURES_MAX + 50 {
            one.meters_of("library", &format!("f{number}"));
        }
        assert_eq!(
            one.meters.values().map(HashMap::len).sum::<usize>(),
            PROCEDURES_MAX + 1
        );
        assert_eq!(one.meters_of("library", "f7").function, "f7");
        // All shards of the node share the limit and the known procedures.
        let mut two = CallMetrics::new(known);
        assert_eq!(two.meters_of("library", "f7").function, "f7");
        assert_eq!(two.meters_of("library", "new").library, OTHER);
    }
}
