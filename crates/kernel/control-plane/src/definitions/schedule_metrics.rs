//! Metrics for scheduled runs, and log lines for failed ticks. A tick is one planned run of a
//! schedule.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use cirrus_proto::internal::v1::ScheduleTurn;
use cirrus_proto::v1::{Schedule, ScheduleRun};
use metrics::Unit;
use tokio::time::Instant;

/// Maximum number of schedules for which a node keeps separate metrics. It counts all further
/// schedules together.
const SCHEDULES_MAX: usize = 256;

/// The label that all schedules beyond the limit share.
const OTHER: &str = "other";

/// How often a schedule that keeps failing is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Describes the metrics of this module.
pub(crate) fn describe() {
    metrics::describe_counter!(
        "cirrus_schedule_runs_total",
        "Scheduled runs that this node has made. After 256 schedules, further schedules are \
         counted as `other`. Label: `schedule`."
    );
    metrics::describe_counter!(
        "cirrus_schedule_failures_total",
        "Scheduled runs that failed. Labels: `schedule`, `reason`."
    );
    metrics::describe_counter!(
        "cirrus_schedule_skipped_total",
        "Scheduled runs that were skipped because they could not start in time. Label: `schedule`."
    );
    metrics::describe_histogram!(
        "cirrus_schedule_lateness_seconds",
        Unit::Seconds,
        "Delay between the planned time of a scheduled run and its start. The delay grows if runs \
         take longer than the schedule's interval."
    );
}

/// One node's schedule metrics.
#[derive(Default)]
pub(crate) struct ScheduleMetrics {
    /// Schedules that have separate metrics.
    known: HashSet<String>,
    /// Failing schedules, by id.
    failing: HashMap<u64, Failing>,
}

struct Failing {
    reason: String,
    logged_at: Instant,
    /// Failures since the last log line.
    failures: u64,
}

impl ScheduleMetrics {
    /// Records the result of a turn: a command that runs the schedule's due tick, if there is one.
    /// If the reply is lost because the leadership changed, the turn is not counted. That is
    /// acceptable, since these counters are only meant for graphs. The shard itself stores exact
    /// counters.
    pub(crate) fn record(&mut self, schedule: &Schedule, turn: &ScheduleTurn) {
        let Some(run) = &turn.run else { return };
        let label = self.label(&schedule.name);
        metrics::counter!("cirrus_schedule_runs_total", "schedule" => label.clone()).increment(1);
        if turn.skipped > 0 {
            metrics::counter!("cirrus_schedule_skipped_total", "schedule" => label.clone())
                .increment(turn.skipped);
        }
        let late = Duration::from_millis(run.ran_at_ms.saturating_sub(run.due_at_ms));
        metrics::histogram!("cirrus_schedule_lateness_seconds").record(late);

        match &run.failure {
            None => {
                let was_failing = self.failing.remove(&schedule.id).is_some();
                if was_failing {
                    tracing::info!(
                        schedule = schedule.name,
                        tick = run.tick,
                        "a schedule no longer fails"
                    );
                }
            }
            Some(failure) => {
                let labels = [("schedule", label), ("reason", failure.reason.clone())];
                metrics::counter!("cirrus_schedule_failures_total", &labels).increment(1);
                self.log_failure(schedule, run, &failure.reason, &failure.message);
            }
        }
    }

    /// Forgets schedules that this node no longer runs.
    pub(crate) fn retain(&mut self, is_run_here: impl Fn(u64) -> bool) {
        self.failing.retain(|id, _| is_run_here(*id));
    }

    /// Returns a schedule's label. The first schedules that ask get their names, and keep them.
    fn label(&mut self, name: &str) -> String {
        if self.known.contains(name) {
            return name.to_owned();
        }
        if self.known.len() >= SCHEDULES_MAX {
            return OTHER.to_owned();
        }
        self.known.insert(name.to_owned());
        name.to_owned()
    }

    /// Logs a schedule's first failure, and a failure with a new reason, immediately. Repeated
    /// failures are logged at most once per minute.
    fn log_failure(&mut self, schedule: &Schedule, run: &ScheduleRun, reason: &str, message: &str) {
        let now = Instant::now();
        let unlogged_failures = match self.failing.get_mut(&schedule.id) {
            Some(failing) if failing.reason == reason && now - failing.logged_at < LOG_INTERVAL => {
                failing.failures += 1;
                return;
            }
            Some(failing) => failing.failures,
            None => 0,
        };

        let failing = Failing {
            reason: reason.to_owned(),
            logged_at: now,
            failures: 0,
        };
        self.failing.insert(schedule.id, failing);
        tracing::warn!(
            schedule = schedule.name,
            procedure = schedule.procedure,
            tick = run.tick,
            reason,
            message,
            failures_before = unlogged_failures,
            "a scheduled call failed"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_beyond_the_limit_are_counted_together() {
        let mut metrics = ScheduleMetrics::default();
        for number in 0..SCHEDULES_MAX {
            assert_eq!(metrics.label(&format!("s{number}")), format!("s{number}"));
        }
        assert_eq!(metrics.label("one-more"), OTHER);
        assert_eq!(metrics.label("s7"), "s7");
    }

    #[test]
    fn a_schedule_that_goes_on_failing_is_not_logged_each_time() {
        let mut metrics = ScheduleMetrics::default();
        let schedule = Schedule {
            id: 1,
            name: "flush".to_owned(),
            ..Default::default()
        };
        let turn = |reason: Option<&str>| {
            let failure = reason.map(|reason| cirrus_proto::v1::Failure {
                reason: reason.to_owned(),
                ..Default::default()
            });
            ScheduleTurn {
                run: Some(ScheduleRun {
                    failure,
                    ..Default::default()
                }),
                ..Default::default()
            }
        };
        let kept_quiet =
            |metrics: &ScheduleMetrics| metrics.failing.get(&1).map(|failing| failing.failures);
        for (reason, expected) in [
            (Some("CALL_TIMEOUT"), Some(0)),
            (Some("CALL_TIMEOUT"), Some(1)),
            (Some("CALL_TIMEOUT"), Some(2)),
            (Some("PROCEDURE_FAILED"), Some(0)),
            (None, None),
            (Some("PROCEDURE_FAILED"), Some(0)),
        ] {
            metrics.record(&schedule, &turn(reason));
            assert_eq!(kept_quiet(&metrics), expected);
        }
        metrics.retain(|id| id != 1);
        assert_eq!(kept_quiet(&metrics), None);
    }
}
