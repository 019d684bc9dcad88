//! Implements the service `Node`, for requests between nodes. Snapshots are passed to the
//! replication crate unchanged. Commands and queries run on this node or fail. They are never
//! forwarded, since the sender has already chosen this node.

use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::trace::{self, TraceParent};
use cirrus_gateway::{Deadlines, Gateway, MethodMetrics, Origin};
use cirrus_grpc::timeout;
use cirrus_listener::RequestInfo;
use cirrus_proto::internal::v1::node_server::{Node, NodeServer};
use cirrus_proto::internal::v1::{
    DescribeReplicaRequest, DescribeReplicaResponse, ExecuteRequest, ExecuteResponse,
    FollowLocalLogsResponse, GreetRequest, GreetResponse, Greeting, HashReplicaRequest,
    HashReplicaResponse, InstallSnapshotResponse, JoinRequest, JoinResponse, RequestBatch,
    SnapshotChunk, execute_request, execute_response,
};
use cirrus_proto::v1::FollowLogsRequest;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_routing::RequestReceiver;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;

use super::streams::{self, StreamHandler};
use crate::node::{ClusterNode, Services};

static EXECUTE: MethodMetrics = MethodMetrics::new("Node/Execute");
static JOIN: MethodMetrics = MethodMetrics::new("Node/Join");
static HASH_REPLICA: MethodMetrics = MethodMetrics::new("Node/HashReplica");

/// Requests from other nodes are never forwarded, since the sender has already chosen this node.
const MAY_FORWARD: bool = false;

/// Returns the service for other nodes.
pub(crate) fn service(
    node: &Arc<ClusterNode>,
    services: &Arc<dyn Services>,
    gateway: &Arc<Gateway>,
    deadlines: Deadlines,
) -> Routes {
    let service = NodeServer::new(NodeService {
        node: node.clone(),
        services: services.clone(),
        gateway: gateway.clone(),
        deadlines,
    });
    Routes::new(service.max_decoding_message_size(cirrus_replication::MESSAGE_BYTES_MAX))
}

#[derive(Clone)]
pub(super) struct NodeService {
    node: Arc<ClusterNode>,
    services: Arc<dyn Services>,
    pub(super) gateway: Arc<Gateway>,
    deadlines: Deadlines,
}

/// What a request brings with it, in the headers of its own call or in the fields of a stream.
pub(super) struct PeerRequestHead<'a> {
    pub(super) timeout: Option<Duration>,
    pub(super) trace: Option<TraceParent>,
    /// Where the bytes of its answer count; `None` in a simulation.
    pub(super) origin: Option<&'a Origin>,
}

impl NodeService {
    /// Runs another node's request here, and measures and traces it.
    pub(super) async fn serve(
        &self,
        head: PeerRequestHead<'_>,
        request: ExecuteRequest,
    ) -> Result<ExecuteResponse, Failure> {
        let observation = EXECUTE.begin();
        let span = trace::span(EXECUTE.name(), head.trace);
        let deadline = self.deadlines.deadline(observation.started(), head.timeout);

        let outcome = self
            .run(request, head.origin, deadline)
            .instrument(span.clone())
            .await;
        trace::record(&span, &outcome);
        observation.answer(&outcome);
        outcome
    }

