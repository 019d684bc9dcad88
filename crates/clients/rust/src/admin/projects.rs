//! Projects and their releases.

use cirrus_proto::v1::{
    DeployRequest, GetShadowRequest, GetShadowResponse, ListReleasesRequest, ListReleasesResponse,
    PromoteRequest, ReleaseReport, RollbackRequest, StopShadowRequest,
};

use super::Admin;
use crate::ClientError;

impl Admin<'_> {
    /// Checks a project, and applies it as one release. The checks may take up to a minute, so use
    /// a client with such a timeout.
    ///
    /// A check that fails is no error: look at the report's outcome.
    ///
    /// # Errors
    /// INVALID_FIELD; PERMISSION_DENIED; CHANGE_REFUSED if another change came first.
    pub async fn deploy(&self, request: DeployRequest) -> Result<ReleaseReport, ClientError> {
        Ok(self.raw.send(request).await?.report.unwrap_or_default())
    }

    /// Makes a project's canary run for all users, or for another share of them. Reports and fails
    /// like [`Self::deploy`].
    pub async fn promote(&self, request: PromoteRequest) -> Result<ReleaseReport, ClientError> {
        Ok(self.raw.send(request).await?.report.unwrap_or_default())
    }

    /// Restores what a project's current release has replaced, if its schemas allow that. Reports
    /// and fails like [`Self::deploy`].
    pub async fn rollback(&self, request: RollbackRequest) -> Result<ReleaseReport, ClientError> {
        Ok(self.raw.send(request).await?.report.unwrap_or_default())
    }

    /// Returns a project's latest shadow, if it has one, with what all nodes have found so far.
    /// The report has a verdict if the shadow was started with `wanted_calls`.
    pub async fn get_shadow(
        &self,
        project: impl Into<String>,
    ) -> Result<GetShadowResponse, ClientError> {
        let project = project.into();
        self.raw.send(GetShadowRequest { project }).await
    }

    /// Ends the shadow with this id, if it still runs. Its report stays.
    pub async fn stop_shadow(
        &self,
        project: impl Into<String>,
        shadow_id: u64,
    ) -> Result<(), ClientError> {
        let project = project.into();
        self.raw
            .send(StopShadowRequest { project, shadow_id })
            .await?;
        Ok(())
    }

    /// Returns the names of all projects, and the last 16 releases of this one, if it exists.
    pub async fn list_releases(
        &self,
        project: impl Into<String>,
    ) -> Result<ListReleasesResponse, ClientError> {
        let project = project.into();
        self.raw.send(ListReleasesRequest { project }).await
    }
}
