//! Lists the calls running on all nodes, and kills calls. `logs` streams their log lines.

mod logs;

use std::sync::Arc;

use cirrus_evaluator::{CallId, Evaluators};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ExecuteRequest, execute_request, execute_response};
use cirrus_proto::v1::{
    KillCallRequest, KillCallResponse, ListRunningCallsRequest, ListRunningCallsResponse,
};
use tokio::time::Instant;

use crate::peers::PeerClient;
use crate::router::Router;
use crate::view::ClusterView;

/// Serves the requests about procedure calls that concern all nodes.
pub struct Calls {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    evaluators: Arc<Evaluators>,
    peers: Arc<PeerClient>,
}

impl Calls {
    /// Creates the service, which asks the other nodes for their share of each answer.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        evaluators: &Arc<Evaluators>,
        peers: &Arc<PeerClient>,
    ) -> Arc<Self> {
        Arc::new(Calls {
            cluster: cluster.clone(),
            router: router.clone(),
            evaluators: evaluators.clone(),
            peers: peers.clone(),
        })
    }

    /// Returns the calls running on this node, and its suspended procedures.
    pub fn local_running_calls(&self) -> ListRunningCallsResponse {
        // A node outside a cluster runs no calls.
        let calls = self
            .router
            .shard_map()
            .map(|map| self.evaluators.running(&map));
        ListRunningCallsResponse {
            calls: calls.unwrap_or_default(),
            unreachable_node_ids: Vec::new(),
            suspended: self.evaluators.suspended(),
        }
    }

    /// Returns the running calls, longest-running first, and the suspended procedures of all nodes
    /// that answer before the deadline.
    pub async fn list_running_calls(&self, deadline: Instant) -> ListRunningCallsResponse {
        let asked = self
            .cluster
            .members()
            .into_iter()
            .map(|(id, node)| async move {
                if id == self.cluster.node_id() {
                    return (id, Some(self.local_running_calls()));
                }
                let kind = Some(execute_request::Kind::ListRunningCalls(
                    ListRunningCallsRequest {},
                ));
                match self
                    .peers
                    .execute(
                        &(&node).into(),
                        ExecuteRequest { shard_id: 0, kind },
                        deadline,
                    )
                    .await
                {
                    Ok(answer) => match answer.kind {
                        Some(execute_response::Kind::ListRunningCalls(response)) => {
                            (id, Some(response))
                        }
                        _ => (id, None),
                    },
                    Err(failure) => {
                        tracing::debug!(node = id, %failure, "does not say which calls it runs");
                        (id, None)
                    }
                }
            });
        let mut all = ListRunningCallsResponse::default();
        for (id, response) in futures::future::join_all(asked).await {
            match response {
                Some(response) => {
                    all.calls.extend(response.calls);
                    all.suspended.extend(response.suspended);
                }
                None => all.unreachable_node_ids.push(id),
            }
        }
        all.calls
            .sort_by_key(|call| std::cmp::Reverse(call.running_us));
        // A stable sort keeps the entries for one procedure in the order of their nodes.
        all.suspended.sort_by(|a, b| a.procedure.cmp(&b.procedure));
        all
    }

    /// Kills a call, on this node or, if `may_forward` is set, on another one. A killed call has no
    /// effects.
    ///
    /// # Errors
    /// INVALID_FIELD if the id is malformed, or names a node outside the cluster. Also the errors
    /// of the request to the other node.
    pub async fn kill_call(
        &self,
        request: KillCallRequest,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<KillCallResponse, Failure> {
        let id = CallId::parse(&request.call_id)?;
        if id.node_id() == self.cluster.node_id() {
            return Ok(KillCallResponse {
                killed: self.evaluators.kill(&id),
            });
        }
        let members = self.cluster.members();
        let Some(node) = members.get(&id.node_id()).filter(|_| may_forward) else {
            return Err(Failure::invalid_field(
                "call_id",
                format!("there is no node {}", id.node_id()),
            ));
        };
        let kind = Some(execute_request::Kind::KillCall(request));
        let answer = self
            .peers
            .execute(&node.into(), ExecuteRequest { shard_id: 0, kind }, deadline)
            .await?;
        match answer.kind {
            Some(execute_response::Kind::KillCall(response)) => Ok(response),
            other => Err(Failure::internal(format!(
                "{} answered a kill with {other:?}",
                node.address
            ))),
        }
    }
}
