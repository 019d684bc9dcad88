//! On the catalog's leader: records how far an archive reaches, begins the backups that are due,
//! and completes the running one.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::{Archive, end_of};
use cirrus_encryption::Keys;
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::{
    ArchivingRequest, BackupTarget, Manifest, RunningBackup, ShardBackup,
};
use cirrus_proto::v1::Backup;
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, ShardMap};
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT};
use tokio::time::Instant;

use super::archiver::{Archiver, PRUNING, Reports};
use super::coverage::Coverage;
use super::cut::Cut;
use super::requests::{Backups, begin_backup};
use super::{base, places};

/// The time between two rounds while no backup is running, unless the archive's interval is
/// shorter.
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const RECENT_KEPT: usize = 8;

impl Reports {
    /// Returns each shard's part of backup `number`. Returns `None` unless all shards are ready for
    /// it, the catalog is among them, and the data shards cover each slot exactly once.
    fn parts_of(&self, number: u64) -> Option<Vec<ShardBackup>> {
        let mut parts = Vec::new();
        for shard in self.shards.values() {
            if shard.ready_for != number {
                return None;
            }
            parts.push(shard.backup.clone()?);
        }

        let ranges = parts.iter().filter_map(|part| end_of(part).slots).collect();
        let has_all_shards =
            self.shards.contains_key(&CATALOG_SHARD) && ShardMap::of_ranges(ranges).is_some();
        has_all_shards.then_some(parts)
    }
}

/// The task for one URL on the catalog's leader. The next leader begins anew.
pub(super) struct Coordinator {
    keys: Keys,
    cluster: Arc<ClusterView>,
    archiver: Arc<Archiver>,
    backups: Arc<Backups>,
    coverage: Coverage,
    /// The moment of the running backup, once all shards have been ready for it.
    cut: Option<Cut>,
    /// When the next round follows if no backup is running.
    due_at: Instant,
}

impl Coordinator {
    pub(super) fn new(archiver: &Arc<Archiver>, backups: &Arc<Backups>) -> Self {
        Coordinator {
            keys: archiver.path.evaluators.rights().keys().clone(),
            cluster: archiver.path.cluster.clone(),
            archiver: archiver.clone(),
            backups: backups.clone(),
            coverage: Coverage::default(),
            cut: None,
            due_at: Instant::now(),
        }
    }

    /// Forgets all that this node has learnt as the catalog's leader, and withdraws its problems.
    fn reset(&mut self) {
        self.coverage = Coverage::default();
        self.cut = None;
        *self.archiver.restorable.lock() = Default::default();
        self.archiver.note_outcome(Self::NAME, Ok(()));
        self.archiver.note_outcome(PRUNING, Ok(()));
    }

    /// Runs one round: records how far the archive reaches, and then either completes the running
    /// backup, or begins one that is due.
    async fn coordinate(&mut self, target: &BackupTarget) -> Result<(), Failure> {
        let number = target.last_number;
        let mut request = ArchivingRequest {
            is_completing: false,
        };
        let mut reports = self
            .backups
            .archivers
            .archiving_reports(target.archive_id, request)
            .await;

        // Once all shards are ready, they are asked again, for their bases and their latest logs.
        let mut manifest = None;
        if target.running.is_some() && reports.parts_of(number).is_some() {
            request.is_completing = true;
            reports = self
                .backups
                .archivers
                .archiving_reports(target.archive_id, request)
                .await;
            manifest = self.manifest_at_cut(number, &reports);
        }

        // The file END must be current before a backup appears.
        let end_age_max = if manifest.is_some() {
            Duration::ZERO
        } else {
            self.archiver.interval()
        };
        self.record_coverage(&reports, end_age_max).await?;

        if let Some(manifest) = manifest {
            return self.complete(target, manifest).await;
        }
        if self.coverage.is_audit_due() {
            self.audit().await?;
        }
        self.note_newest_place(target).await?;
        if let Some(backup) = self.due_backup(target, &reports) {
            self.begin_next(target, backup).await?;
        }
        Ok(())
    }

    /// Records an archive whose backups version 0.3 has completed as the newest place, so that it
    /// still gets the key ring after `backup stop` or a recovery.
    async fn note_newest_place(&self, target: &BackupTarget) -> Result<(), Failure> {
        let has_backups = target.is_archive && target.last_completed_at_ms > 0;
        let is_recorded = self.cluster.backups().newest_place.is_some();
        if !self.keys.encrypts() || !has_backups || is_recorded {
            return Ok(());
        }

        self.backups
            .change_backups(Instant::now() + REQUEST_TIMEOUT, |backups, _| {
                backups.newest_place = backups.archive().cloned();
                Ok(())
            })
            .await
    }

    /// Finds out from the archive's files what can be restored. If that fails, the next round tries
    /// again.
    async fn audit(&mut self) -> Result<(), Failure> {
        let archiver = self.archiver.clone();
        let outcome = match archiver.checked().await {
            Ok(archive) => {
                let auditing = self.coverage.audit(archive.with_retries());
                self.while_recording(auditing).await
            }
            Err(failure) => Err(failure),
        };
        let audit = outcome.inspect_err(|_| self.coverage.suspect_loss())?;
        self.coverage.conclude_audit(&archiver, audit);
        Ok(())
    }

