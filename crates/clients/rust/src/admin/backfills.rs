//! Backfills, which call a procedure once for each user.

use cirrus_proto::v1::{
    Backfill, BackfillFailure, BackfillOptions, BackfillState, ChangeBackfillRequest,
    ListBackfillsRequest, StartBackfillRequest,
};

use super::Admin;
use super::jobs::follow;
use crate::ClientError;

impl Admin<'_> {
    /// Starts a backfill, which the cluster then runs by itself.
    pub async fn start_backfill(
        self,
        request: StartBackfillRequest,
    ) -> Result<Backfill, ClientError> {
        Ok(self.raw.send(request).await?.backfill.unwrap_or_default())
    }

    /// Returns the latest backfills, the oldest first.
    pub async fn list_backfills(self) -> Result<Vec<Backfill>, ClientError> {
        let request = ListBackfillsRequest::default();
        Ok(self.raw.send(request).await?.backfills)
    }

    /// Returns the users for whom a backfill has failed.
    pub async fn backfill_failures(
        self,
        backfill_id: u64,
    ) -> Result<Vec<BackfillFailure>, ClientError> {
        let request = ListBackfillsRequest { backfill_id };
        Ok(self.raw.send(request).await?.failures)
    }

    /// Waits until a backfill no longer runs, and returns it. It has succeeded if its state is
    /// `Done`, and `failed` is 0. Gives up after a minute without any answer.
    pub async fn follow_backfill(
        self,
        backfill_id: u64,
        progress: impl FnMut(&Backfill),
    ) -> Result<Backfill, ClientError> {
        let look_up = || async move {
            let mut backfills = self.list_backfills().await?.into_iter();
            let found = backfills.find(|backfill| backfill.id == backfill_id);
            found.ok_or_else(|| Backfill::unknown(backfill_id).into())
        };
        let is_running = |backfill: &Backfill| backfill.state() == BackfillState::Running;
        follow(look_up, is_running, progress).await
    }

    /// Makes a stopped backfill call the users who have failed, and those whom it has not called
    /// yet. Of a running backfill, this only changes the options that are set.
    pub async fn resume_backfill(
        self,
        backfill_id: u64,
        options: BackfillOptions,
    ) -> Result<Backfill, ClientError> {
        let request = ChangeBackfillRequest {
            backfill_id,
            state: BackfillState::Running.into(),
            options: Some(options),
            request_id: None,
        };
        Ok(self.raw.send(request).await?.backfill.unwrap_or_default())
    }

    /// Ends a backfill for good. Once this has returned, no further call takes effect.
    pub async fn cancel_backfill(self, backfill_id: u64) -> Result<Backfill, ClientError> {
        let request = ChangeBackfillRequest {
            backfill_id,
            state: BackfillState::Cancelled.into(),
            ..ChangeBackfillRequest::default()
        };
        Ok(self.raw.send(request).await?.backfill.unwrap_or_default())
    }
}
