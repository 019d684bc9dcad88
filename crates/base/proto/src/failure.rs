//! A failed request: the reason, a human-readable message, and details for programs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use tokio::task::JoinError;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use crate::internal::v1::CommandFailure;
use crate::{Advice, PROCEDURE_CODES, Reason, code_name};

/// The `domain` of every failure's ErrorInfo.
pub const ERROR_DOMAIN: &str = "cirrus";

/// The reason why a request failed, with details. It is created where the request fails, and
/// reaches the client unchanged, as a gRPC status with `google.rpc` ErrorInfo, and with BadRequest
/// or RetryInfo if they apply. Only texts that are too long for gRPC's headers are shortened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The reason. Programs can rely on it.
    pub reason: Reason,
    /// The human-readable message. It names the field, the limit and the actual value.
    pub message: String,
    /// Details for programs: `field`, `limit`, `actual`, `line`, `leader`, …
    pub metadata: BTreeMap<String, String>,
    /// How long to wait before trying again. `None` if there is no suggestion.
    pub retry_after: Option<Duration>,
}

impl From<CommandFailure> for Failure {
    /// Restores the failure that a shard stored as a command's reply.
    fn from(failure: CommandFailure) -> Failure {
        match Reason::parse(&failure.reason) {
            Some(reason) => Failure {
                reason,
                message: failure.message,
                metadata: failure.metadata.into_iter().collect(),
                retry_after: None,
            },
            // A newer node has stored a reason that this version does not know.
            None => Failure::internal(format!("{}: {}", failure.reason, failure.message)),
        }
    }
}

