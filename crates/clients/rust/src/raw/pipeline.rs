//! Sends many requests over one stream to one node (`KeyValue.Pipeline`).
//!
//! The caller numbers the requests, and uses these numbers to match the answers. The client adds no
//! request ids, and retries nothing: if the stream breaks, requests without an answer may have
//! taken effect. To save a hop, open the stream to the node that leads the shard of the requests'
//! keys ([`RawClient::leader_address`]). Other nodes forward the requests.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cirrus_proto::Rpc as _;
use cirrus_proto::v1::{PipelineRequest, PipelineResponse};
use futures::Stream;
use http::uri::PathAndQuery;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Streaming};
use tonic_prost::ProstCodec;

use crate::ClientError;
use crate::raw::RawClient;
use crate::transport::attempt::grpc;
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::Route;

/// Maximum number of requests that wait to be written to the stream.
const QUEUED_REQUESTS: usize = 1024;

impl RawClient {
    /// Opens a stream to any node that can be reached.
    pub async fn pipeline(&self) -> Result<(PipelineSender, PipelineReceiver), ClientError> {
        // Opening a stream sends no request, so it is safe to try again.
        let mut retry = self.retry_for_read();
        let (_node, halves) = self.on_some_node(&mut retry, Route::Any, open).await?;
        Ok(halves)
    }

    /// Opens a stream to the node at this gRPC address.
    pub async fn pipeline_to(
        &self,
        address: &str,
    ) -> Result<(PipelineSender, PipelineReceiver), ClientError> {
        let node = self.router().node(address);
        open(node, self.timeout())
            .await
            .map_err(|cause| cause.into_error(address, false))
    }
}

async fn open(
    node: Arc<Node>,
    limit: Duration,
) -> Result<(PipelineSender, PipelineReceiver), AttemptError> {
    let connection = node.connection(limit).await?;

    let (requests, queued) = mpsc::channel(QUEUED_REQUESTS);
    let mut grpc = grpc(connection);
    let opening = grpc.streaming(
        Request::new(ReceiverStream::new(queued)),
        PathAndQuery::from_static(PipelineRequest::PATH),
        ProstCodec::default(),
    );

    let Ok(answer) = timeout(limit, opening).await else {
        return Err(AttemptError::TimedOut(limit));
    };

    let receiver = PipelineReceiver {
        responses: answer?.into_inner(),
        address: node.address().to_owned(),
    };
    Ok((PipelineSender { requests }, receiver))
}

/// The sending half of a stream. Dropping all its clones ends the stream, after all answers have
/// arrived.
#[derive(Clone)]
pub struct PipelineSender {
    requests: mpsc::Sender<PipelineRequest>,
}

impl PipelineSender {
    /// Queues a request. If the queue is full, waits until there is room. Fails if the stream has
    /// ended. In that case, the request was not sent.
    pub async fn send(&self, request: PipelineRequest) -> Result<(), ClientError> {
        self.requests.send(request).await.map_err(|_| {
            ClientError::new(
                Code::Unavailable,
                "the pipeline's stream has ended, so the request was not sent; open a new \
                 pipeline, and send the request again",
            )
        })
    }
}

/// The receiving half of a stream. Dropping it ends the stream, and discards all answers that have
/// not arrived.
pub struct PipelineReceiver {
    responses: Streaming<PipelineResponse>,
    address: String,
}

impl PipelineReceiver {
    /// Waits for the next answer. Answers may arrive in any order. Returns `None` after the last
    /// one. An error ends the stream.
    pub async fn receive(&mut self) -> Result<Option<PipelineResponse>, ClientError> {
        self.responses
            .message()
            .await
            .map_err(|status| self.error(status))
    }

    fn error(&self, status: tonic::Status) -> ClientError {
        let cause = AttemptError::from(status);
        let outcome_unknown = cause.outcome_unknown();
        cause.into_error(&self.address, outcome_unknown)
    }
}

impl Stream for PipelineReceiver {
    type Item = Result<PipelineResponse, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match ready!(Pin::new(&mut self.responses).poll_next(context)) {
            Some(Ok(answer)) => Poll::Ready(Some(Ok(answer))),
            Some(Err(status)) => Poll::Ready(Some(Err(self.error(status)))),
            None => Poll::Ready(None),
        }
    }
}
