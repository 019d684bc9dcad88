//! A pipeline's requests that keep no order: those that ask for it, and all calls and SQL, which
//! may be slow. The pipeline goes on without waiting for them.
//!
//! The gateway serves each like a request that has arrived by itself, with the same rights, limits,
//! forwarding and errors.

use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::v1::pipeline_request::Request;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::{Failure, Rpc};
use cirrus_routing::Routed;
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::translate::response_of_failure;
use crate::context::RequestHead;
use crate::gateway::Gateway;
use crate::memory::answers::{Origin, Unread};
use crate::memory::requests::RequestPermit;
use crate::operations::Operation;

/// A request that keeps no order.
pub(super) struct UnorderedRequest {
    pub(super) request: Request,
    /// `None` for the node's default.
    pub(super) timeout: Option<Duration>,
}

/// The response to an unordered request.
pub(super) struct Served {
    pub(super) response: Response,
    /// Empty unless the request was forwarded.
    pub(super) leader_address: String,
    /// Counts a large response towards its connection's limit, until the stream takes it.
    pub(super) _unread: Option<Unread>,
}

impl Served {
    fn new(outcome: Result<Routed<Response>, Failure>, origin: Option<Origin>) -> Served {
        let routed =
            outcome.unwrap_or_else(|failure| Routed::anywhere(response_of_failure(failure)));
        Served {
            _unread: origin.and_then(|origin| origin.count_unread(routed.value.encoded_len())),
            leader_address: routed.leader_address.unwrap_or_default(),
            response: routed.value,
        }
    }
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
            head: head.clone(),
        }
    }

    /// Returns the future that serves a request. `memory` counts the request until it has ended.
    pub(super) fn serve(
        &self,
        request: UnorderedRequest,
        memory: RequestPermit,
    ) -> BoxFuture<'static, Served> {
        let head = RequestHead {
            // The stream's timeout is for its whole life.
            timeout: request.timeout,
            memory,
            ..self.head.clone()
        };

        match request.request {
            Request::Get(get) => self.serve_operation(head, get, Response::Get),
            Request::Put(put) => self.serve_operation(head, put, Response::Put),
            Request::Delete(delete) => self.serve_operation(head, delete, Response::Delete),
            Request::Increment(increment) => {
                self.serve_operation(head, increment, Response::Increment)
            }
            Request::Batch(batch) => self.serve_operation(head, batch, Response::Batch),
            Request::Transact(transact) => self.serve_operation(head, transact, Response::Transact),
            Request::Call(call) => self.serve_operation(head, call, Response::Call),
            Request::SqlExecute(sql) => self.serve_registered(head, sql, Response::SqlExecute),
            Request::SqlQuery(sql) => self.serve_registered(head, sql, Response::SqlQuery),
        }
    }

    fn serve_operation<O: Operation + 'static>(
        &self,
        head: RequestHead,
        operation: O,
        wrap: fn(O::Response) -> Response,
    ) -> BoxFuture<'static, Served> {
        let gateway = self.gateway.clone();
        let origin = head.origin.clone();
        let serving = Gateway::serve_through(gateway, head, operation);
        Box::pin(
            serving.map(move |outcome| Served::new(outcome.map(|routed| routed.map(wrap)), origin)),
        )
    }

    fn serve_registered<R: Rpc>(
        &self,
        head: RequestHead,
        request: R,
        wrap: fn(R::Response) -> Response,
    ) -> BoxFuture<'static, Served> {
        let gateway = self.gateway.clone();
        let origin = head.origin.clone();
        Box::pin(async move {
            let outcome = gateway.call_routed(head, request).await;
            Served::new(outcome.map(|routed| routed.map(wrap)), origin)
        })
    }
}
