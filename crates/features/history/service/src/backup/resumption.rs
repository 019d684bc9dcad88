//! On the catalog's leader: begins a new archive after a recovery has ended the old one.

use std::sync::Arc;

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{BackupTarget, RunningBackup};
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT};
use tokio::time::Instant;

use super::requests::{Backups, begin_backup, make_archive, take_target};

/// The task that runs while the catalog names an interrupted archive.
pub(super) struct Resumption {
    pub(super) cluster: Arc<ClusterView>,
    pub(super) backups: Arc<Backups>,
}

impl Resumption {
    /// Returns the first of an archive's successors that no earlier recovery has used.
    async fn next_url(&self, interrupted: &BackupTarget) -> Result<String, Failure> {
        let recoveries = self.cluster.layout().recoveries();
        let archive = self.backups.archivers.stores.open(&interrupted.url).await?;
        // Otherwise, a node whose share is not mounted would fill its own disk.
        archive.check_is(interrupted.archive_id).await?;

        let mut successor = archive.successor();
        while let Some(marker) = successor.marker().await?
            && marker.recoveries < recoveries
        {
            successor = successor.successor();
        }
        Ok(successor.url().to_owned())
    }

    async fn resume(&self, interrupted: &BackupTarget) -> Result<(), Failure> {
        let url = self.next_url(interrupted).await?;
        let may_be_emptied = false;
        let claim = self.backups.claim(&url, may_be_emptied).await?;

        let first_backup = RunningBackup {
            full: true,
            automatic: true,
        };
        let now_ms = self.cluster.now_ms();
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        self.backups
            .change_backups(deadline, move |backups, events| {
                // An operator may have chosen another URL, or stopped the backups.
                if backups.interrupted.as_ref() != Some(interrupted) {
                    return Ok(());
                }
                let mut target = take_target(backups, &url, claim);
                make_archive(backups, &mut target);
                target.last_number = target.last_number.max(claim.last_number);

                begin_backup(&mut target, first_backup, now_ms, events);
                backups.targets.push(target);
                Ok(())
            })
            .await
    }
}

impl Task for Resumption {
    const NAME: &str = "resuming the backups after a recovery";
    const CADENCE: Cadence = Cadence::every_ms(200).backoff_ms(2000);

    async fn run(&mut self) -> Result<Next, Failure> {
        let backups = self.cluster.backups();
        if let Some(interrupted) = &backups.interrupted
            && self.cluster.leads_catalog()
            && !self.cluster.layout().is_recovering()
        {
            self.resume(interrupted).await?;
        }
        Ok(Next::Period)
    }

    fn report(&mut self, failure: Option<&Failure>, _has_changed: bool) {
        let problem = failure.map(|failure| failure.message.clone());
        let earlier = std::mem::replace(
            &mut *self.backups.archivers.resumption_problem.lock(),
            problem,
        );
        if let Some(failure) = failure
            && earlier.is_none()
        {
            tracing::warn!(%failure, "{} failed; retrying", Self::NAME);
        }
    }
}
