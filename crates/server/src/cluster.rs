//! Implements the service `Cluster`.

use std::sync::Arc;

use cirrus_cluster::Routed;
use cirrus_proto::Failure;
use cirrus_proto::v1::cluster_server::Cluster;
use cirrus_proto::v1::{self, StatusRequest, StatusResponse, VerifyRequest, VerifyResponse};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::edge::{Arrival, Edge};
use crate::handlers::handlers;
use crate::verify::Verifications;

/// Reports the cluster's state, and changes its nodes and settings.
pub(crate) struct ClusterService {
    edge: Arc<Edge>,
    verifications: Verifications,
    rpcs: Rpcs,
}

handlers! {
    Cluster for ClusterService {
        type VerifyStream = ReceiverStream<Result<VerifyResponse, Status>>;

        async fn verify(&self, request: Request<VerifyRequest>) -> Result<Response<Self::VerifyStream>, Status> {
            self.edge.node.cluster().check_speaks_for_cluster()?;
            Ok(Response::new(self.verifications.start(request)?))
        }
    }

    status Status(StatusRequest) -> StatusResponse: report_status;
    add_node AddNode(v1::AddNodeRequest) -> v1::AddNodeResponse: node.placement;
    drain_node DrainNode(v1::DrainNodeRequest) -> v1::DrainNodeResponse: node.placement;
    remove_node RemoveNode(v1::RemoveNodeRequest) -> v1::RemoveNodeResponse: node.placement;
    split_shards SplitShards(v1::SplitShardsRequest) -> v1::SplitShardsResponse: node.placement;
    get_plan GetPlan(v1::GetPlanRequest) -> v1::GetPlanResponse: node.placement;
    pause_moves PauseMoves(v1::PauseMovesRequest) -> v1::PauseMovesResponse: node.placement;
    list_events ListEvents(v1::ListEventsRequest) -> v1::ListEventsResponse: node.placement;
    get_settings GetSettings(v1::GetSettingsRequest) -> v1::GetSettingsResponse: node.placement;
    change_settings ChangeSettings(v1::ChangeSettingsRequest) -> v1::ChangeSettingsResponse: node.placement;
    finalize_upgrade FinalizeUpgrade(v1::FinalizeUpgradeRequest) -> v1::FinalizeUpgradeResponse: node.placement;
    recover Recover(v1::RecoverRequest) -> v1::RecoverResponse: node.recovery;
}

impl ClusterService {
    pub(crate) fn new(edge: Arc<Edge>, verifications: Verifications) -> Self {
        ClusterService { edge, verifications, rpcs: Rpcs::new() }
    }

    async fn report_status(&self, _: Arrival, request: StatusRequest) -> Result<Routed<StatusResponse>, Failure> {
        self.edge.node.cluster().check_speaks_for_cluster()?;
        Ok(Routed::anywhere(self.edge.node.surveyor().status_in(request.scope()).await))
    }
}