    async fn run(
        &self,
        request: ExecuteRequest,
        origin: Option<&Origin>,
        deadline: Instant,
    ) -> Result<ExecuteResponse, Failure> {
        let memory = self.gateway.reserve_forwarded(&request)?;
        let ExecuteRequest { shard_id, kind } = request;
        let node = &self.node;
        let kind = match kind {
            Some(execute_request::Kind::Command(command)) => {
                // The gateway does not count this request, but a client waits for its answer.
                let _until_answered = self.gateway.drain().hold();

                // The sender has validated the command with its own limits, but this node's limits
                // may be different.
                cirrus_kv::validate(&command, &self.node.cluster().limits())?;
                node.control()
                    .forwarded_commands
                    .check_forwarded(shard_id, &command)
                    .await?;
                let is_from_client = matches!(command.principal(), Principal::Client(_));
                let command = Arc::new(command);
                memory.extend_to(&command);
                let executed = node
                    .router()
                    .command_inline(shard_id, command, deadline, MAY_FORWARD)
                    .await?
                    .value;

                // A shard can produce large replies faster than the other node takes them.
                let reply_bytes = || executed.reply.encoded_len();
                if is_from_client
                    && let Some(origin) = origin
                    && let Some(failure) = origin.answers.dropped_for_peer(reply_bytes)
                {
                    return Err(failure);
                }
                return Ok(ExecuteResponse {
                    kind: Some(execute_response::Kind::Reply(executed.reply)),
                    applied_index: executed.applied_index,
                });
            }
            Some(execute_request::Kind::Query(query)) => {
                let _until_answered = self.gateway.drain().hold();
                let mut routed = node
                    .router()
                    .query_inline(shard_id, &query, deadline, MAY_FORWARD)
                    .await?;

                // If the memory budget for unsent answers has no room for this one, free the
                // answer, wait until there is room, and then run the query again.
                if let Some(origin) = origin
                    && origin.lacks_room_for(|| routed.value.encoded_len())
                {
                    drop(routed);
                    // Boxed, since the future of every forwarded request would otherwise be larger.
                    let _room = Box::pin(origin.room_by(deadline)).await?;
                    routed = node
                        .router()
                        .query(shard_id, &query, deadline, MAY_FORWARD)
                        .await?;
                }
                execute_response::Kind::Result(routed.value)
            }
            Some(execute_request::Kind::ListCallErrors(request)) => {
                let errors = node.evaluators().call_errors(&request.library);
                execute_response::Kind::ListCallErrors(errors)
            }
            Some(execute_request::Kind::ListRunningCalls(_)) => {
                execute_response::Kind::ListRunningCalls(node.control().calls.local_running_calls())
            }
            Some(execute_request::Kind::Top(request)) => {
                let report = node.control().top.watch_node(request, deadline).await?;
                execute_response::Kind::Top(Box::new(report))
            }
            Some(execute_request::Kind::KillActivity(request)) => {
                let response = node
                    .control()
                    .top
                    .kill(request, deadline, MAY_FORWARD)
                    .await?;
                execute_response::Kind::KillActivity(response)
            }
            Some(execute_request::Kind::History(request)) => {
                // Boxed, since the future of every forwarded request would otherwise be as large as
                // this one.
                let response =
                    Box::pin(node.path.reader.answer_history(shard_id, request, deadline)).await?;
                execute_response::Kind::History(response)
            }
            Some(execute_request::Kind::Incidents(list)) => {
                execute_response::Kind::Incidents(node.control().backstop.answer_exchange(list))
            }
            Some(other) => {
                let drain = self.gateway.drain();
                let answering = self.services.answer_peer(drain, shard_id, other, deadline);
                return Ok(ExecuteResponse {
                    kind: answering.await?,
                    applied_index: 0,
                });
            }
            None => return Err(Failure::unknown_kind()),
        };

        // Only the answer to a command has an index.
        Ok(ExecuteResponse {
            kind: Some(kind),
            applied_index: 0,
        })
    }
}

/// Returns the node id in the TLS certificate of a request's sender. Returns `None` if the sender
/// has presented no node certificate.
fn certified_node(extensions: &http::Extensions) -> Option<u64> {
    extensions
        .get::<RequestInfo>()?
        .connection
        .as_ref()?
        .certificate()?
        .node_id()
}

/// Checks that the node id in a greeting is the one in the sender's certificate, so that no node
/// can impersonate another. Senders without a node certificate are not checked here.
fn check_sender(extensions: &http::Extensions, greeting: Option<&Greeting>) -> Result<(), Failure> {
    let Some(certified_id) = certified_node(extensions) else {
        return Ok(());
    };

    // Node ids count from 1, so 0 stands for a greeting that names no node.
    let stated_id = greeting
        .and_then(|greeting| greeting.node.as_ref())
        .map_or(0, |node| node.node_id);
    if stated_id != certified_id {
        let problem = format!(
            "the peer claims to be node {stated_id}, but has the certificate of node \
             {certified_id}; start each node with its own certificate"
        );
        return Err(Failure::new(Reason::PermissionDenied, problem));
    }
    Ok(())
}

type LogStream = BoxStream<'static, Result<FollowLocalLogsResponse, Status>>;
type ResponseStream = RequestReceiver<Streaming<RequestBatch>, StreamHandler>;

