//! Counts what a transaction does on its way, for the metrics and for a call's trace.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, reply};
use cirrus_proto::v1::{CallRequest, CallStep};
use cirrus_replication::CommandResult;
use tokio::time::Instant;

/// A trace has at most this many of a transaction's steps.
const STEPS_MAX: usize = 256;

pub(crate) fn describe_metrics() {
    use metrics::{describe_counter, describe_gauge, describe_histogram};
    describe_counter!(
        "cirrus_transactions_total",
        "Requests that ran as transactions across shards. Label: `outcome`."
    );
    describe_counter!(
        "cirrus_transaction_restarts_total",
        "Times that a transaction across shards started again, because of an older transaction \
         (`conflict`) or a shard that did not respond (`unavailable`). Label: `cause`."
    );
    describe_counter!(
        "cirrus_transactions_resolved_total",
        "Transactions across shards whose locks a shard released by itself, because the \
         coordinating node had not released the locks in time."
    );
    describe_histogram!(
        "cirrus_transaction_seconds",
        "Latency of transactions across shards, from the first run to the response."
    );
    describe_gauge!(
        "cirrus_locks",
        "Transactions that hold locks in the shard. Only the shard's leader reports the count. \
         Label: `shard`."
    );
    describe_gauge!(
        "cirrus_oldest_lock_seconds",
        "Age of the oldest lock in the shard. Only the shard's leader reports the age. Label: \
         `shard`."
    );
}

/// Returns the client's call, if the command is one.
pub(crate) fn call_of(command: &Command) -> Option<&CallRequest> {
    match &command.kind {
        Some(Kind::Call(request)) => Some(request),
        Some(Kind::ReadCall(read)) => read.request.as_ref(),
        _ => None,
    }
}

/// Why a transaction releases its locks and begins again.
pub(crate) enum RestartCause {
    /// It has lost against another transaction.
    Conflict,
    /// A shard has not answered.
    Unavailable(Failure),
}

/// One request's way through its attempts.
pub(crate) struct Progress {
    began: Instant,
    /// When the step that is under way began.
    step_began: Instant,
    /// `None` unless the request is a call that asks for a trace.
    steps: Option<Vec<CallStep>>,
}

impl Progress {
    pub(crate) fn begin(command: &Command) -> Progress {
        let began = Instant::now();
        let is_traced = call_of(command).is_some_and(|request| request.trace || request.dry_run);
        Progress {
            began,
            step_began: began,
            steps: is_traced.then(Vec::new),
        }
    }

    /// Adds a step that has just ended to the trace, if there is one and it has room.
    pub(crate) fn step(&mut self, operation: &str, text: impl FnOnce() -> String) {
        let Some(steps) = &mut self.steps else {
            return;
        };
        if steps.len() >= STEPS_MAX {
            return;
        }

        let began = self.step_began;
        let ended = Instant::now();
        self.step_began = ended;
        steps.push(CallStep {
            operation: operation.to_owned(),
            at_us: (began - self.began).as_micros() as u64,
            took_us: (ended - began).as_micros() as u64,
            text: text(),
            ..CallStep::default()
        });
    }

    /// Notes that the transaction begins again.
    pub(crate) fn restart(&mut self, cause: &RestartCause) {
        let label = match cause {
            RestartCause::Conflict => "conflict",
            RestartCause::Unavailable(_) => "unavailable",
        };
        metrics::counter!("cirrus_transaction_restarts_total", "cause" => label).increment(1);
        crate::spans::note_restart(label);

        self.step("restart", || match cause {
            RestartCause::Conflict => label.to_owned(),
            RestartCause::Unavailable(failure) => failure.to_string(),
        });
    }

    /// Counts the request in the metrics. If it is a traced call, puts the transaction's steps into
    /// its response, before those of the procedure's last run.
    pub(crate) fn end(self, result: &mut CommandResult) {
        let outcome = if result.is_ok() { "answered" } else { "failed" };
        metrics::counter!("cirrus_transactions_total", "outcome" => outcome).increment(1);
        metrics::histogram!("cirrus_transaction_seconds").record(self.began.elapsed());

        let Some(steps) = self.steps else {
            return;
        };
        let Ok(executed) = result else {
            return;
        };
        let Some(reply::Kind::Call(response)) = &mut executed.reply.kind else {
            return;
        };

        // The last run has counted its times from its own beginning.
        let last_run_at_us = (self.step_began - self.began).as_micros() as u64;
        for step in &mut response.steps {
            step.at_us += last_run_at_us;
        }
        response.steps.splice(..0, steps);
    }
}