impl Failure {
    /// Creates a failure without details.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Failure {
            reason,
            message: message.into(),
            metadata: BTreeMap::new(),
            retry_after: None,
        }
    }

    /// Creates the failure for a field that is missing or malformed.
    pub fn invalid_field(field: &str, problem: impl fmt::Display) -> Self {
        Failure::new(Reason::InvalidField, format!("{field}: {problem}")).with("field", field)
    }

    /// Creates the failure for a size above its limit: "value is 2097152 bytes, above the limit of
    /// 1048576".
    pub fn too_large(reason: Reason, field: &str, actual: usize, limit: usize) -> Self {
        Failure::new(
            reason,
            format!("{field} is {actual} bytes, above the limit of {limit}"),
        )
        .with("field", field)
        .with("actual", actual)
        .with("limit", limit)
    }

    /// Checks a size in bytes against its limit.
    ///
    /// # Errors
    /// [`Self::too_large`] with this reason.
    #[inline]
    pub fn check_size(
        reason: Reason,
        field: &str,
        actual: usize,
        limit: usize,
    ) -> Result<(), Failure> {
        if actual > limit {
            return Err(Failure::too_large(reason, field, actual, limit));
        }
        Ok(())
    }

    /// Creates the failure for a batch or transaction with too many operations.
    pub fn too_many_operations(actual: usize, limit: usize) -> Self {
        Failure::new(
            Reason::TooManyOperations,
            format!(
                "the request has {actual} operations, above the limit of {limit}; split the \
                 request"
            ),
        )
        .with("field", "operations")
        .with("actual", actual)
        .with("limit", limit)
    }

    /// Creates the failure for a write whose condition did not hold. `found_version` is the version
    /// of the key's value, or 0 if there is none.
    pub fn condition_failed(found_version: u64) -> Self {
        let found = match found_version {
            0 => "the key has no value".to_owned(),
            version => format!("the key has a value of version {version}"),
        };
        Failure::new(
            Reason::ConditionFailed,
            format!("the write's condition failed, because {found}; nothing was written"),
        )
        .with("version", found_version)
    }

    /// Creates the failure for an error in the node itself.
    pub fn internal(message: impl fmt::Display) -> Self {
        Failure::new(Reason::Internal, message.to_string())
    }

    /// Creates the failure for a state that Cirrus's own code should have made impossible. The
    /// message says so first, because only Cirrus's developers understand the `detail`.
    #[cold]
    pub fn bug(detail: impl fmt::Display) -> Self {
        Failure::internal(bug_report(detail))
    }

    /// Like [`Self::invalid_field`], for a field that only Cirrus's own code sets.
    #[cold]
    pub fn invalid_internal_field(field: &str, problem: impl fmt::Display) -> Self {
        let detail = format!("the field `{field}` of an internal request {problem}");
        Failure::new(Reason::InvalidField, bug_report(detail)).with("field", field)
    }

    /// Creates the failure for a request between nodes whose kind this node does not know.
    #[cold]
    pub fn unknown_kind() -> Self {
        Failure::invalid_field(
            "kind",
            "this node does not know the kind of another node's request; check that all nodes run \
             the same Cirrus version, and otherwise report this as a bug",
        )
    }

    /// Creates the failure for a shard's stored data that is malformed. Storage has not reported a
    /// damaged block, so no repair starts by itself.
    #[cold]
    pub fn corrupt(problem: impl fmt::Display) -> Self {
        Failure::internal(format!(
            "stored data may be corrupt, so run `cirrus cluster verify`. If a replica differs, \
             follow docs/operations/troubleshooting.md. Otherwise, report a bug with this detail \
             for Cirrus's developers: {problem}"
        ))
    }

    /// Creates the error that unwinds a discarded run, also through Lua or SQLite. It is never an
    /// answer.
    pub fn deferred() -> Self {
        Failure::new(Reason::Deferred, String::new())
    }

    /// Adds a detail for programs.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl fmt::Display) -> Self {
        self.metadata.insert(name.to_owned(), value.to_string());
        self
    }

    /// Sets how long to wait before trying again.
    #[must_use]
    pub fn retry_after(mut self, delay: Duration) -> Self {
        self.retry_after = Some(delay);
        self
    }

    /// Converts the failure of a step that follows a committed change to OUTCOME_UNKNOWN, since it
    /// must not claim that nothing has happened. `state` says how far the request has come.
    #[must_use]
    pub fn unfinished(self, state: &str) -> Self {
        Failure {
            reason: Reason::OutcomeUnknown,
            message: format!("{state}: {self}"),
            ..self
        }
    }

    /// Returns the gRPC status code for the reason. A procedure may choose the code for its error.
    /// In that case, the metadata contains the code's name as `code`.
    pub fn code(&self) -> Code {
        if self.reason == Reason::ProcedureFailed
            && let Some(name) = self.metadata.get("code")
        {
            for &code in PROCEDURE_CODES {
                if code_name(code) == name {
                    return code;
                }
            }
        }
        self.reason.code()
    }

    /// Returns what the sender of the request should do.
    pub fn advice(&self) -> Advice {
        self.reason.advice()
    }

    /// Returns the reason that a procedure passed to `error(code, message, reason)`.
    pub fn procedure_reason(&self) -> Option<&str> {
        self.metadata.get("procedure_reason").map(String::as_str)
    }

    /// If a shard refused a request because of the time in its request id, returns the shard's
    /// clock, in Unix milliseconds.
    pub fn refused_by_clock_ms(&self) -> Option<u64> {
        if self.reason != Reason::RequestIdExpired {
            return None;
        }
        self.metadata.get("clock_ms")?.parse().ok()
    }

    /// Restores a [`Failure`] from a status. Returns `None` if the status does not come from
    /// Cirrus.
    pub fn from_status(status: &Status) -> Option<Failure> {
        let details = status.get_error_details();
        let info = details.error_info()?;
        if info.domain != ERROR_DOMAIN {
            return None;
        }
        Some(Failure {
            reason: Reason::parse(&info.reason)?,
            message: status.message().to_owned(),
            metadata: info.metadata.clone().into_iter().collect(),
            retry_after: details.retry_info().and_then(|retry| retry.retry_delay),
        })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.reason.as_str())?;
        if let Some(reason) = self.procedure_reason() {
            write!(f, "{reason}: ")?;
        }
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

