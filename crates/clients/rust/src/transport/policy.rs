//! Decides whether a failed attempt is repeated, and on which node. These are pure functions
//! without I/O.
//!
//! "Elsewhere" means on another node. The advice comes from [`Failure::advice`].
//!
//! | attempt ended with | reads, idempotent writes, and those with a request id | other writes |
//! | --- | --- | --- |
//! | never sent (connect failed, stream refused) | elsewhere | elsewhere |
//! | sent, but the node is silent or not ready, or the connection broke | elsewhere | give up, outcome unknown |
//! | advice `FixRequest`, `Report` | give up | give up |
//! | advice `Retry` | again after a pause | again after a pause |
//! | advice `Retry`, because of overload | the same, if the client's budget allows | the same |
//! | advice `Retry`, with a pause of more than a second | give up | give up |
//! | advice `RetryElsewhere` | the leader that the failure names, or elsewhere | the same |
//! | advice `OutcomeUnknown` | elsewhere | give up, outcome unknown |
//! | a status that is not Cirrus' own | depends on its code (see `decide`) | give up |

use std::time::Duration;

use cirrus_platform::retry::{Retries, RetryPolicy};
use cirrus_proto::{Advice, Failure, Reason, message_with_causes, was_never_sent};
use tonic::{Code, Status};

use crate::ClientError;

/// Maximum pause that the client accepts from a node. A longer pause, such as that of a suspended
/// procedure, would leave little time for the next attempt. In that case, the caller gets the error
/// immediately, and can decide whether to wait.
const REQUESTED_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Why an attempt failed.
#[derive(Clone, Debug)]
pub(crate) enum AttemptError {
    /// The request was not sent, so nothing happened.
    NotSent(String),
    /// The request was sent, and the connection ended before the answer came.
    Lost(String),
    /// The request was sent, and the client stopped waiting after this time: at the deadline, or
    /// since the node was not ready.
    TimedOut(Duration),
    /// The cluster answered with a failure.
    Failed(Failure),
    /// A status without a reason that this client knows: from a proxy, from tonic itself, or from a
    /// newer server.
    Foreign(Code, String),
}

/// What to do after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    GiveUp,
    /// Send the request to the leader that the router knows now, which may be the same node.
    Again,
    /// Send the request to another node.
    Elsewhere,
}

/// Decides what follows a failed attempt. `resendable` means that the request can safely be sent
/// twice.
pub(crate) fn decide(cause: &AttemptError, resendable: bool) -> Decision {
    let if_resendable = if resendable {
        Decision::Elsewhere
    } else {
        Decision::GiveUp
    };
    match cause {
        AttemptError::NotSent(_) => Decision::Elsewhere,
        AttemptError::Lost(_) | AttemptError::TimedOut(_) => if_resendable,
        AttemptError::Failed(failure) => match failure.advice() {
            Advice::FixRequest | Advice::Report => Decision::GiveUp,
            Advice::Retry if cause.retry_after() > REQUESTED_PAUSE_MAX => Decision::GiveUp,
            Advice::Retry => match failure.reason {
                // Another node may know the leader, or be ready.
                Reason::NoLeader | Reason::NotReady => Decision::Elsewhere,
                _ => Decision::Again,
            },
            Advice::RetryElsewhere if failure.metadata.contains_key("leader") => Decision::Again,
            Advice::RetryElsewhere => Decision::Elsewhere,
            Advice::OutcomeUnknown => if_resendable,
        },
        AttemptError::Foreign(code, _) => match code {
            Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => if_resendable,
            _ => Decision::GiveUp,
        },
    }
}

impl From<Status> for AttemptError {
    /// Classifies the status that ended an attempt.
    fn from(status: Status) -> AttemptError {
        if let Some(failure) = Failure::from_status(&status) {
            return AttemptError::Failed(failure);
        }
        if was_never_sent(&status) {
            return AttemptError::NotSent(message_with_causes(&status));
        }
        // If a status stands for a transport error, this error is its source. A status that a
        // server sent has no source.
        let mut source = std::error::Error::source(&status);
        while let Some(error) = source {
            if let Some(error) = error.downcast_ref::<h2::Error>() {
                return AttemptError::Lost(error.to_string());
            }
            source = error.source();
        }
        AttemptError::Foreign(status.code(), message_with_causes(&status))
    }
}

impl AttemptError {
    /// Whether the attempt's time ran out, in the client or in the node.
    pub(crate) fn is_timeout(&self) -> bool {
        match self {
            AttemptError::TimedOut(_)
            | AttemptError::Foreign(Code::Cancelled | Code::DeadlineExceeded, _) => true,
            AttemptError::Failed(failure) => failure.reason == Reason::DeadlineExceeded,
            AttemptError::NotSent(_) | AttemptError::Lost(_) | AttemptError::Foreign(..) => false,
        }
    }

    /// Whether the attempt was refused because the node or the shard has too much work.
    pub(crate) fn is_overload(&self) -> bool {
        matches!(self, AttemptError::Failed(failure) if failure.is_overload())
    }

