//! On the catalog's leader: records how far an archive reaches, begins the backups that are due, and completes the running one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::end_of;
use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_proto::internal::v1::history_request::Kind;
use cirrus_proto::internal::v1::{
    ArchiveEnd, ArchiveGap, BackupTarget, Manifest, RunningBackup, ShardArchiving, ShardBackup, ShardEnd,
};
use cirrus_proto::settings::ARCHIVE_INTERVAL_MS;
use cirrus_proto::{Failure, Reason, ShardMap};
use tokio::time::Instant;

use super::requests::begin_backup;
use super::{Archiver, base};
use crate::history::replicas::REQUEST_BOUND;
use crate::node::ClusterNode;

/// The time between two rounds while a backup is running. Otherwise, a round follows after the archive's interval, or after a second.
const TICK: Duration = Duration::from_millis(200);
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_BOUND: Duration = Duration::from_secs(2);
const GAPS_KEPT: usize = 1024;
pub(super) const RECENT_KEPT: usize = 8;

/// What the nodes report about one URL.
#[derive(Default)]
pub(super) struct Reports {
    pub(super) shards: BTreeMap<u32, ShardArchiving>,
    pub(super) problems: Vec<String>,
}

pub(super) fn until_ms(report: &ShardArchiving) -> u64 {
    report.backup.as_ref().and_then(|backup| backup.log).map_or(0, |log| log.until_ms)
}