/// A task that has panicked or was cancelled is an error in the node itself.
impl From<JoinError> for Failure {
    fn from(error: JoinError) -> Self {
        Failure::internal(error)
    }
}

/// Converts a failure to the protobuf message that some responses contain, for example those of a
/// pipeline.
impl From<Failure> for crate::v1::Failure {
    fn from(failure: Failure) -> Self {
        crate::v1::Failure {
            code: failure.code().into(),
            message: failure.message,
            reason: failure.reason.as_str().to_owned(),
            retry_after_ms: failure
                .retry_after
                .map_or(0, |delay| delay.as_millis() as u64),
            metadata: failure.metadata.into_iter().collect(),
        }
    }
}

/// A reason that this version does not know becomes [`Reason::Internal`].
impl From<crate::v1::Failure> for Failure {
    fn from(answer: crate::v1::Failure) -> Self {
        let retry_after = match answer.retry_after_ms {
            0 => None,
            delay_ms => Some(Duration::from_millis(delay_ms)),
        };
        Failure {
            reason: Reason::parse(&answer.reason).unwrap_or(Reason::Internal),
            message: answer.message,
            metadata: answer.metadata.into_iter().collect(),
            retry_after,
        }
    }
}

/// Returns the failure of a change that the cluster's state does not allow.
pub fn refused(text: impl Into<String>) -> Failure {
    Failure::new(Reason::ChangeRefused, text)
}

/// Returns the message of a failure that a bug in Cirrus has caused.
fn bug_report(detail: impl fmt::Display) -> String {
    format!(
        "the request failed because of a bug in Cirrus; please report the bug with this detail \
         for Cirrus's developers: {detail}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_survives_the_wire() {
        let failure = Failure::too_large(Reason::ValueTooLarge, "value", 10, 5)
            .retry_after(Duration::from_millis(20));
        let status = Status::from(failure.clone());
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
        assert_eq!(Failure::from_status(&status), Some(failure.clone()));
        assert_eq!(
            Failure::from(crate::v1::Failure::from(failure.clone())),
            failure
        );
    }

    #[test]
    fn a_procedure_chooses_its_code_and_only_among_some() {
        let chosen = Failure::new(Reason::ProcedureFailed, "x").with("code", "NOT_FOUND");
        let status = Status::from(chosen.clone());
        assert_eq!(status.code(), Code::NotFound);
        assert_eq!(Failure::from_status(&status), Some(chosen));
        for other in ["UNAVAILABLE", "OK", "", "not_found"] {
            assert_eq!(
                Failure::new(Reason::ProcedureFailed, "x")
                    .with("code", other)
                    .code(),
                Code::Aborted
            );
        }
        assert_eq!(
            Failure::new(Reason::KeyEmpty, "x")
                .with("code", "NOT_FOUND")
                .code(),
            Code::InvalidArgument
        );
    }

    #[test]
    fn a_procedures_own_reason_stands_before_the_message() {
        let failure =
            Failure::new(Reason::ProcedureFailed, "none left").with("procedure_reason", "SOLD_OUT");
        assert_eq!(failure.to_string(), "PROCEDURE_FAILED: SOLD_OUT: none left");
        assert_eq!(
            Failure::new(Reason::ProcedureFailed, "l:1: x").to_string(),
            "PROCEDURE_FAILED: l:1: x"
        );
    }

    #[test]
    fn a_deferral_cannot_cross_the_wire() {
        let sent = crate::v1::Failure::from(Failure::deferred());
        assert_eq!(Failure::from(sent).reason, Reason::Internal);
    }

    #[test]
    fn every_reason_reads_back_from_its_name() {
        for reason in Reason::ALL {
            assert_eq!(Reason::parse(reason.as_str()), Some(*reason));
        }
    }
}
