//! Streams that another node serves for a client of this one.

use cirrus_proto::{Failure, message_with_causes};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::{Response, Status, Streaming};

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

/// Opens a streaming call. Both a refusal and a later error become a
/// [`BrokenStream`].
pub fn opening<M: 'static>(
    call: impl Future<Output = Result<Response<Streaming<M>>, Status>> + Send + 'static,
) -> Opening<M> {
    let broken = |status: Status| BrokenStream {
        failure: Failure::from_status(&status),
        message: message_with_causes(&status),
    };
    Box::pin(async move {
        let messages = call.await.map_err(broken)?.into_inner();
        Ok(messages.map_err(broken).boxed())
    })
}
