//! On the catalog's leader: records how far an archive reaches, begins the backups that are due, and completes the running one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::end_of;
use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_proto::internal::v1::{
    ArchivingRequest, BackupTarget, Manifest, RunningBackup, ShardArchiving, ShardBackup, execute_request,
    execute_response,
};
use cirrus_proto::settings::ARCHIVE_INTERVAL_MS;
use cirrus_proto::{Failure, Reason, ShardMap};
use cirrus_replication::Node;
use tokio::time::Instant;

use super::coverage::Coverage;
use super::cut::{Cut, until_ms};
use super::requests::begin_backup;
use super::{Archiver, base};
use crate::history::replicas::REQUEST_BOUND;
use crate::node::ClusterNode;

/// The time between two rounds while a backup is running. Otherwise, a round follows after the archive's interval, or after a second.
const TICK: Duration = Duration::from_millis(200);
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_BOUND: Duration = Duration::from_secs(2);
pub(super) const RECENT_KEPT: usize = 8;

/// What the nodes report about one URL.
#[derive(Default)]
pub(super) struct Reports {
    pub(super) shards: BTreeMap<u32, ShardArchiving>,
    pub(super) problems: Vec<String>,
    /// The latest moment that can be restored, if the catalog's leader knows one.
    pub(super) restorable_until_ms: Option<u64>,
}

impl ClusterNode {
    /// Asks all nodes. Leaves out those that do not answer.
    pub(super) async fn archiving_reports(&self, archive_id: u64, is_completing: bool) -> Reports {
        let (mut all, deadline) = (Reports::default(), Instant::now() + REPORT_BOUND);
        let request = ArchivingRequest { is_completing };
        let ask = |node: Node| async move {
            if node.node_id == self.config.node_id {
                return Some((node.node_id, self.describe_archiving(request)));
            }
            let kind = execute_request::Kind::Archiving(request);
            match self.forwarder.ask(&(&node).into(), CATALOG_SHARD, kind, deadline).await {
                Ok(Some(execute_response::Kind::Archiving(answer))) => Some((node.node_id, answer)),
                _ => None,
            }
        };
        let answers = futures::future::join_all(self.members().into_values().map(ask).collect::<Vec<_>>()).await;
        for (node_id, answer) in answers.into_iter().flatten() {
            for report in answer.reports.into_iter().filter(|report| report.archive_id == archive_id) {
                all.problems.extend(report.problems.iter().map(|problem| format!("node {node_id}: {problem}")));
                // If a deposed leader still reports, either of the two may be the one that has noticed a loss.
                let until = Some(report.restorable_until_ms).filter(|until_ms| *until_ms > 0);
                all.restorable_until_ms = all.restorable_until_ms.into_iter().chain(until).min();
                for shard in report.shards {
                    let known = all
                        .shards
                        .entry(shard.backup.as_ref().map_or(0, |backup| end_of(backup).shard_id))
                        .or_default();
                    // A deposed leader may still report.
                    if known.backup.as_ref().map(until_ms) <= shard.backup.as_ref().map(until_ms) {
                        *known = shard;
                    }
                }
            }
        }
        all
    }
}

impl Reports {
    /// Returns the shards' parts of a backup, if all are ready, and together have each slot once.
    fn parts_of(&self, number: u64) -> Option<Vec<ShardBackup>> {
        let parts: Vec<ShardBackup> = self
            .shards
            .values()
            .map(|shard| shard.backup.clone().filter(|_| shard.ready_for == number))
            .collect::<Option<_>>()?;
        let ranges = parts.iter().filter_map(|part| end_of(part).slots).collect();
        (self.shards.contains_key(&CATALOG_SHARD) && ShardMap::of_ranges(ranges).is_some()).then_some(parts)
    }
}

/// What the catalog's leader knows about one URL. The next leader begins anew.
struct Coordinator<'c> {
    node: &'c ClusterNode,
    archiver: &'c Archiver,
    coverage: Coverage,
    /// The moment of the running backup, once all shards have been ready for it.
    cut: Option<Cut>,
}

pub(super) async fn run(node: Arc<ClusterNode>, archiver: Arc<Archiver>) {
    let (mut coordinator, mut due_at) = (None, Instant::now());
    loop {
        tokio::time::sleep(TICK).await;
        let leads = node.replication.shard(CATALOG_SHARD).is_some_and(|shard| shard.leads());
        let Some(target) = node.target_of(&archiver).filter(|_| leads) else {
            coordinator = None;
            *archiver.restorable.lock() = Default::default();
            archiver.note_outcome("recording the archive's progress", Ok(()));
            archiver.note_outcome("pruning", Ok(()));
            continue;
        };
        if target.running.is_some() || Instant::now() >= due_at {
            due_at =
                Instant::now() + QUIET_INTERVAL.min(Duration::from_millis(node.layout().setting(&ARCHIVE_INTERVAL_MS)));
            let new = || Coordinator { node: &node, archiver: &archiver, coverage: Coverage::default(), cut: None };
            let outcome = coordinator.get_or_insert_with(new).coordinate(&target).await;
            archiver.note_outcome("recording the archive's progress", outcome);
        }
    }
}

