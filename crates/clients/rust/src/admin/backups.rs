//! Backups and restores.

use cirrus_proto::v1::{
    self, RestoreRequest, RestoreResponse, RestoreState, RestoreUsersRequest, RestoreUsersResponse,
    UserRestoreJob,
};
use tonic::Code;

use super::Admin;
use super::jobs::{FOLLOW_RETRY, FOLLOW_TIMEOUT, follow};
use crate::ClientError;

impl Admin<'_> {
    /// Begins a backup. [`Admin::backup_status`] shows its progress.
    pub async fn create_backup(
        self,
        request: v1::CreateBackupRequest,
    ) -> Result<v1::CreateBackupResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Returns where the cluster writes backups, and how far it is.
    pub async fn backup_status(self) -> Result<v1::GetBackupStatusResponse, ClientError> {
        self.raw.send(v1::GetBackupStatusRequest {}).await
    }

    /// Sets when the cluster backs itself up, and which backups it keeps.
    pub async fn schedule_backups(self, schedule: v1::BackupSchedule) -> Result<(), ClientError> {
        let request = v1::ScheduleBackupsRequest {
            schedule: Some(schedule),
        };
        self.raw.send(request).await?;
        Ok(())
    }

    /// Stops writing to a URL; to the archive if the URL is empty.
    pub async fn stop_backups(self, url: String) -> Result<v1::StopBackupsResponse, ClientError> {
        self.raw.send(v1::StopBackupsRequest { url }).await
    }

    /// Fills this empty cluster from an archive, and waits until that is complete. With only a
    /// `job_id`, waits for the restore that has this id.
    ///
    /// The cluster does the work, so dropping the future does not end the restore. If a node fails,
    /// this continues with another one, and gives up after a minute without any report.
    pub async fn restore(
        self,
        mut request: RestoreRequest,
        mut progress: impl FnMut(&RestoreResponse),
    ) -> Result<v1::Origin, ClientError> {
        if request.job_id == 0 {
            request.job_id = rand::random_range(1..=u64::MAX);
        }

        let mut has_begun = request.url.is_empty();
        let mut retries = FOLLOW_RETRY.start_for(FOLLOW_TIMEOUT);
        loop {
            let mut latest = None;
            let received = |message: RestoreResponse| {
                progress(&message);
                latest = Some(message);
            };
            let outcome = self.raw.run_job(&request, received).await;

            if let Some(latest) = latest {
                if let Some(origin) = latest.restored {
                    return Ok(origin);
                }
                // From now on, no retry may begin another restore.
                if latest.job_id != 0 {
                    has_begun = true;
                    request.job_id = latest.job_id;
                    request.url.clear();
                }
                retries = FOLLOW_RETRY.start_for(FOLLOW_TIMEOUT);
            }

            let ended = || {
                ClientError::new(
                    Code::Unavailable,
                    "the node ended the stream of progress reports, but the backup or restore \
                     may still be running; check `cirrus jobs`",
                )
            };
            let error = outcome.err().unwrap_or_else(ended);
            let may_pass = match &error.failure {
                Some(failure) => has_begun && !failure.is_permanent(),
                None => true,
            };
            if !may_pass || !retries.can_retry() {
                return Err(error);
            }
            retries.pause().await;
        }
    }

    /// Makes the cluster remove what an unfinished restore has loaded, and serve again. Returns
    /// once that has begun.
    pub async fn cancel_restore(self, job_id: u64) -> Result<(), ClientError> {
        self.raw.send(v1::CancelRestoreRequest { job_id }).await?;
        Ok(())
    }

    /// Returns users to a past moment, or copies them. Calls `received` with what the request's
    /// search has found, their partners and the restore's id, and then for each finished user. The
    /// client's timeout applies to the node's silence.
    ///
    /// After a message with `is_job`, the cluster finishes the restore even if this fails or is
    /// dropped. [`Admin::follow_user_restore`] then returns the outcome.
    pub async fn restore_users(
        self,
        request: RestoreUsersRequest,
        received: impl FnMut(RestoreUsersResponse),
    ) -> Result<(), ClientError> {
        self.raw.run_job(&request, received).await
    }

    /// Returns the restores of users that are running, and the latest that have ended.
    pub async fn list_user_restores(self) -> Result<Vec<UserRestoreJob>, ClientError> {
        Ok(self.raw.send(v1::ListUserRestoresRequest {}).await?.jobs)
    }

    /// Waits until a restore of users has ended, and returns it. [`UserRestoreJob::failure`] says
    /// whether it is incomplete. Gives up after a minute without any answer.
    pub async fn follow_user_restore(
        self,
        restore_id: u64,
        progress: impl FnMut(&UserRestoreJob),
    ) -> Result<UserRestoreJob, ClientError> {
        let look_up = || async move {
            let mut jobs = self.list_user_restores().await?.into_iter();
            let found = jobs.find(|job| job.restore_id == restore_id);
            found.ok_or_else(|| UserRestoreJob::unknown(restore_id).into())
        };
        let is_running = |job: &UserRestoreJob| job.state() == RestoreState::Running;
        follow(look_up, is_running, progress).await
    }

    /// Ends a restore of users. Those who are restored already stay so.
    pub async fn cancel_user_restore(self, restore_id: u64) -> Result<(), ClientError> {
        let request = v1::CancelUserRestoreRequest { restore_id };
        self.raw.send(request).await?;
        Ok(())
    }
}
