//! The spans of a transaction and of its steps. A node exports all spans of this module, so they
//! must contain no keys or values. They are disabled unless the operator has asked for them.

use cirrus_proto::internal::v1::command::Kind;
use cirrus_replication::Handover;
use tracing::{Span, debug_span};

/// Returns the span of a whole transaction, which continues the trace of its request.
pub(crate) fn transaction(handover: &Handover) -> Span {
    debug_span!(parent: handover.span(), "transaction", shard = handover.shard_id)
}

/// Returns the span of a wait for the earlier transactions of the same user.
pub(crate) fn wait() -> Span {
    debug_span!("wait")
}

/// Returns the span of one run in the home shard. The last run commits.
pub(crate) fn run(shard: u32) -> Span {
    debug_span!("run", shard)
}

/// Returns the span of a command that the coordinator sends to a shard.
pub(crate) fn command(shard: u32, kind: &Kind) -> Span {
    match kind {
        Kind::Lock(_) => debug_span!("lock", shard),
        Kind::Unlock(_) => debug_span!("release", shard),
        Kind::Resolve(_) => debug_span!("resolve", shard),
        _ => Span::none(),
    }
}

/// Notes in the current span that the transaction begins again.
pub(crate) fn note_restart(cause: &'static str) {
    tracing::debug!(cause, "restart");
}
