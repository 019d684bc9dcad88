//! The log of slow requests, for all protocols.
//!
//! A request is timed where its contents are still at hand, so a quick one costs a look at the
//! clock, and nothing is copied or formatted for it. What waits by design is never timed: a watch
//! runs no command, and a blocked Redis client waits between two of them.

mod subject;

use std::sync::Arc;
use std::time::Duration;

use cirrus_diagnosis::{HandlerRun, Monitor};
use cirrus_limiter::Tenant;
use cirrus_proto::internal::v1::{Caller, CallerKind, QueryResult, Reply, query_result, reply};
use cirrus_proto::{Failure, v1};
use metrics::Counter;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::subject::{Describer, Details, Subject, listed};
use crate::context::RequestContext;

/// The outcome of a request that has succeeded. That of any other is its failure's reason.
pub(crate) const OK: &str = "OK";
/// The outcome of a request whose client has stopped waiting.
const CANCELLED: &str = "CANCELLED";
const REDIS_ERROR: &str = "REDIS_ERROR";

const WINDOW: Duration = Duration::from_secs(1);
const LINES_PER_WINDOW: usize = 10;
/// Further lines, for tenants that have none in the window yet. Without them, one tenant's slow
/// requests would hide those of all others.
const RESERVED_LINES: usize = 10;

/// Writes a line for each request that reaches a threshold.
pub struct SlowLog {
    threshold: Duration,
    /// If users can be erased, the log must not name them, since no erasure reaches it.
    names_users: bool,
    describers: Vec<Describer>,
    rate_limit: Mutex<RateLimit>,
    slow_requests: Counter,
}

/// A request that has reached the threshold.
pub(crate) struct SlowRequest<'r> {
    pub(crate) method: &'static str,
    pub(crate) subject: Subject<'r>,
    pub(crate) took: Duration,
    pub(crate) outcome: &'r str,
}

impl SlowLog {
    pub(crate) fn new(
        threshold: Duration,
        is_encrypted: bool,
        describers: Vec<Describer>,
    ) -> SlowLog {
        metrics::describe_counter!(
            "cirrus_slow_requests_total",
            "Slow requests, which took at least `log.slow_request_ms`."
        );
        SlowLog {
            threshold,
            names_users: !is_encrypted,
            describers,
            rate_limit: Mutex::default(),
            slow_requests: metrics::counter!("cirrus_slow_requests_total"),
        }
    }

    /// Times a request, from the start that its context gives.
    #[inline]
    pub fn time<'r>(&'r self, context: &'r RequestContext, subject: Subject<'r>) -> Stopwatch<'r> {
        Stopwatch {
            log: self,
            context,
            subject,
            is_running: true,
        }
    }

    #[inline]
    pub(crate) fn is_slow(&self, took: Duration) -> bool {
        took >= self.threshold
    }

    /// Also logs the slow calls of this node's timers, messages and schedules.
    pub(crate) fn follow_handlers(self: &Arc<Self>, monitor: &Monitor) {
        let log = self.clone();
        monitor.on_handler_run(move |run| log.log_handler_if_slow(run));
    }

    fn log_handler_if_slow(&self, run: &HandlerRun<'_>) {
        if self.is_slow(run.took) {
            let request = SlowRequest {
                method: run.method,
                subject: Subject::Handler(run),
                took: run.took,
                outcome: run.failure.map_or(OK, |failure| failure.reason.as_str()),
            };
            self.write(None, &request);
        }
    }

    /// Counts a slow request, and logs it unless there are too many. Only a client's request has a
    /// context.
    #[cold]
    pub(crate) fn write(&self, context: Option<&RequestContext>, request: &SlowRequest<'_>) {
        self.slow_requests.increment(1);
        let tenant = context.map_or(Tenant::NONE, |context| Tenant::of_caller(&context.caller));
        let Some(suppressed) = self.rate_limit.lock().admit(tenant, Instant::now()) else {
            return;
        };

        let mut details = request.subject.details();
        for describe in &self.describers {
            describe(request.subject, &mut details);
        }
        tracing::warn!(
            protocol = context.map(|context| context.protocol),
            method = request.method,
            took_ms = request.took.as_millis() as u64,
            outcome = request.outcome,
            caller = context.map(|context| self.name_of(&context.caller)),
            user = details.user.filter(|_| self.names_users),
            slot = details.slot,
            dbname = details.dbname,
            procedure = details.procedure,
            command = details.command,
            sql = details.sql,
            suppressed = (suppressed > 0).then_some(suppressed),
            "a slow request"
        );
    }

    fn name_of(&self, caller: &Caller) -> String {
        // The subject of a JWT is a user.
        if caller.kind() == CallerKind::Jwt && !self.names_users {
            return "jwt:".to_owned();
        }
        caller.label()
    }
}

