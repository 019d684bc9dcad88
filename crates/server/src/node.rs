//! Implements the service `Node`, for requests between nodes. Snapshots are passed to the replication crate unchanged. Commands and queries
//! run on this node or fail. They are never forwarded, since the sender has already chosen this node.

use std::sync::Arc;

use cirrus_proto::internal::v1::node_server::Node;
use cirrus_proto::internal::v1::{
    DescribeReplicaRequest, DescribeReplicaResponse, ExecuteRequest, ExecuteResponse, FollowLocalLogsResponse,
    GreetRequest, GreetResponse, Greeting, HashReplicaRequest, HashReplicaResponse, InstallSnapshotResponse,
    JoinRequest, JoinResponse, SnapshotChunk, execute_request, execute_response,
};
use cirrus_proto::v1::FollowLogsRequest;
use cirrus_proto::{Failure, Reason};
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;

use crate::edge::{Arrival, Edge, Outlet};
use crate::observation::Rpc;
use crate::places::Origin;
use crate::security::certified_node;
use crate::traces;

/// Serves requests from other nodes.
pub(crate) struct NodeService {
    edge: Arc<Edge>,
    execute: Rpc,
    join: Rpc,
    hash_replica: Rpc,
}

impl NodeService {
    pub(crate) fn new(edge: Arc<Edge>) -> Self {
        NodeService {
            edge,
            execute: Rpc::new("Node/Execute"),
            join: Rpc::new("Node/Join"),
            hash_replica: Rpc::new("Node/HashReplica"),
        }
    }

    async fn run(
        &self,
        request: Request<ExecuteRequest>,
        started: tokio::time::Instant,
    ) -> Result<ExecuteResponse, Failure> {
        let (metadata, extensions, ExecuteRequest { shard_id, kind }) = request.into_parts();
        let deadline = self.edge.deadlines.deadline(started, &metadata)?;
        let node = &self.edge.node;
        let (kind, applied_index) = match kind {
            Some(execute_request::Kind::Command(command)) => {
                // The sender has validated the command with its own limits, but this node's limits may be different.
                cirrus_engine::validate(&command, &self.edge.node.cluster().limits())?;
                node.forwarded_commands().check_forwarded(shard_id, &command).await?;
                let executed = node.router().command(shard_id, command, deadline, false).await?.value;
                (execute_response::Kind::Reply(executed.reply), executed.applied_index)
            }
            Some(execute_request::Kind::Query(query)) => {
                let origin = extensions.get::<Origin>().cloned();
                // `deadline_stated` is true, because the forwarding node has passed on the original deadline.
                let outlet = origin.map(|origin| Outlet { origin, deadline_stated: true, admitted: false });
                let arrival = Arrival { caller: Default::default(), deadline, forwarded: true, outlet };
                let routed = self.edge.read(shard_id, &query, &arrival).await?;
                (execute_response::Kind::Result(routed.value), 0)
            }
            Some(execute_request::Kind::ListRunningCalls(_)) => {
                (execute_response::Kind::ListRunningCalls(node.calls().local_running_calls()), 0)
            }
            Some(execute_request::Kind::KillCall(request)) => {
                (execute_response::Kind::KillCall(node.calls().kill_call(request, deadline, false).await?), 0)
            }
            Some(execute_request::Kind::History(request)) => {
                // Boxed, since the future of every forwarded request would otherwise be as large as this one.
                (
                    execute_response::Kind::History(
                        Box::pin(node.reader().answer_history(shard_id, request, deadline)).await?,
                    ),
                    0,
                )
            }
            Some(execute_request::Kind::Recovery(request)) => (
                execute_response::Kind::Recovery(
                    Box::pin(node.recovery_peers().answer_recovery(shard_id, request, deadline)).await?,
                ),
                0,
            ),
            Some(execute_request::Kind::Archiving(request)) => {
                (execute_response::Kind::Archiving(node.archivers().describe_archiving(request)), 0)
            }
            Some(execute_request::Kind::Security(request)) => (
                execute_response::Kind::Security(
                    Box::pin(node.security().peers().answer_security(request, deadline)).await?,
                ),
                0,
            ),
            None => return Err(Failure::invalid_field("kind", "one must be set")),
        };
        Ok(ExecuteResponse { kind: Some(kind), applied_index })
    }
}

/// Checks that a node with a certificate greets as itself.
fn check_sender(extensions: &http::Extensions, greeting: Option<&Greeting>) -> Result<(), Failure> {
    let stated_id = greeting.and_then(|greeting| greeting.node.as_ref()).map_or(0, |node| node.node_id);
    match certified_node(extensions).filter(|certified_id| *certified_id != stated_id) {
        None => Ok(()),
        Some(id) => Err(Failure::new(
            Reason::PermissionDenied,
            format!("node {stated_id} greets with the certificate of node {id}"),
        )),
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    type FollowLocalLogsStream = BoxStream<'static, Result<FollowLocalLogsResponse, Status>>;

    async fn follow_local_logs(
        &self,
        request: Request<FollowLogsRequest>,
    ) -> Result<Response<Self::FollowLocalLogsStream>, Status> {
        let messages = self.edge.node.calls().follow_local_logs(&request.into_inner())?;
        Ok(Response::new(messages.map_err(Status::from).boxed()))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<InstallSnapshotResponse>, Status> {
        let certified_id = certified_node(request.extensions());
        self.edge.node.replication().serve_snapshot(request.into_inner(), certified_id).await.map(Response::new)
    }

    async fn execute(&self, request: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        let observation = self.execute.begin();
        let span = traces::rpc_span(self.execute.name(), request.metadata());
        let outcome = self.run(request, observation.started()).instrument(span.clone()).await;
        traces::record(&span, &outcome);
        observation.answer(crate::edge::code_of(&outcome));
        Ok(Response::new(outcome?))
    }

    async fn greet(&self, request: Request<GreetRequest>) -> Result<Response<GreetResponse>, Status> {
        check_sender(request.extensions(), request.get_ref().from.as_ref())?;
        Ok(Response::new(self.edge.node.membership().greet(request.into_inner()).await?))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        check_sender(request.extensions(), request.get_ref().from.as_ref())?;
        let observation = self.join.begin();
        let outcome = self.edge.node.registrar().join(request.into_inner()).await;
        observation.answer(crate::edge::code_of(&outcome));
        Ok(Response::new(outcome?))
    }

    async fn describe_replica(
        &self,
        request: Request<DescribeReplicaRequest>,
    ) -> Result<Response<DescribeReplicaResponse>, Status> {
        Ok(Response::new(self.edge.node.verifier().local_replica(request.into_inner().shard_id)))
    }

    // This node sets no deadline, since hashing takes as long as reading the whole replica. Hashing stops when the caller disconnects.
    async fn hash_replica(
        &self,
        request: Request<HashReplicaRequest>,
    ) -> Result<Response<HashReplicaResponse>, Status> {
        let observation = self.hash_replica.begin();
        let outcome = self.edge.node.verifier().hash_replica(request.into_inner()).await;
        observation.answer(crate::edge::code_of(&outcome));
        Ok(Response::new(outcome?))
    }
}
