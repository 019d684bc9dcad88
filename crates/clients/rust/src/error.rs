//! The error that a request returns after its last attempt.

use std::fmt;

use cirrus_proto::{Failure, Reason};
use tonic::Code;

/// The result of a request.
pub type Result<T, E = ClientError> = std::result::Result<T, E>;

/// The reason why a request failed, after all its attempts. docs/reference/errors.md lists the
/// reasons.
#[derive(Clone, Debug)]
pub struct ClientError {
    /// The failure that a node reported. `None` if no node answered, or if the answer came from
    /// something else, such as a proxy.
    pub failure: Option<Failure>,
    /// The human-readable message.
    pub message: String,
    /// Whether the request may have taken effect, or may still do so. Never set for reads.
    pub outcome_unknown: bool,
    code: Code,
}

impl ClientError {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        ClientError {
            failure: None,
            code,
            message: message.into(),
            outcome_unknown: false,
        }
    }

    /// Creates the error for an answer that does not fit the request.
    pub(crate) fn malformed_answer(problem: &str) -> Self {
        ClientError {
            outcome_unknown: true,
            ..ClientError::new(Code::Internal, format!("the response {problem}"))
        }
    }

    /// Creates the error for a kill that found nothing, after an attempt with an unknown outcome.
    pub(crate) fn uncertain_kill() -> Self {
        let problem = "an earlier attempt of this kill request got no response, and may have \
                       succeeded; check whether the work is still running";
        ClientError {
            outcome_unknown: true,
            ..ClientError::from(Failure::new(Reason::KillUncertain, problem))
        }
    }

    /// Whether nothing was written because a [`Condition`](crate::Condition) did not hold.
    pub fn is_condition_failed(&self) -> bool {
        self.reason() == Some(Reason::ConditionFailed)
    }

    /// Whether the cluster could not be reached, or could not serve the request for the moment.
    pub fn is_unavailable(&self) -> bool {
        self.code == Code::Unavailable
    }

    /// Whether the request's time ran out, in the client or in a node.
    pub(crate) fn is_timeout(&self) -> bool {
        self.code == Code::DeadlineExceeded
    }

    /// Returns the name of the error's class, which is that of a gRPC status code:
    /// `INVALID_ARGUMENT`, `UNAVAILABLE`.
    pub fn code_name(&self) -> &'static str {
        cirrus_proto::code_name(self.code)
    }

    /// Returns the reason that the cluster gave.
    pub fn reason(&self) -> Option<Reason> {
        self.failure.as_ref().map(|failure| failure.reason)
    }

    /// Returns the name of the reason, or of the status code if there is no reason:
    /// `KEY_TOO_LARGE`, `UNAVAILABLE`.
    pub fn reason_name(&self) -> &'static str {
        match &self.failure {
            Some(failure) => failure.reason.as_str(),
            None if self.outcome_unknown => Reason::OutcomeUnknown.as_str(),
            None => self.code_name(),
        }
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.reason_name(), self.message)?;
        if self.outcome_unknown {
            write!(f, " (the request may have taken effect)")?;
        }
        Ok(())
    }
}

impl std::error::Error for ClientError {}

impl From<Failure> for ClientError {
    fn from(failure: Failure) -> Self {
        ClientError {
            code: failure.code(),
            message: failure.message.clone(),
            outcome_unknown: false,
            failure: Some(failure),
        }
    }
}
