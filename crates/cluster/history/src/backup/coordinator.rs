//! On the catalog's leader: records how far an archive reaches, begins the backups that are due,
//! and completes the running one.

use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::end_of;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::{BackupTarget, Manifest, RunningBackup, ShardBackup};
use cirrus_proto::settings::ARCHIVE_INTERVAL_MS;
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, ShardMap};
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT};
use tokio::time::Instant;

use super::archiver::{Archiver, Archivers, Reports};
use super::base;
use super::coverage::Coverage;
use super::cut::Cut;
use super::requests::{Backups, begin_backup};

/// The time between two rounds while no backup is running, unless the archive's interval is
/// shorter.
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const RECENT_KEPT: usize = 8;

impl Reports {
    /// Returns the shards' parts of a backup, if all are ready, and together have each slot once.
    fn parts_of(&self, number: u64) -> Option<Vec<ShardBackup>> {
        let parts: Vec<ShardBackup> = self
            .shards
            .values()
            .map(|shard| shard.backup.clone().filter(|_| shard.ready_for == number))
            .collect::<Option<_>>()?;
        let ranges = parts.iter().filter_map(|part| end_of(part).slots).collect();
        (self.shards.contains_key(&CATALOG_SHARD) && ShardMap::of_ranges(ranges).is_some())
            .then_some(parts)
    }
}

/// The task for one URL on the catalog's leader. The next leader begins anew.
pub(super) struct Coordinator {
    cluster: Arc<ClusterView>,
    archivers: Arc<Archivers>,
    archiver: Arc<Archiver>,
    backups: Arc<Backups>,
    coverage: Coverage,
    /// The moment of the running backup, once all shards have been ready for it.
    cut: Option<Cut>,
    /// When the next round follows if no backup is running.
    due_at: Instant,
}

impl Coordinator {
    pub(super) fn new(
        cluster: &Arc<ClusterView>,
        archivers: &Arc<Archivers>,
        archiver: &Arc<Archiver>,
        backups: &Arc<Backups>,
    ) -> Self {
        Coordinator {
            cluster: cluster.clone(),
            archivers: archivers.clone(),
            archiver: archiver.clone(),
            backups: backups.clone(),
            coverage: Coverage::default(),
            cut: None,
            due_at: Instant::now(),
        }
    }

    async fn coordinate(&mut self, target: &BackupTarget) -> Result<(), Failure> {
        let number = target.last_number;
        let mut reports = self
            .archivers
            .archiving_reports(target.archive_id, false)
            .await;
        let mut complete = None;
        if target.running.is_some() && reports.parts_of(number).is_some() {
            reports = self
                .archivers
                .archiving_reports(target.archive_id, true)
                .await;
            complete = reports.parts_of(number).and_then(|parts| {
                let cut = self
                    .cut
                    .take()
                    .filter(|cut| cut.fits(number, &parts, self.cluster.now_ms()));
                self.cut
                    .insert(cut.unwrap_or_else(|| Cut::new(number, &parts, self.cluster.now_ms())))
                    .manifest(parts)
            });
        }
        let interval = Duration::from_millis(self.cluster.layout().setting(&ARCHIVE_INTERVAL_MS));
        let age_max = if complete.is_some() {
            Duration::ZERO
        } else {
            interval
        };
        let Some(catalog) = self.archivers.led_shards().remove(&CATALOG_SHARD) else {
            return Err(Failure::new(
                Reason::NotLeader,
                "this node no longer leads the catalog",
            ));
        };
        self.coverage
            .record(
                &self.archiver,
                &reports.shards,
                age_max,
                &self.cluster,
                &catalog,
            )
            .await?;
        if let Some(manifest) = complete {
            return self.complete(target, manifest).await;
        }
        self.coverage.audit_if_due(&self.archiver).await?;
        let every_ms = target.schedule.map_or(0, |schedule| schedule.every_ms);
        let is_scheduled = every_ms > 0
            && self.cluster.now_ms() >= target.last_begun_at_ms.saturating_add(every_ms);
        // Until a new shard has a copy, a restore reaches it through its parent's log. So one
        // backup after several splits is enough.
        let lacks_base = reports.shards.values().any(|shard| shard.needs_base)
            && self.cluster.layout().planned_splits.is_empty();
        let remedy = self.coverage.remedy();
        if target.running.is_none() && (is_scheduled || lacks_base || remedy.is_some()) {
            let full = remedy.is_some_and(|remedy| remedy.full);
            self.begin_next(
                target,
                RunningBackup {
                    full,
                    automatic: !is_scheduled,
                },
            )
            .await?;
        }
        Ok(())
    }

