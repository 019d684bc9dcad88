//! Puts requests into the messages that carry them inside the cluster, and takes replies out.
//!
//! A message's type determines its variant, so `build/envelopes.rs` generates the conversions:
//! - `request.into()` gives the `kind` of a `Command` or a `Query`.
//! - `kind.try_into()` gives the message in a `Reply`, a `QueryResult` or an `ExecuteResponse`. If
//!   that has another type, it fails with INTERNAL.
//!
//! No trait ties a command to its reply: some commands have two kinds of replies, and a generic
//! router would be compiled again for each request.

use crate::Failure;
use crate::internal::v1::reply;

/// Returns the failure for a reply that has the wrong type. It does not quote the reply, which may
/// contain users' data.
#[cold]
pub fn mismatched_reply() -> Failure {
    Failure::bug("a node's response has the wrong type for the request")
}

/// Like [`mismatched_reply`], but quotes a stored failure, so that its cause is not lost.
#[cold]
pub fn unexpected_reply(kind: Option<reply::Kind>) -> Failure {
    match kind {
        Some(reply::Kind::Failure(failure)) => Failure::bug(format!(
            "a shard returned an unexpected error: {}: {}",
            failure.reason, failure.message
        )),
        _ => mismatched_reply(),
    }
}

include!(concat!(env!("OUT_DIR"), "/envelopes.rs"));

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::v1::reply::Kind;
    use crate::v1::{CallResponse, PutResponse};

    #[test]
    fn a_reply_converts_only_to_its_own_type() {
        let reply = Some(Kind::Call(Box::default()));
        assert_eq!(reply.clone().try_into(), Ok(CallResponse::default()));
        assert_eq!(PutResponse::try_from(reply), Err(mismatched_reply()));
        assert_eq!(PutResponse::try_from(None::<Kind>), Err(mismatched_reply()));
    }
}
