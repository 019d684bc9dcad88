//! Streams that another node serves. The gateway decides what to forward, and the server's
//! [`Forwarder`] knows the protocol.

use std::time::Duration;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{
    PipelineRequest, PipelineResponse, SqlExportRequest, SqlExportResponse, SqlQueryStreamRequest,
    SqlQueryStreamResponse,
};
use cirrus_replication::Recipient;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::sync::mpsc;

/// Why a stream from another node has ended early.
#[derive(Clone, Debug)]
pub struct BrokenStream {
    /// The other node's failure; `None` if the connection broke.
    pub failure: Option<Failure>,
    /// What happened, for people.
    pub message: String,
}

/// The messages of another node.
pub type PeerMessages<M> = BoxStream<'static, Result<M, BrokenStream>>;

/// A stream that is being opened.
pub type Opening<M> = BoxFuture<'static, Result<PeerMessages<M>, BrokenStream>>;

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

    /// Opens an export.
    fn export(
        &self,
        to: &Recipient,
        caller: &Caller,
        request: SqlExportRequest,
        timeout: Duration,
    ) -> Opening<SqlExportResponse>;

    /// Opens the stream of a query's results.
    fn query_stream(
        &self,
        to: &Recipient,
        caller: &Caller,
        request: SqlQueryStreamRequest,
        timeout: Duration,
    ) -> Opening<SqlQueryStreamResponse>;
}