    /// Whether the attempt was refused because of its credentials.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        matches!(self, AttemptError::Failed(failure) if failure.reason == Reason::Unauthenticated)
    }

    /// Whether the attempt, if it was a mutating request, may have taken effect.
    pub(crate) fn outcome_unknown(&self) -> bool {
        match self {
            AttemptError::NotSent(_) => false,
            AttemptError::Lost(_) | AttemptError::TimedOut(_) => true,
            // A node may also report INTERNAL, whose advice is `Report`, for a request that may
            // still take effect.
            AttemptError::Failed(failure) => {
                matches!(failure.advice(), Advice::OutcomeUnknown | Advice::Report)
            }
            AttemptError::Foreign(code, _) => !matches!(
                code,
                Code::InvalidArgument
                    | Code::NotFound
                    | Code::PermissionDenied
                    | Code::Unauthenticated
                    | Code::FailedPrecondition
                    | Code::Unimplemented
            ),
        }
    }

    /// Whether the shard map may be out of date.
    pub(crate) fn suggests_stale_map(&self) -> bool {
        match self {
            AttemptError::NotSent(_) | AttemptError::Lost(_) | AttemptError::TimedOut(_) => true,
            AttemptError::Failed(failure) => failure.suggests_failover(),
            AttemptError::Foreign(code, _) => *code == Code::Unavailable,
        }
    }

    /// Returns the gRPC address of the shard's leader if the answer named it.
    pub(crate) fn leader(&self) -> Option<&str> {
        match self {
            AttemptError::Failed(failure) => failure.metadata.get("leader").map(String::as_str),
            _ => None,
        }
    }

    /// If a shard refused the time in the request's id, returns the shard's clock, in Unix
    /// milliseconds.
    pub(crate) fn refused_by_clock_ms(&self) -> Option<u64> {
        match self {
            AttemptError::Failed(failure) => failure.refused_by_clock_ms(),
            _ => None,
        }
    }

    /// Returns the pause that the node's answer asks for; zero if it asks for none.
    pub(crate) fn retry_after(&self) -> Duration {
        match self {
            AttemptError::Failed(failure) => failure.retry_after.unwrap_or_default(),
            _ => Duration::ZERO,
        }
    }

    /// Whether the next attempt needs no pause, because it is likely to succeed: it goes to the
    /// leader that the answer named, or avoids a node that could not be reached.
    pub(crate) fn needs_no_pause(&self) -> bool {
        matches!(self, AttemptError::NotSent(_)) || self.leader().is_some()
    }

    /// Returns the error for the caller. `outcome_unknown` must cover all attempts.
    pub(crate) fn into_error(self, node: &str, outcome_unknown: bool) -> ClientError {
        let mut error = match self {
            AttemptError::NotSent(problem) => ClientError::new(
                Code::Unavailable,
                format!(
                    "node {node} is unreachable: {problem}; check the address, and that the node \
                     is running"
                ),
            ),
            AttemptError::Foreign(Code::Unimplemented, message) if message.is_empty() => {
                ClientError::new(
                    Code::Unimplemented,
                    format!(
                        "node {node} does not support this request; the node may run an older \
                         version of Cirrus"
                    ),
                )
            }
            AttemptError::Lost(problem) => ClientError::new(
                Code::Unavailable,
                format!("the connection to node {node} broke: {problem}"),
            ),
            AttemptError::TimedOut(limit) => ClientError::new(
                Code::DeadlineExceeded,
                format!(
                    "node {node} did not answer within {} ms; check `cirrus status`, or set a \
                     longer timeout",
                    limit.as_millis()
                ),
            ),
            AttemptError::Failed(failure) => ClientError::from(failure),
            AttemptError::Foreign(code, message) => ClientError::new(code, message),
        };
        error.outcome_unknown = outcome_unknown;
        error
    }
}

/// Determines the pauses between attempts. They grow exponentially, unless the cause of a failure
/// calls for none, or for a longer one.
pub(crate) struct Backoff {
    retries: Retries,
    unpaused_attempts_left: u32,
}

impl Backoff {
    pub(crate) fn new(min: Duration, max: Duration) -> Self {
        // Allow two attempts without a pause, so that a request does not wait even if the first
        // hint about the leader was outdated.
        Backoff {
            retries: RetryPolicy::exponential(min, max).with_jitter().start(),
            unpaused_attempts_left: 2,
        }
    }

