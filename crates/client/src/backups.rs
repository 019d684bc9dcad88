//! Backups, restores and reads of the past.

use cirrus_proto::v1::{self, RestoreRequest, RestoreResponse, RestoreUsersRequest, RestoreUsersResponse};
use tonic::Code;

use crate::{Client, ClientError};

const RESTORE: &str = "/cirrus.v1.Backups/Restore";
const RESTORE_USERS: &str = "/cirrus.v1.History/RestoreUsers";

impl Client {
    /// Begins a backup. [`Client::backup_status`] shows its progress.
    pub async fn create_backup(
        &self,
        request: v1::CreateBackupRequest,
    ) -> Result<v1::CreateBackupResponse, ClientError> {
        self.execute(request).await
    }

    /// Returns where the cluster writes backups, and how far it is.
    pub async fn backup_status(&self) -> Result<v1::GetBackupStatusResponse, ClientError> {
        self.execute(v1::GetBackupStatusRequest {}).await
    }

    /// Sets when the cluster backs itself up, and which backups it keeps.
    pub async fn schedule_backups(&self, schedule: v1::BackupSchedule) -> Result<(), ClientError> {
        self.execute(v1::ScheduleBackupsRequest { schedule: Some(schedule) }).await.map(drop)
    }

    /// Stops writing to a URL; to the archive if the URL is empty.
    pub async fn stop_backups(&self, url: String) -> Result<v1::StopBackupsResponse, ClientError> {
        self.execute(v1::StopBackupsRequest { url }).await
    }

    /// Fills this empty cluster from an archive. The client's timeout applies to the time between two reports of progress. Dropping the
    /// future cancels the restore.
    pub async fn restore(
        &self,
        request: RestoreRequest,
        mut progress: impl FnMut(&RestoreResponse),
    ) -> Result<v1::Origin, ClientError> {
        let mut restored = None;
        self.run_job(RESTORE, &request, |message: RestoreResponse| {
            progress(&message);
            restored = message.restored;
        })
        .await?;
        restored.ok_or_else(|| ClientError::new(Code::Unavailable, "the restore ended before it was done"))
    }

    /// Returns users to a past moment, or copies them, and calls `finished` for each. The client's timeout applies to the node's silence.
    pub async fn restore_users(
        &self,
        request: RestoreUsersRequest,
        mut finished: impl FnMut(v1::UserDifference),
    ) -> Result<(), ClientError> {
        let received = |message: RestoreUsersResponse| message.finished.into_iter().for_each(&mut finished);
        self.run_job(RESTORE_USERS, &request, received).await
    }

    /// Returns a key's value at a past moment. This reads from a backup, so the client may need a longer timeout.
    pub async fn get_past(&self, request: v1::HistoryGetRequest) -> Result<v1::HistoryGetResponse, ClientError> {
        self.execute(request).await
    }

    /// Runs read-only statements on a database as it was. This reads from a backup, so the client may need a longer timeout.
    pub async fn query_past(&self, request: v1::HistoryQueryRequest) -> Result<v1::HistoryQueryResponse, ClientError> {
        self.execute(request).await
    }
}
