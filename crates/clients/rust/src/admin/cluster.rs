//! Requests for the cluster's status, and requests that change its nodes and settings.

use cirrus_proto::v1::{
    self, StatusRequest, StatusResponse, StatusScope, VerifyOutcome, VerifyRequest, VerifyResponse,
};

use super::Admin;
use crate::ClientError;

impl Admin<'_> {
    /// Returns the cluster's status as some node sees it.
    pub async fn status(self) -> Result<StatusResponse, ClientError> {
        self.raw.send(StatusRequest::default()).await
    }

    /// Returns the cluster's status as the node at `address` sees it. Makes only one attempt.
    pub async fn status_of(self, address: &str) -> Result<StatusResponse, ClientError> {
        self.status_in(address, StatusScope::Unspecified).await
    }

    /// Like [`Admin::status_of`], with as much detail as the scope asks for.
    pub async fn status_in(
        self,
        address: &str,
        scope: StatusScope,
    ) -> Result<StatusResponse, ClientError> {
        self.send_once(address, StatusRequest::from(scope)).await
    }

    /// Makes the node at `address` restart with its installed program, unless the answer lists
    /// obstacles. Makes one attempt, and returns when the restart has begun.
    pub async fn restart_node(
        self,
        address: &str,
        request: v1::RestartNodeRequest,
    ) -> Result<v1::RestartNodeResponse, ClientError> {
        self.send_once(address, request).await
    }

    /// Makes the node at `address` stop, even if the cluster loses its majority. Makes one attempt,
    /// and returns when the stop has begun.
    pub async fn stop_node(
        self,
        address: &str,
        request: v1::StopNodeRequest,
    ) -> Result<v1::StopNodeResponse, ClientError> {
        self.send_once(address, request).await
    }

    /// Creates a cluster from nodes that wait for one. Changes nothing if it exists.
    pub async fn init_cluster(
        self,
        request: v1::InitClusterRequest,
    ) -> Result<v1::InitClusterResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Reserves an id for a new node.
    pub async fn add_node(
        self,
        request: v1::AddNodeRequest,
    ) -> Result<v1::AddNodeResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Begins to move all leaders and replicas off a node, or cancels that.
    pub async fn drain_node(
        self,
        request: v1::DrainNodeRequest,
    ) -> Result<v1::DrainNodeResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Begins to remove a node for good.
    pub async fn remove_node(
        self,
        request: v1::RemoveNodeRequest,
    ) -> Result<v1::RemoveNodeResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Plans splits, or cancels those that have not begun.
    pub async fn split_shards(
        self,
        request: v1::SplitShardsRequest,
    ) -> Result<v1::SplitShardsResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns the running and the coming moves.
    pub async fn get_plan(self) -> Result<v1::GetPlanResponse, ClientError> {
        self.raw.send(v1::GetPlanRequest {}).await
    }

    /// Pauses or resumes the moves.
    pub async fn pause_moves(
        self,
        request: v1::PauseMovesRequest,
    ) -> Result<v1::PauseMovesResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns the cluster's last events.
    pub async fn list_events(self) -> Result<v1::ListEventsResponse, ClientError> {
        self.raw.send(v1::ListEventsRequest {}).await
    }

    /// Returns the kept versions of the cluster's settings.
    pub async fn get_settings(self) -> Result<v1::GetSettingsResponse, ClientError> {
        self.raw.send(v1::GetSettingsRequest {}).await
    }

    /// Changes the cluster's settings.
    pub async fn change_settings(
        self,
        request: v1::ChangeSettingsRequest,
    ) -> Result<v1::ChangeSettingsResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Makes shards that have lost their majority for good go on with the surviving replicas, or
    /// only reports what that would lose.
    pub async fn recover_cluster(
        self,
        request: v1::RecoverRequest,
    ) -> Result<v1::RecoverResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Watches all nodes, and returns what is busiest, what runs, and who waits for locks. The
    /// client's timeout must be at least a second longer than the request's window.
    pub async fn top(self, request: v1::TopRequest) -> Result<v1::TopResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Kills something that [`Admin::top`] has listed. Returns false if it had already ended, or
    /// has begun to commit.
    ///
    /// # Errors
    /// `KILL_UNCERTAIN` if the request may go on, or if the kill got no answer and its retry found
    /// nothing to end.
    pub async fn kill_activity(self, id: impl Into<String>) -> Result<bool, ClientError> {
        let request = v1::KillActivityRequest { id: id.into() };
        Ok(self.raw.send(request).await?.killed)
    }

    /// Lets quarantined code run again. The incident's id is in the status, and in the metadata
    /// `incident` of the error QUARANTINED.
    pub async fn lift_quarantine(
        self,
        incident_id: impl Into<String>,
    ) -> Result<v1::LiftQuarantineResponse, ClientError> {
        self.raw
            .send(v1::LiftQuarantineRequest {
                incident_id: incident_id.into(),
            })
            .await
    }

    /// Raises the feature level, after which older versions cannot return.
    pub async fn finalize_upgrade(self) -> Result<v1::FinalizeUpgradeResponse, ClientError> {
        self.raw.send(v1::FinalizeUpgradeRequest {}).await
    }

    /// Compares the replicas of each shard, and calls `found` with each result as soon as it is
    /// known. The client's timeout applies to the time between two messages, and not to the whole
    /// comparison. The node sends several messages per second. If the node is lost, the caller must
    /// start again.
    pub async fn verify(
        self,
        request: VerifyRequest,
        mut found: impl FnMut(VerifyResponse),
    ) -> Result<(), ClientError> {
        self.raw
            .run_job(&request, |shard| {
                if shard.outcome() != VerifyOutcome::UnderWay {
                    found(shard);
                }
            })
            .await
    }
}