/// Implements a method of [`Node`] with the inherent method of the same name.
///
/// `async_trait` would box the future under the bound `'s: 'f`, where the compiler needs seconds to
/// prove it `Send`. An inner function does not inherit that bound.
macro_rules! delegate {
    ($method:ident, $request:ty, $response:ty) => {
        fn $method<'s: 'f, 'f>(
            &'s self,
            request: Request<$request>,
        ) -> BoxFuture<'f, Result<Response<$response>, Status>> {
            fn boxed(
                service: &NodeService,
                request: Request<$request>,
            ) -> BoxFuture<'_, Result<Response<$response>, Status>> {
                Box::pin(service.$method(request))
            }
            boxed(self, request)
        }
    };
}

impl Node for NodeService {
    type FollowLocalLogsStream = LogStream;
    type ExecuteStreamStream = ResponseStream;

    delegate!(follow_local_logs, FollowLogsRequest, LogStream);
    delegate!(
        install_snapshot,
        Streaming<SnapshotChunk>,
        InstallSnapshotResponse
    );
    delegate!(execute, ExecuteRequest, ExecuteResponse);
    delegate!(execute_stream, Streaming<RequestBatch>, ResponseStream);
    delegate!(greet, GreetRequest, GreetResponse);
    delegate!(join, JoinRequest, JoinResponse);
    delegate!(
        describe_replica,
        DescribeReplicaRequest,
        DescribeReplicaResponse
    );
    delegate!(hash_replica, HashReplicaRequest, HashReplicaResponse);
}

impl NodeService {
    async fn follow_local_logs(
        &self,
        request: Request<FollowLogsRequest>,
    ) -> Result<Response<LogStream>, Status> {
        let messages = self
            .node
            .control()
            .calls
            .follow_local_logs(&request.into_inner())?;
        Ok(Response::new(messages.map_err(Status::from).boxed()))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<InstallSnapshotResponse>, Status> {
        let certified_id = certified_node(request.extensions());
        self.node
            .replication()
            .serve_snapshot(request.into_inner(), certified_id)
            .await
            .map(Response::new)
    }

    async fn execute(
        &self,
        request: Request<ExecuteRequest>,
    ) -> Result<Response<ExecuteResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let origin = extensions
            .get::<RequestInfo>()
            .and_then(RequestInfo::origin);
        let head = PeerRequestHead {
            timeout: timeout::of(metadata.as_ref())?,
            trace: TraceParent::read(|name| metadata.get(name)?.to_str().ok()),
            origin: origin.as_ref(),
        };
        Ok(Response::new(self.serve(head, request).await?))
    }

    async fn execute_stream(
        &self,
        request: Request<Streaming<RequestBatch>>,
    ) -> Result<Response<ResponseStream>, Status> {
        Ok(Response::new(streams::open(self.clone(), request)?))
    }

    async fn greet(
        &self,
        request: Request<GreetRequest>,
    ) -> Result<Response<GreetResponse>, Status> {
        check_sender(request.extensions(), request.get_ref().from.as_ref())?;
        Ok(Response::new(
            self.node
                .control()
                .membership
                .greet(request.into_inner())
                .await?,
        ))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        check_sender(request.extensions(), request.get_ref().from.as_ref())?;
        let observation = JOIN.begin();
        let outcome = self
            .node
            .control()
            .registrar
            .join(request.into_inner())
            .await;
        observation.answer(&outcome);
        Ok(Response::new(outcome?))
    }

    async fn describe_replica(
        &self,
        request: Request<DescribeReplicaRequest>,
    ) -> Result<Response<DescribeReplicaResponse>, Status> {
        Ok(Response::new(
            self.node
                .control()
                .verifier
                .local_replica(request.into_inner().shard_id),
        ))
    }

    // This node sets no deadline, since hashing takes as long as reading the whole replica. Hashing
    // stops when the caller disconnects.
    async fn hash_replica(
        &self,
        request: Request<HashReplicaRequest>,
    ) -> Result<Response<HashReplicaResponse>, Status> {
        let observation = HASH_REPLICA.begin();
        let outcome = self
            .node
            .control()
            .verifier
            .hash_replica(request.into_inner())
            .await;
        observation.answer(&outcome);
        Ok(Response::new(outcome?))
    }
}
