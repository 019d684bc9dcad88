//! Creates the errors for refused calls.
//!
//! All have the code `RESOURCE_EXHAUSTED`. After `UNAVAILABLE`, clients and load balancers would
//! take the node for unhealthy, and try the next one at once.

use std::time::Duration;

use cirrus_catalog::Called;
use cirrus_proto::{Failure, Reason, counted};
use cirrus_replication::wall_clock;

use super::breaker::Suspension;
use super::library::Refusal;

/// Retry delay if the maximum number of calls is already running. Most calls end within this time.
const BUSY_DELAY: Duration = Duration::from_millis(20);

impl Refusal {
    pub(super) fn reason(&self) -> Reason {
        match self {
            Refusal::Suspended(_) => Reason::ProcedureSuspended,
            Refusal::Busy { .. } => Reason::LibraryBusy,
            Refusal::Spent { .. } => Reason::LibraryBudgetExceeded,
        }
    }

    pub(super) fn into_failure(self, called: &Called<'_>) -> Failure {
        let Called {
            library,
            version,
            function,
            ..
        } = *called;
        let reason = self.reason();
        let failure = match self {
            Refusal::Suspended(Suspension { kills, remaining }) => {
                let problem = format!(
                    "{library}.{function} is suspended on this node, because {kills} of its calls \
                     were killed for exceeding CPU or memory limits; fix the procedure, or retry \
                     in {} ms",
                    remaining.as_millis()
                );
                let failure = Failure::new(reason, problem)
                    .with("version", version)
                    .with("kills", kills);
                with_retry_time(failure, remaining)
            }
            Refusal::Busy { limit } => {
                let problem = format!(
                    "library {library} has {} running on this node, which is its concurrency \
                     limit; retry later",
                    counted(limit, "call")
                );
                Failure::new(reason, problem)
                    .with("limit", limit)
                    .retry_after(BUSY_DELAY)
            }
            Refusal::Spent {
                limit_percent,
                wait,
            } => {
                let problem = format!(
                    "library {library} has used up its CPU limit of {limit_percent} percent of one \
                     core on this node; retry in {} ms",
                    wait.as_millis()
                );
                let failure = Failure::new(reason, problem).with("limit", limit_percent);
                with_retry_time(failure, wait)
            }
        };
        failure.with("library", library).with("function", function)
    }
}

/// Tells the client when to retry: as a delay of at least a millisecond, and as a time.
fn with_retry_time(failure: Failure, delay: Duration) -> Failure {
    let delay = delay.max(Duration::from_millis(1));
    failure
        .with("until_ms", wall_clock().now_ms + delay.as_millis() as u64)
        .retry_after(delay)
}
