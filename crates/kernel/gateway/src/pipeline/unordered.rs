//! A pipeline's calls and SQL requests. They may be slow, so they keep no order, and the pipeline
//! goes on without waiting for them.
//!
//! The gateway serves each like a request that has arrived by itself, with the same rights, limits,
//! forwarding and errors. Each runs in a task, since a stream is not polled while its client does
//! not read. The request would then keep its permits, and its answer would wait uncounted.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cirrus_proto::Failure;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{CallRequest, PipelineResponse, SqlExecuteRequest, SqlQueryRequest};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use prost::Message as _;
use tokio::task::JoinSet;

use super::translate::response_of_failure;
use crate::context::RequestHead;
use crate::gateway::Gateway;
use crate::memory::answers::Unread;
use crate::memory::requests::RequestPermit;

/// A request that runs the client's code.
pub(super) enum UnorderedRequest {
    Call(CallRequest),
    SqlExecute(SqlExecuteRequest),
    SqlQuery(SqlQueryRequest),
}

impl UnorderedRequest {
    pub(super) fn encoded_len(&self) -> usize {
        match self {
            UnorderedRequest::Call(call) => call.encoded_len(),
            UnorderedRequest::SqlExecute(sql) => sql.encoded_len(),
            UnorderedRequest::SqlQuery(sql) => sql.encoded_len(),
        }
    }
}

/// The response to an unordered request.
pub(super) struct Served {
    pub(super) response: Response,
    /// Counts a large response towards its connection's limit, until the stream takes it.
    pub(super) _unread: Option<Unread>,
}

/// Serves one pipeline's unordered requests.
pub(crate) struct UnorderedServer {
    gateway: Arc<Gateway>,
    /// What all of the requests have in common.
    head: RequestHead,
}

impl UnorderedServer {
    /// `head` is that of the stream.
    pub(crate) fn new(gateway: &Arc<Gateway>, head: &RequestHead) -> UnorderedServer {
        UnorderedServer {
            gateway: gateway.clone(),
            head: RequestHead {
                // The stream's timeout is for its whole life. Each request gets the default one.
                timeout: None,
                ..head.clone()
            },
        }
    }

    /// Returns the future that serves a request. `memory` counts the request until it has ended.
    pub(super) fn serve(
        &self,
        request: UnorderedRequest,
        memory: RequestPermit,
    ) -> BoxFuture<'static, Served> {
        let gateway = self.gateway.clone();
        let origin = self.head.origin.clone();
        let head = RequestHead {
            memory,
            ..self.head.clone()
        };

        Box::pin(async move {
            let outcome = match request {
                UnorderedRequest::Call(call) => {
                    let routed = gateway.serve(head, call).await;
                    routed.map(|routed| Response::Call(Box::new(routed.value)))
                }
                UnorderedRequest::SqlExecute(sql) => {
                    gateway.call(head, sql).await.map(Response::SqlExecute)
                }
                UnorderedRequest::SqlQuery(sql) => {
                    gateway.call(head, sql).await.map(Response::SqlQuery)
                }
            };

            let response = outcome.unwrap_or_else(response_of_failure);
            let _unread = origin.and_then(|origin| origin.count_unread(response.encoded_len()));
            Served { response, _unread }
        })
    }
}

/// A pipeline's unordered requests, from their start until the stream takes their answers. Dropping
/// this cancels them.
#[derive(Default)]
pub(super) struct UnorderedRequests {
    tasks: JoinSet<Finished>,
    request_bytes: usize,
}

struct Finished {
    id: u64,
    request_bytes: usize,
    served: Served,
}

impl UnorderedRequests {
    /// Starts the request with the client's `id`.
    pub(super) fn start(
        &mut self,
        id: u64,
        request_bytes: usize,
        mut serving: BoxFuture<'static, Served>,
    ) {
        // With this first poll, the request takes its caller's share of this node, or queues for
        // it, before the next one is read. So the pipeline sees when to stop reading.
        let served_at_once = serving.as_mut().now_or_never();

        self.request_bytes += request_bytes;
        self.tasks.spawn(async move {
            let served = match served_at_once {
                Some(served) => served,
                None => serving.await,
            };
            Finished {
                id,
                request_bytes,
                served,
            }
        });
    }

    /// Waits for the next answer, forever if there is no request. Fails if a request has panicked,
    /// which must end the stream, since that request gets no answer.
    pub(super) fn poll_answer(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<PipelineResponse, Failure>> {
        // Polling takes a lock, which a stream with only requests for keys should not pay for.
        if self.tasks.is_empty() {
            return Poll::Pending;
        }
        let joined = ready!(self.tasks.poll_join_next(context));
        let finished = joined.expect("invariant: the set has a task")?;

        self.request_bytes -= finished.request_bytes;
        Poll::Ready(Ok(PipelineResponse {
            id: finished.id,
            response: Some(finished.served.response),
        }))
    }

    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }

    /// Returns the total size of the requests, as they were encoded.
    pub(super) fn request_bytes(&self) -> usize {
        self.request_bytes
    }
}
