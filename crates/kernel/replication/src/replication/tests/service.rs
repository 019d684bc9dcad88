//! Implements the calls between nodes that these tests need.

use std::sync::Arc;

use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::node_server::Node as NodeRpc;
use cirrus_proto::v1::FollowLogsRequest;
use tonic::{Request, Response, Status, Streaming};

use super::Replication;

/// Accepts the snapshots that peers send to a node.
pub(super) struct NodeService(pub(super) Arc<Replication>);

#[tonic::async_trait]
impl NodeRpc for NodeService {
    type FollowLocalLogsStream =
        futures::stream::Empty<Result<pb::FollowLocalLogsResponse, Status>>;
    type ExecuteStreamStream = futures::stream::Empty<Result<pb::ResponseBatch, Status>>;

    async fn follow_local_logs(
        &self,
        _: Request<FollowLogsRequest>,
    ) -> Result<Response<Self::FollowLocalLogsStream>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::InstallSnapshotResponse>, Status> {
        self.0
            .serve_snapshot(request.into_inner(), None)
            .await
            .map(Response::new)
    }

    async fn execute(
        &self,
        _: Request<pb::ExecuteRequest>,
    ) -> Result<Response<pb::ExecuteResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn execute_stream(
        &self,
        _: Request<Streaming<pb::RequestBatch>>,
    ) -> Result<Response<Self::ExecuteStreamStream>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn greet(
        &self,
        _: Request<pb::GreetRequest>,
    ) -> Result<Response<pb::GreetResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn join(
        &self,
        _: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn describe_replica(
        &self,
        _: Request<pb::DescribeReplicaRequest>,
    ) -> Result<Response<pb::DescribeReplicaResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }

    async fn hash_replica(
        &self,
        _: Request<pb::HashReplicaRequest>,
    ) -> Result<Response<pb::HashReplicaResponse>, Status> {
        Err(Status::unimplemented("not asked in these tests"))
    }
}
