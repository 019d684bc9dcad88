//! Opens streams that any node can serve, and on which the node shows regularly that it is alive.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::Rpc;
use tokio::time::timeout;
use tonic::{Request, Streaming};

use crate::ClientError;
use crate::raw::{RawClient, Retry};
use crate::transport::attempt::open_stream;
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::Route;

impl RawClient {
    /// Makes attempts, each with the time that is left, until one succeeds or none may follow.
    /// Returns the node on which it has succeeded, and its result.
    pub(crate) async fn on_some_node<T, F: Future<Output = Result<T, AttemptError>>>(
        &self,
        retry: &mut Retry,
        route: Route<'_>,
        attempt: impl Fn(Arc<Node>, Duration) -> F,
    ) -> Result<(Arc<Node>, T), ClientError> {
        let mut node = self.router().choose(route, None);
        loop {
            match attempt(Arc::clone(&node), retry.time_left()).await {
                Ok(result) => return Ok((node, result)),
                Err(cause) => node = self.recover(retry, route, &node, cause).await?,
            }
        }
    }

    /// Finds a node that serves a stream.
    pub(crate) async fn open_anywhere<R: Rpc>(
        &self,
        retry: &mut Retry,
        request: &R,
    ) -> Result<(Arc<Node>, Streaming<R::Response>), ClientError> {
        let limit = self.timeout();
        let attempt = |node: Arc<Node>, time_left: Duration| async move {
            let opening = open_stream(&node, limit, Request::new(request.clone()));
            timeout(time_left, opening)
                .await
                .unwrap_or(Err(AttemptError::TimedOut(limit)))
        };
        self.on_some_node(retry, Route::Any, attempt).await
    }

    /// Runs a long job on some node, and calls `received` with each message. The client's timeout
    /// applies to the time between two messages.
    pub(crate) async fn run_job<R: Rpc>(
        &self,
        request: &R,
        mut received: impl FnMut(R::Response),
    ) -> Result<(), ClientError> {
        let mut retry = self.retry_for_read();
        let (node, mut messages) = self.open_anywhere(&mut retry, request).await?;
        loop {
            match next_in_time(&mut messages, self.timeout()).await {
                Ok(Some(message)) => received(message),
                Ok(None) => return Ok(()),
                Err(cause) => return Err(cause.into_error(node.address(), false)),
            }
        }
    }
}

/// Waits for the next message of a stream that is never silent for as long as `limit`.
pub(crate) async fn next_in_time<M>(
    messages: &mut Streaming<M>,
    limit: Duration,
) -> Result<Option<M>, AttemptError> {
    match timeout(limit, messages.message()).await {
        Ok(message) => Ok(message?),
        Err(_) => Err(AttemptError::TimedOut(limit)),
    }
}