    /// Begins the backup after the target's last one, unless somebody else has.
    async fn begin_next(&self, seen: &BackupTarget, running: RunningBackup) -> Result<(), Failure> {
        let seen = seen.clone();
        let now_ms = self.cluster.now_ms();
        self.backups
            .change_backups(Instant::now() + REQUEST_TIMEOUT, move |backups, events| {
                let target = backups.targets.iter_mut().find(|target| **target == seen);
                let event = target.map(|target| begin_backup(target, running, now_ms));
                events.extend(event);
                Ok(())
            })
            .await
    }

    async fn complete(
        &mut self,
        target: &BackupTarget,
        mut manifest: Manifest,
    ) -> Result<(), Failure> {
        let archive = self.archiver.checked().await?;
        let archive_id = target.archive_id;
        let number = target.last_number;
        let running = target.running.unwrap_or_default();
        let numbers = archive.backup_numbers().await?;
        let earlier = match numbers.into_iter().rfind(|earlier| *earlier < number) {
            // The earlier manifest only serves a figure for people, so damage to it must not stop
            // new backups.
            Some(earlier) => archive.manifest(earlier).await.unwrap_or_default(),
            None => Manifest::default(),
        };
        manifest.automatic = running.automatic;
        manifest.new_bytes = manifest
            .shards
            .iter()
            .map(|shard| new_bytes(shard, number, &earlier))
            .sum();
        match archive.write_manifest(&mut manifest).await {
            Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                tracing::warn!(%failure, "a file that the backup needs was deleted, so all data is copied again");
                return self
                    .begin_next(
                        target,
                        RunningBackup {
                            full: true,
                            ..running
                        },
                    )
                    .await;
            }
            other => other?,
        }
        self.coverage.audit(&self.archiver).await?;
        let summary = archive.summary(&manifest);
        let at_ms = manifest.at_ms;
        self.backups
            .change_backups(Instant::now() + REQUEST_TIMEOUT, move |backups, events| {
                let is_it = |target: &&mut BackupTarget| {
                    (target.archive_id, target.last_number) == (archive_id, number)
                        && target.running.is_some()
                };
                let Some(target) = backups.targets.iter_mut().find(is_it) else {
                    return Ok(());
                };
                target.running = None;
                target.last_completed_at_ms = at_ms;
                backups
                    .targets
                    .retain(|target| target.is_archive || target.running.is_some());
                backups.recent.push(summary.clone());
                backups
                    .recent
                    .drain(..backups.recent.len().saturating_sub(RECENT_KEPT));
                events.push(format!("backup {number} to {} is complete", summary.url));
                Ok(())
            })
            .await?;
        let pruning = async {
            let Some(keep) = target.schedule.and_then(|schedule| schedule.keep) else {
                return Ok(());
            };
            let pruned = archive.prune(keep, false).await?;
            tracing::info!(backups = ?pruned.backups, files = pruned.files, "pruned the archive");
            Ok(())
        };
        self.archiver.note_outcome("pruning", pruning.await);
        Ok(())
    }
}

impl Task for Coordinator {
    const NAME: &str = "recording the archive's progress";
    const CADENCE: Cadence = Cadence::every_ms(200);

    async fn run(&mut self) -> Result<Next, Failure> {
        let target = self.archivers.target_of(&self.archiver);
        let Some(target) = target.filter(|_| self.cluster.leads_catalog()) else {
            self.coverage = Coverage::default();
            self.cut = None;
            *self.archiver.restorable.lock() = Default::default();
            self.archiver.note_outcome(Self::NAME, Ok(()));
            self.archiver.note_outcome("pruning", Ok(()));
            return Ok(Next::Period);
        };
        if target.running.is_some() || Instant::now() >= self.due_at {
            self.due_at = Instant::now()
                + QUIET_INTERVAL.min(Duration::from_millis(
                    self.cluster.layout().setting(&ARCHIVE_INTERVAL_MS),
                ));
            let outcome = self.coordinate(&target).await;
            self.archiver.note_outcome(Self::NAME, outcome);
        }
        Ok(Next::Period)
    }
}

/// Returns the size of a shard's files that the earlier backup did not need.
fn new_bytes(shard: &ShardBackup, number: u64, earlier: &Manifest) -> u64 {
    let log_bytes = |shard: &ShardBackup| shard.log.map_or(0, |log| log.bytes);
    let Some(base) = &shard.base else { return 0 };
    if base.backup_number == number {
        return base::bytes_of(base) + log_bytes(shard).saturating_sub(base.log_bytes_before);
    }
    let before = earlier
        .shards
        .iter()
        .find(|before| end_of(before).shard_id == end_of(shard).shard_id);
    log_bytes(shard).saturating_sub(before.map_or(base.log_bytes_before, log_bytes))
}