impl Coordinator<'_> {
    async fn coordinate(&mut self, target: &BackupTarget) -> Result<(), Failure> {
        let (node, number) = (self.node, target.last_number);
        let mut reports = node.archiving_reports(target.archive_id, false).await;
        let mut complete = None;
        if target.running.is_some() && reports.parts_of(number).is_some() {
            reports = node.archiving_reports(target.archive_id, true).await;
            complete = reports.parts_of(number).and_then(|parts| {
                let cut = self.cut.take().filter(|cut| cut.fits(number, &parts, node.now_ms()));
                self.cut.insert(cut.unwrap_or_else(|| Cut::new(number, &parts, node.now_ms()))).manifest(parts)
            });
        }
        let interval = Duration::from_millis(node.layout().setting(&ARCHIVE_INTERVAL_MS));
        let age_max = if complete.is_some() { Duration::ZERO } else { interval };
        self.coverage.record(self.archiver, &reports.shards, age_max, node.now_ms()).await?;
        if let Some(manifest) = complete {
            return self.complete(target, manifest).await;
        }
        self.coverage.audit_if_due(self.archiver).await?;
        let every_ms = target.schedule.map_or(0, |schedule| schedule.every_ms);
        let is_scheduled = every_ms > 0 && node.now_ms() >= target.last_begun_at_ms.saturating_add(every_ms);
        // Until a new shard has a copy, a restore reaches it through its parent's log. So one backup after several splits is enough.
        let lacks_base =
            reports.shards.values().any(|shard| shard.needs_base) && node.layout().planned_splits.is_empty();
        let remedy = self.coverage.remedy();
        if target.running.is_none() && (is_scheduled || lacks_base || remedy.is_some()) {
            let full = remedy.is_some_and(|remedy| remedy.full);
            self.begin_next(target, RunningBackup { full, automatic: !is_scheduled }).await?;
        }
        Ok(())
    }

    /// Begins the backup after the target's last one, unless somebody else has.
    async fn begin_next(&self, seen: &BackupTarget, running: RunningBackup) -> Result<(), Failure> {
        let (seen, now_ms) = (seen.clone(), self.node.now_ms());
        self.node
            .change_backups(Instant::now() + REQUEST_BOUND, move |backups, events| {
                let target = backups.targets.iter_mut().find(|target| **target == seen);
                let event = target.map(|target| begin_backup(target, running, now_ms));
                events.extend(event);
                Ok(())
            })
            .await
    }

    async fn complete(&mut self, target: &BackupTarget, mut manifest: Manifest) -> Result<(), Failure> {
        let archive = self.archiver.checked().await?;
        let (archive_id, number, running) = (target.archive_id, target.last_number, target.running.unwrap_or_default());
        let numbers = archive.backup_numbers().await?;
        // An earlier attempt may have written the manifest. Its moment has been offered since, so a later one must not replace it.
        if numbers.contains(&number) {
            match archive.manifest(number).await {
                Err(failure) if failure.reason == Reason::ArchiveDamaged => {}
                written => manifest = written?,
            }
        }
        let earlier = match numbers.into_iter().rfind(|earlier| *earlier < number) {
            // The earlier manifest only serves a figure for people, so damage to it must not stop new backups.
            Some(earlier) => archive.manifest(earlier).await.unwrap_or_default(),
            None => Manifest::default(),
        };
        manifest.automatic = running.automatic;
        manifest.new_bytes = manifest.shards.iter().map(|shard| new_bytes(shard, number, &earlier)).sum();
        match archive.write_manifest(&mut manifest).await {
            Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                tracing::warn!(%failure, "a file that the backup needs was deleted, so all data is copied again");
                return self.begin_next(target, RunningBackup { full: true, ..running }).await;
            }
            other => other?,
        }
        self.coverage.audit(self.archiver).await?;
        let (summary, at_ms) = (archive.summary(&manifest), manifest.at_ms);
        self.node
            .change_backups(Instant::now() + REQUEST_BOUND, move |backups, events| {
                let is_it = |target: &&mut BackupTarget| {
                    (target.archive_id, target.last_number) == (archive_id, number) && target.running.is_some()
                };
                let Some(target) = backups.targets.iter_mut().find(is_it) else { return Ok(()) };
                (target.running, target.last_completed_at_ms) = (None, at_ms);
                backups.targets.retain(|target| target.is_archive || target.running.is_some());
                backups.recent.push(summary.clone());
                backups.recent.drain(..backups.recent.len().saturating_sub(RECENT_KEPT));
                events.push(format!("backup {number} to {} is complete", summary.url));
                Ok(())
            })
            .await?;
        let pruning = async {
            let Some(keep) = target.schedule.and_then(|schedule| schedule.keep) else { return Ok(()) };
            let pruned = archive.prune(keep, false).await?;
            tracing::info!(backups = ?pruned.backups, files = pruned.files, "pruned the archive");
            Ok(())
        };
        self.archiver.note_outcome("pruning", pruning.await);
        Ok(())
    }
}

/// Returns the size of a shard's files that the earlier backup did not need.
fn new_bytes(shard: &ShardBackup, number: u64, earlier: &Manifest) -> u64 {
    let log_bytes = |shard: &ShardBackup| shard.log.map_or(0, |log| log.bytes);
    let Some(base) = &shard.base else { return 0 };
    if base.backup_number == number {
        return base::bytes_of(base) + log_bytes(shard).saturating_sub(base.log_bytes_before);
    }
    let before = earlier.shards.iter().find(|before| end_of(before).shard_id == end_of(shard).shard_id);
    log_bytes(shard).saturating_sub(before.map_or(base.log_bytes_before, log_bytes))
}
