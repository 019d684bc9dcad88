//! Lists the running and failed calls of all nodes. `logs` streams their lines.

mod logs;

use std::sync::Arc;

use cirrus_evaluator::ErrorGroups;
use cirrus_proto::internal::v1::execute_request;
use cirrus_proto::v1::{
    ListCallErrorsRequest, ListCallErrorsResponse, ListRunningCallsRequest,
    ListRunningCallsResponse,
};
use futures::future::ok;
use tokio::time::Instant;

use crate::RequestPath;

/// Serves the requests about procedure calls that concern all nodes.
pub struct Calls {
    path: RequestPath,
}

impl Calls {
    /// Creates the service, which asks the other nodes for their share of each answer.
    pub fn new(path: &RequestPath) -> Arc<Self> {
        Arc::new(Calls { path: path.clone() })
    }

    /// Returns the calls running on this node, and its suspended procedures.
    pub fn local_running_calls(&self) -> ListRunningCallsResponse {
        let calls = match self.path.router.shard_map() {
            Ok(map) => self.path.evaluators.running(&map),
            // A node outside a cluster runs no calls.
            Err(_) => Vec::new(),
        };
        ListRunningCallsResponse {
            calls,
            unreachable_node_ids: Vec::new(),
            suspended: self.path.evaluators.suspended(),
        }
    }

    /// Returns the running calls, longest-running first, and the suspended procedures of all nodes
    /// that answer before the deadline.
    pub async fn list_running_calls(&self, deadline: Instant) -> ListRunningCallsResponse {
        let question = execute_request::Kind::ListRunningCalls(ListRunningCallsRequest {});
        let local = self.local_running_calls();
        let answers = self.path.ask_members(&question, ok(local), deadline).await;

        let mut all = ListRunningCallsResponse {
            unreachable_node_ids: answers.failures.into_keys().collect(),
            ..ListRunningCallsResponse::default()
        };
        for response in answers.responses.into_values() {
            all.calls.extend(response.calls);
            all.suspended.extend(response.suspended);
        }

        all.calls
            .sort_by_key(|call| std::cmp::Reverse(call.running_us));
        // A stable sort keeps the entries for one procedure in the order of their nodes.
        all.suspended.sort_by(|a, b| a.procedure.cmp(&b.procedure));
        all
    }

    /// Returns the failed calls of all nodes that answer before the deadline.
    pub async fn list_call_errors(
        &self,
        request: &ListCallErrorsRequest,
        deadline: Instant,
    ) -> ListCallErrorsResponse {
        let question = execute_request::Kind::ListCallErrors(request.clone());
        let local = self.path.evaluators.call_errors(&request.library);
        let answers = self.path.ask_members(&question, ok(local), deadline).await;

        let mut merged = ErrorGroups::default();
        for response in answers.responses.into_values() {
            for group in response.groups {
                merged.merge(group);
            }
        }
        ListCallErrorsResponse {
            unreachable_node_ids: answers.failures.into_keys().collect(),
            ..merged.list(&request.library)
        }
    }
}
