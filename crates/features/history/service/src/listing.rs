//! Shows backups and restores in the list of jobs.

use cirrus_catalog::user_restores;
use cirrus_control_plane::jobs::{JobList, read_jobs};
use cirrus_proto::v1::{
    BackupTargetStatus, GetBackupStatusRequest, Job, JobKind, JobState, RestoreState,
    RestoreStatus, UserRestoreJob,
};
use cirrus_proto::{Failure, size};
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::backup::requests::Backups;
use crate::user_restore::UserRestore;

impl JobList for Backups {
    fn list(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Job>, Failure>> {
        Box::pin(async move {
            let status = self
                .get_backup_status(GetBackupStatusRequest {}, deadline)
                .await?;
            let backups = status.targets.into_iter().filter_map(job_of_backup);
            Ok(backups.chain(status.restore.map(job_of_restore)).collect())
        })
    }
}

impl JobList for UserRestore {
    fn list(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Job>, Failure>> {
        Box::pin(async move {
            let jobs = read_jobs(&self.path, user_restores::list, deadline).await?;
            Ok(jobs.into_iter().map(job_of_user_restore).collect())
        })
    }
}

fn job_of_backup(target: BackupTargetStatus) -> Option<Job> {
    let number = target.running;
    let kind = if target.is_archive {
        JobKind::ArchiveBackup
    } else {
        JobKind::SingleBackup
    };
    let copied = size(target.copied_bytes);
    let total = size(target.total_bytes);
    (number != 0).then(|| Job {
        progress: format!("to {}: {copied} of about {total} copied", target.url),
        done: target.copied_bytes,
        total: target.total_bytes,
        problem: target.problems.join("; "),
        number,
        subject: target.url,
        ..Job::new(kind.name_of(number), kind, JobState::Running)
    })
}

fn job_of_restore(status: RestoreStatus) -> Job {
    let state = state_of(status.state());
    let loaded = RestoreStatus::progress_text(status.read_bytes, status.total_bytes);
    Job {
        progress: format!("from {}: {loaded}", status.url),
        done: status.read_bytes,
        total: status.total_bytes,
        problem: status.problem,
        number: status.job_id,
        ..Job::new(
            RestoreStatus::job_name_of(status.job_id),
            JobKind::Restore,
            state,
        )
    }
}

fn state_of(state: RestoreState) -> JobState {
    match state {
        RestoreState::Running | RestoreState::Unspecified => JobState::Running,
        RestoreState::Failed => JobState::Failed,
        RestoreState::Cancelling => JobState::Cancelling,
        RestoreState::Cancelled => JobState::Cancelled,
        RestoreState::Done => JobState::Done,
    }
}

fn job_of_user_restore(job: UserRestoreJob) -> Job {
    Job {
        progress: job.progress_text(),
        done: job.finished_count,
        total: job.user_count,
        problem: job.problem.clone(),
        number: job.restore_id,
        ..Job::new(job.name(), JobKind::UserRestore, state_of(job.state()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_backup_is_a_job_and_the_archives_has_its_own_kind() {
        let describe = |running, is_archive| {
            let target = BackupTargetStatus {
                running,
                is_archive,
                ..Default::default()
            };
            job_of_backup(target).map(|job| (job.kind(), job.name))
        };
        assert_eq!(describe(0, true), None);
        assert_eq!(
            describe(3, true),
            Some((JobKind::ArchiveBackup, "backup-3".into()))
        );
        assert_eq!(
            describe(3, false),
            Some((JobKind::SingleBackup, "single-backup-3".into()))
        );
    }
}