impl ClusterNode {
    /// Asks all nodes. Leaves out those that do not answer.
    pub(super) async fn archiving_reports(&self, archive_id: u64, with_bases: bool) -> Reports {
        let mut all = Reports::default();
        for (node_id, answer) in self.ask_all(Kind::DescribeArchiving(with_bases), Instant::now() + REPORT_BOUND).await
        {
            for report in
                answer.into_iter().flat_map(|answer| answer.archiving).filter(|report| report.archive_id == archive_id)
            {
                all.problems.extend(report.problems.iter().map(|problem| format!("node {node_id}: {problem}")));
                for shard in report.shards {
                    let known = all
                        .shards
                        .entry(shard.backup.as_ref().map_or(0, |backup| end_of(backup).shard_id))
                        .or_default();
                    // A deposed leader may still report.
                    if until_ms(known) <= until_ms(&shard) {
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

pub(super) async fn run(node: Arc<ClusterNode>, archiver: Arc<Archiver>) {
    // The file END as this leader has last read or written it, and when.
    let (mut end, mut due_at) = (None, Instant::now());
    loop {
        tokio::time::sleep(TICK).await;
        let leads = node.replication.shard(CATALOG_SHARD).is_some_and(|shard| shard.leads());
        let Some(target) = node.target_of(&archiver).filter(|_| leads) else {
            end = None;
            archiver.note_outcome("recording the archive's progress", Ok(()));
            archiver.note_outcome("pruning", Ok(()));
            continue;
        };
        if target.running.is_some() || Instant::now() >= due_at {
            due_at =
                Instant::now() + QUIET_INTERVAL.min(Duration::from_millis(node.layout().setting(&ARCHIVE_INTERVAL_MS)));
            let outcome = coordinate(&node, &archiver, &target, &mut end).await;
            archiver.note_outcome("recording the archive's progress", outcome);
        }
    }
}

async fn coordinate(
    node: &ClusterNode,
    archiver: &Archiver,
    target: &BackupTarget,
    end: &mut Option<(ArchiveEnd, Instant)>,
) -> Result<(), Failure> {
    let mut reports = node.archiving_reports(target.archive_id, false).await;
    let mut parts = reports.parts_of(target.last_number).filter(|_| target.running.is_some());
    if parts.is_some() {
        reports = node.archiving_reports(target.archive_id, true).await;
        parts = reports.parts_of(target.last_number);
    }
    let interval = Duration::from_millis(node.layout().setting(&ARCHIVE_INTERVAL_MS));
    record_end(archiver, &reports, end, if parts.is_some() { Duration::ZERO } else { interval }).await?;
    if let Some(parts) = parts {
        return complete(node, archiver, target, parts).await;
    }
    let every_ms = target.schedule.map_or(0, |schedule| schedule.every_ms);
    let is_scheduled = every_ms > 0 && node.now_ms() >= target.last_begun_at_ms.saturating_add(every_ms);
    let lacks_base = reports.shards.values().any(|shard| shard.needs_base) && node.layout().planned_splits.is_empty();
    if target.running.is_none() && (is_scheduled || lacks_base) {
        begin_next(node, target, RunningBackup { full: false, automatic: !is_scheduled }).await?;
    }
    Ok(())
}

/// Writes the file END if a shard has archived entries, or if the file is older than `age_max`. Its figures never go back.
async fn record_end(
    archiver: &Archiver,
    reports: &Reports,
    known: &mut Option<(ArchiveEnd, Instant)>,
    age_max: Duration,
) -> Result<(), Failure> {
    let mut end = match known {
        Some((end, _)) => end.clone(),
        None => match archiver.checked().await?.end().await {
            // The reports replace a damaged file.
            Err(failure) if failure.reason == Reason::ArchiveDamaged => ArchiveEnd::default(),
            other => other?.unwrap_or_default(),
        },
    };
    let mut is_due = known.as_ref().is_none_or(|(_, written)| written.elapsed() >= age_max);
    for (shard_id, report) in &reports.shards {
        let log = report.backup.as_ref().and_then(|backup| backup.log).unwrap_or_default();
        let before = end.shards.get(shard_id).copied().filter(|known| known.index < log.unbroken_after);
        end.gaps.extend(before.map(|_| ArchiveGap { shard_id: *shard_id, before, last_index: log.unbroken_after }));
        end.gaps.drain(..end.gaps.len().saturating_sub(GAPS_KEPT));
        let (shard, index) = (end.shards.entry(*shard_id).or_default(), log.end.unwrap_or_default().index);
        is_due |= index > shard.index;
        *shard = ShardEnd { index: shard.index.max(index), until_ms: shard.until_ms.max(until_ms(report)) };
    }
    if is_due {
        archiver.checked().await?.write_end(end.clone()).await?;
        *known = Some((end, Instant::now()));
    }
    Ok(())
}

/// Begins the backup after the target's last one, unless somebody else has.
async fn begin_next(node: &ClusterNode, seen: &BackupTarget, running: RunningBackup) -> Result<(), Failure> {
    let (seen, now_ms) = (seen.clone(), node.now_ms());
    node.change_layout(false, Instant::now() + REQUEST_BOUND, move |draft| {
        let targets = draft.layout.backups_mut().targets.iter_mut();
        let event =
            targets.into_iter().find(|target| **target == seen).map(|target| begin_backup(target, running, now_ms));
        draft.events.extend(event);
        Ok(())
    })
    .await
}

async fn complete(
    node: &ClusterNode,
    archiver: &Archiver,
    target: &BackupTarget,
    shards: Vec<ShardBackup>,
) -> Result<(), Failure> {
    let archive = archiver.checked().await?;
    let (archive_id, number, running) = (target.archive_id, target.last_number, target.running.unwrap_or_default());
    let earlier = match archive.backup_numbers().await?.into_iter().rfind(|earlier| *earlier < number) {
        // The earlier manifest only serves a figure for people, so damage to it must not stop new backups.
        Some(earlier) => archive.manifest(earlier).await.unwrap_or_default(),
        None => Manifest::default(),
    };
    let at_ms = shards
        .iter()
        .map(|shard| shard.log.unwrap_or_default().until_ms.max(end_of(shard).clock_ms))
        .max()
        .unwrap_or(0);
    let new_bytes = shards.iter().map(|shard| new_bytes(shard, number, &earlier)).sum();
    let mut manifest = Manifest { number, at_ms, automatic: running.automatic, shards, bytes: 0, new_bytes };
    match archive.write_manifest(&mut manifest).await {
        Err(failure) if failure.reason == Reason::ArchiveDamaged => {
            tracing::warn!(%failure, "a file that the backup needs was deleted, so all data is copied again");
            return begin_next(node, target, RunningBackup { full: true, ..running }).await;
        }
        other => other?,
    }
    let summary = archive.summary(&manifest);
    node.change_layout(false, Instant::now() + REQUEST_BOUND, move |draft| {
        let backups = draft.layout.backups_mut();
        let is_it = |target: &&mut BackupTarget| {
            (target.archive_id, target.last_number) == (archive_id, number) && target.running.is_some()
        };
        let Some(target) = backups.targets.iter_mut().find(is_it) else { return Ok(()) };
        (target.running, target.last_completed_at_ms) = (None, at_ms);
        backups.targets.retain(|target| target.is_archive || target.running.is_some());
        backups.recent.push(summary.clone());
        backups.recent.drain(..backups.recent.len().saturating_sub(RECENT_KEPT));
        draft.events.push(format!("backup {number} to {} is complete", summary.url));
        Ok(())
    })
    .await?;
    let pruning = async {
        let Some(keep) = target.schedule.and_then(|schedule| schedule.keep) else { return Ok(()) };
        let pruned = archive.prune(keep, false).await?;
        tracing::info!(backups = ?pruned.backups, files = pruned.files, "pruned the archive");
        Ok(())
    };
    archiver.note_outcome("pruning", pruning.await);
    Ok(())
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
