//! Keeps the cluster's internals from end users. They need no addresses, since every node forwards
//! requests.
//!
//! Only the public port replaces messages. So the messages of the failures that end users can get
//! must name nodes by their ids.

use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{self, PipelineResponse};
use cirrus_proto::{Advice, Failure, Reason};
use cirrus_routing::Routed;
use futures::TryStreamExt as _;

use crate::operations::Operation;
use crate::streams::Messages;

/// Who reads an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// A service or an operator.
    Trusted,
    /// An end user at a private port, such as a developer who tries her application.
    EndUser,
    /// An end user at the public port.
    Public,
}

impl Audience {
    /// Returns the audience at a private port.
    #[inline]
    pub(crate) fn of(caller: &Caller) -> Audience {
        match caller.end_user() {
            Some(_) => Audience::EndUser,
            None => Audience::Trusted,
        }
    }

    /// Removes what this audience may not see. The reason stays, so that clients retry as usual.
    pub(crate) fn redact(self, mut failure: Failure) -> Failure {
        if self == Audience::Trusted {
            return failure;
        }
        failure.metadata.remove("leader");
        if self == Audience::EndUser {
            return failure;
        }

        if let Some(message) = public_message(&failure) {
            if failure.advice() == Advice::Report {
                tracing::warn!(
                    %failure,
                    "an end user's request at the public port has failed; the client got only a \
                     generic error"
                );
            }
            failure.message = message.to_owned();
            failure.metadata.clear();
        }
        for name in ["library", "module", "function", "line"] {
            failure.metadata.remove(name);
        }
        failure
    }

    /// Like `Self::redact`, for a failure inside a response.
    pub fn redact_embedded(self, embedded: &mut v1::Failure) {
        if self != Audience::Trusted {
            let failure = Failure::from(std::mem::take(embedded));
            *embedded = self.redact(failure).into();
        }
    }
}

/// Returns the replacement for a message that may quote files, addresses, code, a schema or other
/// users' data. Returns `None` if the message is meant for the caller.
fn public_message(failure: &Failure) -> Option<&'static str> {
    const IN_PROCEDURE: &str = "the procedure has failed; its developers can see why with `cirrus \
                                proc errors`";
    let has = |name: &str| failure.metadata.contains_key(name);

    match failure.reason {
        // With `error(code, message)`, a procedure addresses its caller.
        Reason::ProcedureFailed if has("code") => None,
        Reason::ProcedureFailed => Some(IN_PROCEDURE),
        Reason::CallTimeout => {
            Some("the request has exceeded its time limit; do less work in each request")
        }
        Reason::CallMemory => {
            Some("the request has exceeded its memory limit; process less data in each request")
        }
        Reason::CallKilled => Some(
            "the service's operator has stopped the request; nothing was written, so ask the \
             operator before you retry",
        ),
        Reason::OutcomeUnknown => Some(
            "the request may or may not have taken effect; check the data before you retry, or \
             retry with the same request id",
        ),
        Reason::NoLeader
        | Reason::NotLeader
        | Reason::NotReady
        | Reason::WrongNode
        | Reason::ClocksApart
        | Reason::DiskFull
        | Reason::ArchiveUnavailable => Some("the service is unavailable; try again later"),
        Reason::SchemaUpgradeFailed => {
            Some("the database cannot be upgraded; report this to the service's operator")
        }
        Reason::Quarantined => Some(
            "this request is blocked, because a similar request crashed or stalled a server; \
             report this to the service's operator",
        ),
        _ if failure.advice() == Advice::Report => {
            Some("an internal error has occurred; report this to the service's operator")
        }
        // One of the procedure's operations on keys or databases has failed.
        _ if has("library") && has("line") => Some(IN_PROCEDURE),
        _ => None,
    }
}

/// Prepares the outcome of an operation for an end user.
pub(crate) fn outcome<O: Operation>(
    outcome: Result<Routed<O::Response>, Failure>,
    audience: Audience,
) -> Result<Routed<O::Response>, Failure> {
    let mut routed = outcome.map_err(|failure| audience.redact(failure))?;
    routed.leader_address = None;
    Ok(routed.map(|response| O::redact(response, audience)))
}

/// Redacts the failure with which a stream ends.
pub(crate) fn stream<M: 'static>(messages: Messages<M>, audience: Audience) -> Messages<M> {
    Box::pin(messages.map_err(move |failure| audience.redact(failure)))
}

/// Redacts the failures of a pipeline's requests.
pub(crate) fn pipeline(
    answers: Messages<PipelineResponse>,
    audience: Audience,
) -> Messages<PipelineResponse> {
    Box::pin(answers.map_ok(move |mut answer| {
        if let Some(Response::Failure(failure)) = &mut answer.response {
            audience.redact_embedded(failure);
        }
        answer
    }))
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::{GetRequest, GetResponse};

    use super::*;

    #[test]
    fn only_the_public_port_hides_internal_errors() {
        let in_procedure = Failure::new(Reason::SqlConstraint, "secret")
            .with("library", "shop")
            .with("line", 3);
        for failure in [
            Failure::internal("secret").with("file", "secret"),
            Failure::new(Reason::OutcomeUnknown, "secret"),
            Failure::new(Reason::ProcedureFailed, "secret"),
            in_procedure,
        ] {
            assert_eq!(Audience::EndUser.redact(failure.clone()), failure);

            let shown = Audience::Public.redact(failure.clone());
            assert_eq!(shown.reason, failure.reason);
            assert!(!format!("{shown:?}").contains("secret"), "{shown:?}");
        }
    }

    #[test]
    fn the_public_port_shows_errors_that_are_meant_for_the_caller() {
        for failure in [
            Failure::new(Reason::ProcedureFailed, "sold out").with("code", "NOT_FOUND"),
            Failure::invalid_field("key", "must be set"),
        ] {
            assert_eq!(Audience::Public.redact(failure.clone()), failure);
        }
    }

    #[test]
    fn the_public_port_says_why_a_call_has_ended_but_not_where() {
        let sold_out = Failure::new(Reason::ProcedureFailed, "sold out").with("code", "NOT_FOUND");
        for (failure, expected) in [
            (sold_out, "sold out"),
            (Failure::new(Reason::CallTimeout, "secret"), "time limit"),
            (Failure::new(Reason::CallMemory, "secret"), "memory limit"),
            (Failure::new(Reason::CallKilled, "secret"), "stopped"),
        ] {
            let located = failure
                .with("library", "secret")
                .with("function", "secret")
                .with("line", "secret");
            let shown = Audience::Public.redact(located);
            assert!(shown.message.contains(expected), "{shown:?}");
            assert!(!format!("{shown:?}").contains("secret"), "{shown:?}");
        }
    }

    #[test]
    fn neither_an_answer_nor_a_refusal_keeps_the_leaders_address() {
        let mut forwarded = Routed::anywhere(GetResponse::default());
        forwarded.leader_address = Some("b:1".to_owned());
        let answer = outcome::<GetRequest>(Ok(forwarded), Audience::EndUser);
        assert!(answer.is_ok_and(|routed| routed.leader_address.is_none()));

        let redirect = Failure::new(Reason::NotLeader, "not here").with("leader", "b:1");
        let refusal = outcome::<GetRequest>(Err(redirect), Audience::EndUser);
        assert!(refusal.is_err_and(|failure| failure.metadata.is_empty()));
    }
}
