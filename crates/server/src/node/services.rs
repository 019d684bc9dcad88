//! What a running node asks of its features.

use cirrus_gateway::Gateway;
use cirrus_gateway::drain::Drain;
use cirrus_gateway::slow_log::Describer;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{execute_request, execute_response};
use futures::future::BoxFuture;
use tokio::time::Instant;

/// The services that a node offers besides keys and procedures.
pub(crate) trait Services: Send + Sync {
    /// Registers the methods for clients.
    fn register(&self, gateway: &mut Gateway);

    /// Returns the functions that add details to the log line of a slow request.
    fn slow_request_describers(&self) -> Vec<Describer>;

    /// Answers another node's request that the kernel does not know. Returns `None` if the request
    /// has no response.
    fn answer_peer<'a>(
        &'a self,
        drain: &'a Drain,
        shard_id: u32,
        request: execute_request::Kind,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<execute_response::Kind>, Failure>>;

    /// Lets the work that spans several requests end, before a stopping node closes its ports.
    fn finish(&self, hand_over_began: Instant, has_peers: bool) -> BoxFuture<'_, ()>;
}
