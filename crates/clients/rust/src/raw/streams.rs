//! Opens streams that any node can serve, and on which the node shows regularly that it is alive.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::Rpc;
use tokio::time::{timeout, timeout_at};
use tonic::{Request, Streaming};

use crate::ClientError;
use crate::raw::RawClient;
use crate::raw::Retry;
use crate::transport::attempt::{next_message, open_stream};
use crate::transport::node::Node;
use crate::transport::policy::AttemptError;
use crate::transport::request::Route;

impl RawClient {
    /// Finds a node that serves a stream.
    pub(crate) async fn open_anywhere<R: Rpc>(
        &self,
        retry: &mut Retry,
        request: &R,
    ) -> Result<(Arc<Node>, Streaming<R::Response>), ClientError> {
        let limit = self.timeout();
        let mut node = self.router().choose(Route::Any, None);
        loop {
            let opening = open_stream(&node, limit, Request::new(request.clone()));
            let opened = match timeout_at(retry.deadline, opening).await {
                Ok(opened) => opened,
                Err(_) => Err(AttemptError::TimedOut(limit)),
            };
            match opened {
                Ok(messages) => return Ok((node, messages)),
                Err(cause) => node = self.recover(retry, Route::Any, &node, cause).await?,
            }
        }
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
    timeout(limit, next_message(messages))
        .await
        .unwrap_or(Err(AttemptError::TimedOut(limit)))
}
