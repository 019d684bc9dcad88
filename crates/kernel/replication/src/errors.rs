//! The errors that several parts of this crate return.

use std::fmt;
use std::time::Duration;

use cirrus_proto::{Failure, Reason};

/// The error for a message with a missing or invalid part.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed {message}: {problem}")]
pub struct Malformed {
    message: &'static str,
    problem: String,
}

impl Malformed {
    pub(crate) fn new(message: &'static str, problem: impl fmt::Display) -> Self {
        Malformed {
            message,
            problem: problem.to_string(),
        }
    }
}

impl From<Malformed> for std::io::Error {
    fn from(error: Malformed) -> Self {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

pub(crate) fn not_leader(shard_id: u32) -> Failure {
    Failure::new(
        Reason::NotLeader,
        format!("this node is not the leader of shard {shard_id}; retry on another node"),
    )
}

/// Refuses a request to a replica that has stopped. The node may well stay, so only the router and
/// the gateway say SHUTTING_DOWN.
pub(crate) fn replica_stopped() -> Failure {
    Failure::new(
        Reason::NotLeader,
        "the shard has stopped on this node; retry on another node",
    )
}

pub(crate) fn outcome_unknown(shard_id: u32) -> Failure {
    let text = format!(
        "the leader of shard {shard_id} changed, and the request may or may not have been \
         committed; check the outcome, or retry with the same request id"
    );
    Failure::new(Reason::OutcomeUnknown, text)
}

pub(crate) fn no_quorum(shard_id: u32) -> Failure {
    Failure::new(
        Reason::NoLeader,
        format!(
            "the leader of shard {shard_id} cannot reach a quorum of replicas; retry, and check \
             `cirrus status` if the error persists"
        ),
    )
    .retry_after(Duration::from_millis(200))
}

/// Returns the text of an error, for use with `map_err`.
pub(crate) fn text(error: impl fmt::Display) -> String {
    error.to_string()
}
