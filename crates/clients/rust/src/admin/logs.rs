//! Follows the log lines of procedures. If the node that serves the stream is lost, another one
//! continues it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cirrus_proto::Rpc as _;
use cirrus_proto::v1::follow_logs_response::Event;
use cirrus_proto::v1::{
    DroppedLogLines, FollowLogsRequest, FollowLogsResponse, FollowedNode, LogLine,
};
use futures::Stream;
use futures::stream::{self, BoxStream, StreamExt as _};
use http::uri::PathAndQuery;
use tokio::time::timeout;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

use crate::ClientError;
use crate::raw::RawClient;
use crate::transport::attempt::grpc;
use crate::transport::node::Node;
use crate::transport::policy::{AttemptError, Decision, decide};
use crate::transport::request::Route;

/// An event in a log stream.
#[derive(Clone, Debug, PartialEq)]
pub enum LogEvent {
    /// A line that a call logged.
    Line(LogLine),
    /// Lines that a node did not send, because there were too many of them or this reader was too
    /// slow.
    Dropped(DroppedLogLines),
    /// Reports that a node is now being followed, or was lost. The server keeps trying to reach a
    /// lost node.
    Node(FollowedNode),
    /// The node that served this stream was lost, for this reason. Another node serves it from now
    /// on, but the lines logged in between are missing.
    Interrupted(String),
}

/// Events in the order in which they arrive. The stream ends after an error. If the request does
/// not set `follow`, it also ends once the nodes have sent the log lines that they keep in memory.
pub struct Logs {
    events: BoxStream<'static, Result<LogEvent, ClientError>>,
}

impl Logs {
    pub(super) fn new(client: RawClient, request: FollowLogsRequest) -> Logs {
        let progress = Progress {
            client,
            request,
            open: None,
        };
        Logs {
            events: stream::try_unfold(progress, Progress::next).boxed(),
        }
    }
}

impl Stream for Logs {
    type Item = Result<LogEvent, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.poll_next_unpin(context)
    }
}

struct Progress {
    client: RawClient,
    request: FollowLogsRequest,
    open: Option<(Arc<Node>, Streaming<FollowLogsResponse>)>,
}

impl Progress {
    /// Waits for the next event, and opens a stream first if none is open. Returns `None` at the
    /// end.
    async fn next(mut self) -> Result<Option<(LogEvent, Progress)>, ClientError> {
        loop {
            let Some((node, events)) = &mut self.open else {
                self.open().await?;
                continue;
            };

            let cause = match events.message().await {
                Ok(Some(FollowLogsResponse { event: Some(event) })) => {
                    return Ok(Some((event.into(), self)));
                }
                // An event of a kind that this version does not know.
                Ok(Some(FollowLogsResponse { event: None })) => continue,
                Ok(None) if !self.request.follow => return Ok(None),
                Ok(None) => AttemptError::Lost("the node ended the stream".to_owned()),
                Err(status) => AttemptError::from(status),
            };

            let can_continue = self.request.follow && decide(&cause, true) != Decision::GiveUp;
            let error = cause.into_error(node.address(), false);
            if !can_continue {
                return Err(error);
            }

            // The next stream must not repeat the lines that the nodes keep in memory.
            self.open = None;
            self.request.last = Some(0);
            return Ok(Some((LogEvent::Interrupted(error.to_string()), self)));
        }
    }

    /// Finds a node that can serve the stream, and opens it.
    async fn open(&mut self) -> Result<(), ClientError> {
        let mut retry = self.client.retry_for_read();
        let attempt = |node, limit| open(node, self.request.clone(), limit);
        let opened = self
            .client
            .on_some_node(&mut retry, Route::Any, attempt)
            .await?;
        self.open = Some(opened);
        Ok(())
    }
}

async fn open(
    node: Arc<Node>,
    request: FollowLogsRequest,
    limit: Duration,
) -> Result<Streaming<FollowLogsResponse>, AttemptError> {
    let mut grpc = grpc(node.connection(limit).await?);
    let method = PathAndQuery::from_static(FollowLogsRequest::PATH);
    let opening = grpc.server_streaming(Request::new(request), method, ProstCodec::default());
    match timeout(limit, opening).await {
        Ok(answer) => Ok(answer?.into_inner()),
        Err(_) => Err(AttemptError::TimedOut(limit)),
    }
}

impl From<Event> for LogEvent {
    fn from(event: Event) -> Self {
        match event {
            Event::Line(line) => LogEvent::Line(line),
            Event::Dropped(dropped) => LogEvent::Dropped(dropped),
            Event::Node(node) => LogEvent::Node(node),
        }
    }
}