    /// Returns the pause before the next attempt.
    pub(crate) fn pause(&mut self, cause: &AttemptError) -> Duration {
        if cause.needs_no_pause() && self.unpaused_attempts_left > 0 {
            self.unpaused_attempts_left -= 1;
            return Duration::ZERO;
        }
        self.retries.next_pause_at_least(cause.retry_after())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(reason: Reason) -> AttemptError {
        AttemptError::Failed(Failure::new(reason, ""))
    }

    #[test]
    fn what_may_be_sent_again_and_where() {
        use Decision::{Again, Elsewhere, GiveUp};
        let hint = AttemptError::Failed(Failure::new(Reason::NotLeader, "").with("leader", "a:1"));
        let after = |seconds| {
            AttemptError::Failed(
                Failure::new(Reason::ProcedureSuspended, "")
                    .retry_after(Duration::from_secs(seconds)),
            )
        };
        // The cause; the decision for a read, or a write with a request id; the decision for a
        // write without one.
        let table = [
            (AttemptError::NotSent(String::new()), Elsewhere, Elsewhere),
            (AttemptError::Lost(String::new()), Elsewhere, GiveUp),
            (AttemptError::TimedOut(Duration::ZERO), Elsewhere, GiveUp),
            (failed(Reason::KeyEmpty), GiveUp, GiveUp),
            (failed(Reason::ConditionFailed), GiveUp, GiveUp),
            (failed(Reason::RequestIdReused), GiveUp, GiveUp),
            (failed(Reason::SessionFull), GiveUp, GiveUp),
            (failed(Reason::ProcedureFailed), GiveUp, GiveUp),
            (failed(Reason::Internal), GiveUp, GiveUp),
            (failed(Reason::MailboxFull), Again, Again),
            (failed(Reason::TooManyRequests), Again, Again),
            (failed(Reason::DeadlineExceeded), Again, Again),
            (after(1), Again, Again),
            (after(2), GiveUp, GiveUp),
            (failed(Reason::NoLeader), Elsewhere, Elsewhere),
            (failed(Reason::NotReady), Elsewhere, Elsewhere),
            (failed(Reason::NotLeader), Elsewhere, Elsewhere),
            (hint, Again, Again),
            (failed(Reason::ShuttingDown), Elsewhere, Elsewhere),
            (failed(Reason::OutcomeUnknown), Elsewhere, GiveUp),
            (
                AttemptError::Foreign(Code::Unavailable, String::new()),
                Elsewhere,
                GiveUp,
            ),
            (
                AttemptError::Foreign(Code::DeadlineExceeded, String::new()),
                Elsewhere,
                GiveUp,
            ),
            (
                AttemptError::Foreign(Code::Unimplemented, String::new()),
                GiveUp,
                GiveUp,
            ),
            (
                AttemptError::Foreign(Code::Internal, String::new()),
                GiveUp,
                GiveUp,
            ),
        ];
        for (cause, resendable, once_only) in table {
            assert_eq!(decide(&cause, true), resendable, "{cause:?}");
            assert_eq!(decide(&cause, false), once_only, "{cause:?}");
        }
    }

    #[test]
    fn nothing_whose_outcome_is_unknown_is_sent_again_without_a_request_id() {
        for reason in Reason::ALL {
            let cause = failed(*reason);
            if cause.outcome_unknown() {
                assert_eq!(decide(&cause, false), Decision::GiveUp, "{reason:?}");
            }
        }
        for code in 0..=16 {
            let cause = AttemptError::Foreign(Code::from_i32(code), String::new());
            assert_eq!(decide(&cause, false), Decision::GiveUp, "{cause:?}");
        }
    }

    #[test]
    fn statuses_are_told_apart_by_their_origin() {
        let own = Status::from(Failure::new(Reason::NotLeader, "go away").with("leader", "a:1"));
        assert_eq!(AttemptError::from(own).leader(), Some("a:1"));
        let broken = Status::from_error(Box::new(h2::Error::from(h2::Reason::INTERNAL_ERROR)));
        assert!(matches!(AttemptError::from(broken), AttemptError::Lost(_)));
        let refused = Status::from_error(Box::new(h2::Error::from(h2::Reason::REFUSED_STREAM)));
        assert!(matches!(
            AttemptError::from(refused),
            AttemptError::NotSent(_)
        ));
        assert!(matches!(
            AttemptError::from(Status::unavailable("proxy")),
            AttemptError::Foreign(Code::Unavailable, _)
        ));
    }

    #[test]
    fn pauses_grow_to_their_bound_and_honour_the_server() {
        let min = Duration::from_millis(4);
        let max = Duration::from_millis(20);
        let mut backoff = Backoff::new(min, max);
        let no_leader = failed(Reason::NoLeader);
        for expected_ms in [4u64, 8, 16, 20, 20, 20] {
            let pause = backoff.pause(&no_leader);
            let full = Duration::from_millis(expected_ms);
            assert!(pause >= full / 2 && pause <= full, "{pause:?} of {full:?}");
        }
        let busy = AttemptError::Failed(
            Failure::new(Reason::MailboxFull, "").retry_after(Duration::from_millis(70)),
        );
        let pause = backoff.pause(&busy);
        assert!((70..=105).contains(&pause.as_millis()), "{pause:?}");
    }

    #[test]
    fn haste_is_limited_so_that_hints_in_a_circle_do_not_spin() {
        let mut backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(20));
        let hint = AttemptError::Failed(Failure::new(Reason::NotLeader, "").with("leader", "a:1"));
        assert_eq!(backoff.pause(&hint), Duration::ZERO);
        assert_eq!(backoff.pause(&hint), Duration::ZERO);
        assert!(backoff.pause(&hint) > Duration::ZERO);
    }
}
