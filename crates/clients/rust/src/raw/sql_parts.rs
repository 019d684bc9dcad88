//! Streams a query's results in parts.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cirrus_proto::v1::{SqlQueryStreamRequest, SqlQueryStreamResponse};
use futures::Stream;
use futures::stream::{self, BoxStream, StreamExt as _};
use tonic::{Code, Request, Streaming};

use crate::ClientError;
use crate::raw::RawClient;
use crate::raw::streams::next_in_time;
use crate::transport::attempt::{open_stream, within};
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::user;

/// A stream of the parts of a query's results. It ends after an error. If it ends without one, the
/// results are complete.
pub struct SqlParts {
    parts: BoxStream<'static, Result<SqlQueryStreamResponse, ClientError>>,
}

impl RawClient {
    /// Runs read-only statements whose results may have any size. If the caller stops reading
    /// parts, the node waits. The client's timeout applies to each part; the node limits the time
    /// of the whole query, and how long a part may stay unread. If a node is lost before the first
    /// part, another one replaces it. If it is lost later, the stream ends with an error, since the
    /// caller already has some parts. An unread stream occupies up to 4 MiB of its connection's
    /// flow-control window of 16 MiB, which other requests of this client share.
    pub fn stream_sql(&self, request: SqlQueryStreamRequest) -> SqlParts {
        let progress = Progress {
            client: self.clone(),
            request,
            open: None,
            complete: 0,
        };
        SqlParts {
            parts: stream::try_unfold(progress, Progress::next).boxed(),
        }
    }
}

impl Stream for SqlParts {
    type Item = Result<SqlQueryStreamResponse, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.parts.poll_next_unpin(context)
    }
}

type Parts = Streaming<SqlQueryStreamResponse>;

struct Progress {
    client: RawClient,
    request: SqlQueryStreamRequest,
    open: Option<(Arc<Node>, Parts)>,
    /// Number of statements whose results are complete.
    complete: usize,
}

impl Progress {
    /// One step of the stream: returns the next part, with the state for the next step. `None` ends
    /// the stream.
    async fn next(mut self) -> Result<Option<(SqlQueryStreamResponse, Progress)>, ClientError> {
        match self.part().await? {
            Some(part) => {
                if part.last {
                    self.complete += 1;
                }
                Ok(Some((part, self)))
            }
            None if self.complete == self.request.statements.len() => Ok(None),
            None => Err(ClientError::new(
                Code::DataLoss,
                "the stream ended before the results did, so the rows are incomplete; run the \
                 query again",
            )),
        }
    }

    /// Reads the next part; `None` if the node has ended the stream. Only the first part is retried
    /// on another node.
    async fn part(&mut self) -> Result<Option<SqlQueryStreamResponse>, ClientError> {
        let Some((node, parts)) = &mut self.open else {
            return self.first_part().await;
        };
        let part = next_in_time(parts, self.client.timeout()).await;
        part.map_err(|cause| cause.into_error(node.address(), false))
    }

    /// Finds a node that can serve the stream, and returns the first part.
    async fn first_part(&mut self) -> Result<Option<SqlQueryStreamResponse>, ClientError> {
        let mut retry = self.client.retry_for_read();
        let route = user(self.request.database.as_ref());
        let attempt = |node, limit| within(limit, open(node, &self.request, limit));
        let (node, (parts, first)) = self.client.on_some_node(&mut retry, route, attempt).await?;
        self.open = Some((node, parts));
        Ok(first)
    }
}

/// Opens a stream on a node, and returns it with its first part.
async fn open(
    node: Arc<Node>,
    request: &SqlQueryStreamRequest,
    limit: Duration,
) -> Result<(Parts, Option<SqlQueryStreamResponse>), AttemptError> {
    let mut parts = open_stream(&node, limit, Request::new(request.clone())).await?;
    let first = parts.message().await?;
    Ok((parts, first))
}
