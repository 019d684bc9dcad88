//! Backups and restores.

use cirrus_proto::v1::{
    self, RestoreRequest, RestoreResponse, RestoreUsersRequest, RestoreUsersResponse,
};
use tonic::Code;

use super::Admin;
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

    /// Fills this empty cluster from an archive. The client's timeout applies to the time between
    /// two reports of progress. Dropping the future cancels the restore.
    pub async fn restore(
        self,
        request: RestoreRequest,
        mut progress: impl FnMut(&RestoreResponse),
    ) -> Result<v1::Origin, ClientError> {
        let mut restored = None;
        self.raw
            .run_job(&request, |message| {
                progress(&message);
                restored = message.restored;
            })
            .await?;
        restored.ok_or_else(|| {
            ClientError::new(Code::Unavailable, "the restore ended before it was done")
        })
    }

    /// Returns users to a past moment, or copies them. Calls `received` with what the request's
    /// search has found, their partners and the restore's id, and then for each finished user. The
    /// client's timeout applies to the node's silence.
    pub async fn restore_users(
        self,
        request: RestoreUsersRequest,
        received: impl FnMut(RestoreUsersResponse),
    ) -> Result<(), ClientError> {
        self.raw.run_job(&request, received).await
    }
}