/// A running request. If this is dropped before it is stopped, the request counts as cancelled.
pub struct Stopwatch<'r> {
    log: &'r SlowLog,
    context: &'r RequestContext,
    subject: Subject<'r>,
    is_running: bool,
}

impl Stopwatch<'_> {
    /// Logs the request if it was slow.
    pub fn stop<T>(self, result: &Result<T, Failure>) {
        self.stop_with(result, |_| OK);
    }

    /// Like [`Self::stop`], for an answer that may itself contain a failure.
    #[inline]
    pub(crate) fn stop_with<T>(
        mut self,
        result: &Result<T, Failure>,
        outcome_of: impl FnOnce(&T) -> &str,
    ) {
        self.is_running = false;
        self.log_if_slow(|| match result {
            Ok(answer) => outcome_of(answer),
            Err(failure) => failure.reason.as_str(),
        });
    }

    #[inline]
    fn log_if_slow<'o>(&self, outcome: impl FnOnce() -> &'o str) {
        let took = self.context.started.elapsed();
        if self.log.is_slow(took) {
            let request = SlowRequest {
                method: self.context.method,
                subject: self.subject,
                took,
                outcome: outcome(),
            };
            self.log.write(Some(self.context), &request);
        }
    }
}

impl Drop for Stopwatch<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.is_running {
            self.log_if_slow(|| CANCELLED);
        }
    }
}

/// Returns the outcome of a command that its shard has answered.
pub(crate) fn outcome_of_reply(reply: &Reply) -> &str {
    match &reply.kind {
        Some(reply::Kind::Failure(failure)) => &failure.reason,
        Some(reply::Kind::Call(response)) => reason_or_ok(response.failure.as_ref()),
        Some(reply::Kind::SqlRun(response)) => reason_or_ok(response.failure.as_ref()),
        Some(reply::Kind::Redis(response)) if has_error(response) => REDIS_ERROR,
        _ => OK,
    }
}

/// Returns the outcome of a query that its shard has answered.
pub(crate) fn outcome_of_result(result: &QueryResult) -> &str {
    match &result.kind {
        Some(query_result::Kind::Call(response)) => reason_or_ok(response.failure.as_ref()),
        _ => OK,
    }
}

fn reason_or_ok(failure: Option<&v1::Failure>) -> &str {
    failure.map_or(OK, |failure| failure.reason.as_str())
}

fn has_error(response: &v1::RedisExecuteResponse) -> bool {
    let mut replies = response.results.iter().flat_map(|result| &result.replies);
    replies.any(|reply| reply.starts_with(b"-"))
}

/// Limits the lines in each [`WINDOW`], and counts the others.
#[derive(Default)]
struct RateLimit {
    window_end: Option<Instant>,
    /// The tenant of each line in this window.
    lines: Vec<Tenant>,
    suppressed: u64,
}

impl RateLimit {
    /// If a line may be written, returns how many were suppressed since the previous one.
    fn admit(&mut self, tenant: Tenant, now: Instant) -> Option<u64> {
        if self.window_end.is_none_or(|end| now >= end) {
            self.window_end = Some(now + WINDOW);
            self.lines.clear();
        }

        let lines_max = if self.lines.contains(&tenant) {
            LINES_PER_WINDOW
        } else {
            LINES_PER_WINDOW + RESERVED_LINES
        };
        if self.lines.len() >= lines_max {
            self.suppressed += 1;
            return None;
        }

        self.lines.push(tenant);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_line_counts_those_that_were_suppressed() {
        let mut limit = RateLimit::default();
        let now = Instant::now();
        for _ in 0..LINES_PER_WINDOW {
            assert_eq!(limit.admit(Tenant::NONE, now), Some(0));
        }
        for _ in 0..3 {
            assert_eq!(limit.admit(Tenant::NONE, now), None);
        }
        assert_eq!(limit.admit(Tenant::NONE, now + WINDOW), Some(3));
        assert_eq!(limit.admit(Tenant::NONE, now + WINDOW), Some(0));
    }

    #[test]
    fn one_tenant_does_not_take_the_lines_of_another() {
        let mut limit = RateLimit::default();
        let now = Instant::now();
        for _ in 0..LINES_PER_WINDOW + RESERVED_LINES {
            limit.admit(Tenant::NONE, now);
        }
        assert!(limit.admit(Tenant::UNAUTHENTICATED, now).is_some());
        assert_eq!(limit.admit(Tenant::UNAUTHENTICATED, now), None);
    }

    #[test]
    fn a_node_that_encrypts_hides_the_subject_of_a_jwt() {
        let caller = Caller {
            kind: CallerKind::Jwt.into(),
            name: "ada".into(),
            ..Caller::default()
        };
        assert_eq!(
            SlowLog::new(WINDOW, false, Vec::new()).name_of(&caller),
            "jwt:ada"
        );
        assert_eq!(
            SlowLog::new(WINDOW, true, Vec::new()).name_of(&caller),
            "jwt:"
        );
    }
}
