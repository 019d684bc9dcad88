//! Pipelines that another node serves. The gateway decides what to forward, and the server's
//! [`Forwarder`] knows the protocol.

use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{PipelineRequest, PipelineResponse};
use cirrus_replication::Recipient;
use cirrus_routing::Opening;
use tokio::sync::mpsc;

/// Sends a caller's request to a shard's leader, marked so that the leader does not forward it
/// again.
pub trait Forwarder: Send + Sync {
    /// Opens a pipeline, which sends these requests in their order.
    fn pipeline(
        &self,
        to: &Recipient,
        caller: &Caller,
        requests: mpsc::UnboundedReceiver<PipelineRequest>,
    ) -> Opening<PipelineResponse>;
}