    /// Runs work whose duration grows with the archive, and keeps the file END current meanwhile.
    /// Gives the work up if this node no longer leads the catalog.
    async fn while_recording<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut work = pin!(work);
        loop {
            let interval = self.archiver.interval();
            let pause = interval.max(QUIET_INTERVAL);
            if let Ok(outcome) = tokio::time::timeout(pause, &mut work).await {
                return outcome;
            }

            let request = ArchivingRequest {
                is_completing: false,
            };
            let reports = self
                .backups
                .archivers
                .archiving_reports(self.archiver.archive_id, request)
                .await;
            match self.record_coverage(&reports, interval).await {
                Err(failure) if !self.cluster.leads_catalog() => return Err(failure),
                recorded => self.archiver.note_outcome(Self::NAME, recorded),
            }
        }
    }

    /// Chooses the moment of the running backup, unless the one from an earlier round still fits.
    /// Returns the manifest once all shards are archived past that moment.
    fn manifest_at_cut(&mut self, number: u64, reports: &Reports) -> Option<Manifest> {
        let parts = reports.parts_of(number)?;
        let cut = match self.cut.take() {
            Some(earlier) if earlier.fits(number, &parts, self.cluster.now_ms()) => earlier,
            _ => Cut::new(number, &parts, self.cluster.now_ms()),
        };
        let manifest = cut.manifest(parts);
        self.cut = Some(cut);
        manifest
    }

    /// Records in the archive's file END how far each shard is archived. Fails with NOT_LEADER if
    /// this node no longer leads the catalog.
    async fn record_coverage(
        &mut self,
        reports: &Reports,
        age_max: Duration,
    ) -> Result<(), Failure> {
        let replication = &self.archiver.path.replication;
        let Some(catalog) = replication.led_shards().remove(&CATALOG_SHARD) else {
            return Err(Failure::new(
                Reason::NotLeader,
                "this node no longer leads the catalog (the cluster's metadata); the new leader \
                 continues the backups",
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
            .await
    }

    /// Returns the backup that should begin now, if any.
    fn due_backup(&self, target: &BackupTarget, reports: &Reports) -> Option<RunningBackup> {
        let every_ms = target.schedule.map_or(0, |schedule| schedule.every_ms);
        let is_scheduled = every_ms > 0
            && self.cluster.now_ms() >= target.last_begun_at_ms.saturating_add(every_ms);

        // Until a new shard has a copy, a restore reaches it through its parent's log. So one
        // backup after several splits is enough.
        let lacks_base = reports.shards.values().any(|shard| shard.needs_base)
            && self.cluster.layout().planned_splits.is_empty();

        let remedy = self.coverage.remedy();
        let is_due = is_scheduled || lacks_base || remedy.is_some();
        if !is_due || target.running.is_some() {
            return None;
        }
        Some(RunningBackup {
            full: remedy.is_some_and(|remedy| remedy.full),
            automatic: !is_scheduled,
        })
    }

    /// Begins the backup after the target's last one, unless the target has changed since it was
    /// seen. Somebody else may then have begun one.
    async fn begin_next(&self, seen: &BackupTarget, running: RunningBackup) -> Result<(), Failure> {
        let seen = seen.clone();
        let now_ms = self.cluster.now_ms();
        self.backups
            .change_backups(Instant::now() + REQUEST_TIMEOUT, move |backups, events| {
                let unchanged = backups.targets.iter_mut().find(|target| **target == seen);
                if let Some(target) = unchanged {
                    begin_backup(target, running, now_ms, events);
                }
                Ok(())
            })
            .await
    }

    /// Writes the running backup's manifest, records it in the catalog, and prunes the archive. If
    /// the backup lacks a file, begins a full one instead.
    async fn complete(
        &mut self,
        target: &BackupTarget,
        mut manifest: Manifest,
    ) -> Result<(), Failure> {
        let archive = self.archiver.checked().await?.with_retries();
        let number = target.last_number;
        let running = target.running.unwrap_or_default();
        let keys = self.keys.clone();
        let previous = self
            .while_recording(previous_manifest(&archive, number))
            .await?;
        manifest.automatic = running.automatic;
        manifest.key_ring_version = self
            .while_recording(archived_key_ring_version(&keys, &archive))
            .await?;
        manifest.new_bytes = manifest
            .shards
            .iter()
            .map(|shard| new_bytes(shard, number, &previous))
            .sum();

        let writing = archive.write_manifest(&mut manifest);
        match self.while_recording(writing).await {
            Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                tracing::warn!(
                    %failure,
                    "a file that the backup needs is lost, so all data is copied again"
                );
                let full_backup = RunningBackup {
                    full: true,
                    ..running
                };
                return self.begin_next(target, full_backup).await;
            }
            other => other?,
        }

        self.audit().await?;
        let summary = archive.summary(&manifest);
        self.record_completion(target, summary, manifest.key_ring_version)
            .await?;

        // The backup is complete even if pruning fails.
        let pruned = self.while_recording(prune(&archive, target)).await;
        self.archiver.note_outcome(PRUNING, pruned);
        Ok(())
    }

    /// Records in the catalog that the target's last backup is complete, unless it is no longer
    /// running.
    async fn record_completion(
        &self,
        seen: &BackupTarget,
        summary: Backup,
        key_ring_version: u64,
    ) -> Result<(), Failure> {
        let archive_id = seen.archive_id;
        let number = seen.last_number;
        let encrypts = self.keys.encrypts();
        self.backups
            .change_backups(Instant::now() + REQUEST_TIMEOUT, move |backups, events| {
                let still_running = backups.targets.iter_mut().find(|target| {
                    let is_same = target.archive_id == archive_id && target.last_number == number;
                    is_same && target.running.is_some()
                });
                let Some(target) = still_running else {
                    return Ok(());
                };
                target.running = None;
                target.last_completed_at_ms = summary.at_ms;

                if encrypts {
                    let completed = target.clone();
                    places::note_backup(backups, completed, key_ring_version, events);
                }

                // The cluster stops writing to the URL of a single backup.
                backups
                    .targets
                    .retain(|target| target.is_archive || target.running.is_some());

                backups.recent.push(summary.clone());
                let excess_count = backups.recent.len().saturating_sub(RECENT_KEPT);
                backups.recent.drain(..excess_count);
                events.push(format!("backup {number} to {} is complete", summary.url));
                Ok(())
            })
            .await
    }
}

impl Task for Coordinator {
    const NAME: &str = "recording the archive's progress";
    const CADENCE: Cadence = Cadence::every_ms(200);

    async fn run(&mut self) -> Result<Next, Failure> {
        let target = match self.archiver.target() {
            Some(target) if self.cluster.leads_catalog() => target,
            _ => {
                self.reset();
                return Ok(Next::Period);
            }
        };

        if target.running.is_some() || Instant::now() >= self.due_at {
            self.due_at = Instant::now() + QUIET_INTERVAL.min(self.archiver.interval());
            let outcome = self.coordinate(&target).await;
            self.archiver.note_outcome(Self::NAME, outcome);
        }
        Ok(Next::Period)
    }
}

/// Returns the version of the cluster's key ring; 0 if the cluster does not encrypt. Fails
/// unless a node has stored it in the archive, since nobody could read the backup.
async fn archived_key_ring_version(keys: &Keys, archive: &Archive) -> Result<u64, Failure> {
    let Some(ring) = keys.ring()? else {
        return Ok(0);
    };
    let version = ring.version();
    let stored = archive.key_rings().await?;
    if stored.iter().any(|name| name.version >= version) {
        return Ok(version);
    }

    let text = format!(
        "no node has stored version {version} of the encryption key ring at {} yet, so the \
         backup cannot complete: see `cirrus key status`",
        archive.url()
    );
    Err(Failure::new(Reason::ArchiveUnavailable, text))
}

/// Returns the manifest of the last backup before a number; an empty one if there is none.
async fn previous_manifest(archive: &Archive, number: u64) -> Result<Manifest, Failure> {
    let numbers = archive.backup_numbers().await?;
    let Some(previous) = numbers.into_iter().rfind(|earlier| *earlier < number) else {
        return Ok(Manifest::default());
    };
    // The manifest only serves a figure for people, so damage to it must not stop new backups.
    Ok(archive.manifest(previous).await.unwrap_or_default())
}

/// Deletes the backups that the target's schedule does not keep, if it has a rule for that.
async fn prune(archive: &Archive, target: &BackupTarget) -> Result<(), Failure> {
    let Some(keep) = target.schedule.and_then(|schedule| schedule.keep) else {
        return Ok(());
    };
    let dry_run = false;
    let pruned = archive.prune(keep, dry_run).await?;
    tracing::info!(backups = ?pruned.backups, files = pruned.files, "pruned the archive");
    Ok(())
}

/// Returns the size of a shard's files in backup `number` that the previous backup did not need.
fn new_bytes(shard: &ShardBackup, number: u64, previous: &Manifest) -> u64 {
    let log_bytes = |shard: &ShardBackup| shard.log.map_or(0, |log| log.bytes);
    let Some(base) = &shard.base else { return 0 };

    let is_base_new = base.backup_number == number;
    if is_base_new {
        return base::bytes_of(base) + log_bytes(shard).saturating_sub(base.log_bytes_before);
    }

    // Only the log since the previous backup is new, or since the base if that backup is unknown.
    let previous_part = previous
        .shards
        .iter()
        .find(|part| end_of(part).shard_id == end_of(shard).shard_id);
    let old_log_bytes = previous_part.map_or(base.log_bytes_before, log_bytes);
    log_bytes(shard).saturating_sub(old_log_bytes)
}
