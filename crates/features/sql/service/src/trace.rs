//! Gives all statements of a transaction one trace.

use cirrus_gateway::trace::{TRACEPARENT, TraceParent, current_traceparent};
use cirrus_proto::v1::{SqlConnection, SqlRunRequest, SqlTransactionMode};

/// The length of every `traceparent` that a node writes.
const TRACEPARENT_BYTES: usize = 55;

/// Returns the span that began the open transaction which a request continues.
pub(crate) fn parent_of(request: &SqlRunRequest) -> Option<TraceParent> {
    let connection = request.connection.as_ref()?;
    TraceParent::read(|name| (name == TRACEPARENT).then_some(connection.traceparent.as_str()))
}

/// The trace of an SQL transaction. The client carries it in its connection's state, so that it
/// goes on through any node.
pub(crate) struct TransactionTrace {
    traceparent: Option<String>,
}

impl TransactionTrace {
    /// Takes the trace out of the state in a request. The shard's leader must not see it, since it
    /// compares that state with the one that it has sent.
    pub(crate) fn take(connection: Option<&mut SqlConnection>) -> TransactionTrace {
        let traceparent = connection
            .map(|connection| std::mem::take(&mut connection.traceparent))
            .filter(|traceparent| traceparent.len() == TRACEPARENT_BYTES);
        TransactionTrace { traceparent }
    }

    /// Puts the trace into the state in a response, if a transaction is open. One that has no trace
    /// yet gets that of the current span.
    pub(crate) fn pass_on(self, connection: Option<&mut SqlConnection>) {
        if let Some(connection) = connection
            && connection.transaction() != SqlTransactionMode::Unspecified
            && let Some(traceparent) = self.traceparent.or_else(current_traceparent)
        {
            connection.traceparent = traceparent;
        }
    }
}
