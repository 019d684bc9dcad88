//! Keeps the archive's file END current, and knows up to which moment the archive can be restored.
//!
//! What the shards have written says too little: the log may have a gap, and the store may have
//! lost files. So the catalog's leader also *audits* the archive: it follows the files from the
//! newest backup on, as a restore would.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_archive::{Archive, Swap, usable_from_ms};
use cirrus_proto::internal::v1::{
    ArchiveEnd, ArchiveGap, ArchivedLogProgress, Manifest, RunningBackup, ShardArchiving, ShardEnd,
};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, ShardMap};
use cirrus_replication::Shard;
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT};
use tokio::time::Instant;

use super::archiver::{Archiver, Restorable};
use super::cut::AHEAD_MS_MAX;

const GAPS_KEPT: usize = 1024;
/// Without changes, the time in the file END is at most this old, beyond the archive's interval.
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Writes of the file END only conflict while the leader changes. More conflicts in a row are shown
/// to operators.
const EXPECTED_CONFLICTS_MAX: u32 = 3;
/// The time between two audits, unless something suggests a loss. It is longer for each shard,
/// since a store may charge for listings.
const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
const AUDIT_INTERVAL_PER_SHARD: Duration = Duration::from_secs(1);
/// The time between two audits is at least this multiple of the last one's duration. An audit lists
/// the whole log since the shards' last copies, which may have millions of files.
const AUDIT_PAUSE_FACTOR: u32 = 20;

#[derive(Default)]
pub(super) struct Coverage {
    written: Option<WrittenEnd>,
    /// `None`: the last audit may be outdated.
    audits_at: Option<Instant>,
    /// How often something has suggested a loss. An audit that has begun before does not count.
    suspicions: u64,
    /// The backup that the last audit has found to be necessary.
    remedy: Option<RunningBackup>,
    /// The first moment that the newest backup restores. A clock that is behind can leave the
    /// archive's end before it.
    restorable_from_ms: u64,
    /// The number of writes in a row that found the file END changed.
    conflicts: u32,
}

/// What an audit has found.
pub(super) struct Audit {
    /// `None` if the archive has no intact backup.
    newest: Option<Manifest>,
    found: cirrus_archive::Restorable,
    duration: Duration,
    /// As in [`Coverage`], when the audit began.
    suspicions: u64,
}

/// The file END as this leader has last written it.
struct WrittenEnd {
    end: ArchiveEnd,
    written_at: Instant,
    /// When the file was last written, or found to need no write.
    checked_at: Instant,
    /// When it last got new entries, by the cluster's clock.
    changed_at_ms: u64,
}

impl WrittenEnd {
    /// Whether the file was checked within `age_max`, and has all entries that the shards report.
    fn is_current(&self, reports: &BTreeMap<u32, ShardArchiving>, age_max: Duration) -> bool {
        self.checked_at.elapsed() < age_max
            && self.has_entries_of(&advanced(self.end.clone(), reports))
    }

    /// Whether a newer version of the file has only later times.
    fn has_entries_of(&self, newer: &ArchiveEnd) -> bool {
        let has_shard = |(shard_id, shard): (&u32, &ShardEnd)| {
            let written = self.end.shards.get(shard_id);
            written.is_some_and(|written| written.index == shard.index)
        };
        newer.gaps == self.end.gaps && newer.shards.iter().all(has_shard)
    }

    /// Whether a newer version of the file can wait. Without changes, the pauses between writes
    /// double, since a store charges for each write, and may keep every version.
    fn can_defer(&self, newer: &ArchiveEnd) -> bool {
        // This is 0 until every shard is archived past the last change.
        let idle_ms = self.end.reached_ms().saturating_sub(self.changed_at_ms);
        let pause = Duration::from_millis(idle_ms).min(IDLE_PAUSE_MAX);
        self.has_entries_of(newer) && self.written_at.elapsed() < pause
    }
}

impl Coverage {
    /// Returns the kind of backup that the last audit found necessary to make the latest changes
    /// restorable again; `None` if none is needed.
    pub(super) fn remedy(&self) -> Option<RunningBackup> {
        // An outdated audit may ask for a backup that has been made since.
        self.remedy.filter(|_| self.audits_at.is_some())
    }

    /// Writes the file END if a shard has archived entries. Otherwise, checks the file once it is
    /// older than `age_max`, and sometimes renews its times. With an `age_max` of 0, always does.
    pub(super) async fn record(
        &mut self,
        archiver: &Archiver,
        reports: &BTreeMap<u32, ShardArchiving>,
        age_max: Duration,
        cluster: &ClusterView,
        catalog: &Shard,
    ) -> Result<(), Failure> {
        if let Some(written) = &self.written
            && written.is_current(reports, age_max)
        {
            return Ok(());
        }

        let archive = archiver.checked().await?;
        let stored = archive.versioned_end().await?;
        let known = self.written.as_ref().map(|written| &written.end);
        let is_known = known == Some(&stored.end);
        let combined = merged(stored.end.clone(), known);

        // Read the clock only now, since reading the file may take long. Before resetting times
        // that seem to lie in the future, confirm with a read barrier that this node still leads: a
        // deposed leader might otherwise erase its successor's progress.
        let plausible = without_future(combined.clone(), cluster.now_ms());
        if plausible != combined {
            catalog
                .read_barrier(Instant::now() + REQUEST_TIMEOUT)
                .await?;
            self.suspect_loss();
        }
        let is_untouched = is_known && plausible == combined;
        let end = advanced(plausible, reports);

        if let Some(written) = &mut self.written
            && is_untouched
            && !age_max.is_zero()
            && written.can_defer(&end)
        {
            written.checked_at = Instant::now();
            return Ok(());
        }

        // Either another leader has written the file, or the store has gone back in time.
        if !is_known || end.gaps != stored.end.gaps {
            self.suspect_loss();
        }

        let swap = archive.replace_end(stored, end.clone()).await?;
        if swap == Swap::Conflict {
            self.conflicts += 1;
            return Err(conflict(archive.url(), self.conflicts));
        }
        self.conflicts = 0;

        // While the last audit holds and has found nothing wrong, what can be restored grows with
        // the archive's end.
        let is_sound = self.audits_at.is_some() && self.remedy.is_none();
        if is_sound && end.reached_ms() >= self.restorable_from_ms {
            archiver.restorable.lock().until_ms = end.reached_ms();
        }
        let changed_at_ms = match &self.written {
            Some(written) if written.has_entries_of(&end) => written.changed_at_ms,
            _ => cluster.now_ms(),
        };
        self.written = Some(WrittenEnd {
            end,
            written_at: Instant::now(),
            checked_at: Instant::now(),
            changed_at_ms,
        });
        Ok(())
    }

    /// Makes an audit due. Until then, the time that can be restored stands still.
    pub(super) fn suspect_loss(&mut self) {
        self.audits_at = None;
        self.suspicions += 1;
    }

    pub(super) fn is_audit_due(&self) -> bool {
        self.audits_at.is_none_or(|due_at| Instant::now() >= due_at)
    }

    /// Follows the archive's files from the newest backup on. The future does not borrow this, so
    /// that [`Self::record`] can go on meanwhile.
    pub(super) fn audit(
        &self,
        archive: Archive,
    ) -> impl Future<Output = Result<Audit, Failure>> + use<> {
        let suspicions = self.suspicions;
        async move {
            let began = Instant::now();
            let newest = match archive.nearest_manifest(u64::MAX).await {
                Err(failure) if failure.reason == Reason::ArchiveDamaged => None,
                other => other?,
            };
            let found = archive.restorable(newest.as_slice()).await?;
            Ok(Audit {
                newest,
                found,
                duration: began.elapsed(),
                suspicions,
            })
        }
    }

    /// Publishes up to when the archive can be restored, and notes which backup would mend it.
    pub(super) fn conclude_audit(&mut self, archiver: &Archiver, audit: Audit) {
        // The audit may have missed the loss, so another one stays due.
        if audit.suspicions != self.suspicions {
            return;
        }
        let Audit { newest, found, .. } = audit;

        // After a gap, the shards copy their states again by themselves. But they do not know of
        // lost files, which therefore take a full backup.
        let needs_full_backup = newest.is_none() || !found.damage.is_empty();
        let needs_backup = needs_full_backup || found.interruption.is_some();
        self.remedy = needs_backup.then_some(RunningBackup {
            full: needs_full_backup,
            automatic: true,
        });

        let was_interrupted = archiver.restorable.lock().interruption.is_some();
        if !was_interrupted && let Some(problem) = &found.interruption {
            tracing::warn!(
                url = archiver.url,
                problem,
                "recent changes cannot be restored until the next backup is complete"
            );
        }
        *archiver.restorable.lock() = Restorable {
            until_ms: found.spans.last().map_or(0, |span| span.until_ms),
            interruption: found.interruption,
        };
        self.restorable_from_ms = newest.as_ref().map_or(0, usable_from_ms);

        let shard_count = newest.map_or(0, |newest| newest.shards.len() as u32);
        let interval = AUDIT_INTERVAL + AUDIT_INTERVAL_PER_SHARD * shard_count;
        let pause = interval.max(audit.duration * AUDIT_PAUSE_FACTOR);
        self.audits_at = Some(Instant::now() + pause);
    }
}

/// Returns the failure for the last of `count` conflicts in a row. Either way, the next round tries
/// again.
fn conflict(url: &str, count: u32) -> Failure {
    if count <= EXPECTED_CONFLICTS_MAX {
        return Failure::new(
            Reason::NotLeader,
            format!(
                "another node recorded the progress of the backups at {url} concurrently; this is \
                 normal after a failover, and needs no action"
            ),
        );
    }
    let text = format!(
        "the progress of the backups at {url} cannot be recorded: {count} conditional writes in a \
         row were refused; check that the store supports conditional writes \
         (docs/operations/backups.md)"
    );
    Failure::new(Reason::ArchiveUnavailable, text)
}

/// Combines two ends of one shard: the place of the one that is further, and the later time.
fn later(one: ShardEnd, other: ShardEnd) -> ShardEnd {
    let further = if one.index > other.index { one } else { other };
    ShardEnd {
        until_ms: one.until_ms.max(other.until_ms),
        ..further
    }
}

/// Merges the stored file END with the version that this leader last wrote (`known`), keeping the
/// furthest progress of each shard and the gaps of both.
fn merged(mut end: ArchiveEnd, known: Option<&ArchiveEnd>) -> ArchiveEnd {
    let Some(known) = known else {
        return end;
    };
    if *known == end {
        return end;
    }

    for (shard_id, known_shard) in &known.shards {
        end.shards
            .entry(*shard_id)
            .and_modify(|stored| *stored = later(*stored, *known_shard))
            .or_insert(*known_shard);
    }

    let lost_gaps: Vec<ArchiveGap> = known
        .gaps
        .iter()
        .filter(|gap| !end.gaps.contains(gap))
        .copied()
        .collect();
    end.gaps.extend(lost_gaps);
    end.until_ms = end.until_ms.max(known.until_ms);
    end
}

/// Resets to 0 (unknown) the times that lie in the future, because a clock was ahead. Otherwise,
/// the archive would claim to cover changes that have not happened yet.
fn without_future(mut end: ArchiveEnd, now_ms: u64) -> ArchiveEnd {
    let latest_plausible_ms = now_ms + AHEAD_MS_MAX;
    for shard in end.shards.values_mut() {
        if shard.until_ms > latest_plausible_ms {
            shard.until_ms = 0;
        }
    }
    if end.until_ms > latest_plausible_ms {
        end.until_ms = 0;
    }
    end
}

/// Returns the contents of the file END, updated with the progress and the gaps that the shards'
/// leaders report.
fn advanced(mut end: ArchiveEnd, reports: &BTreeMap<u32, ShardArchiving>) -> ArchiveEnd {
    for (shard_id, report) in reports {
        let backup = report.backup.as_ref();
        let log = backup.and_then(|backup| backup.log).unwrap_or_default();
        if let Some(gap) = gap_before(&log, *shard_id, &end) {
            end.gaps.push(gap);
        }

        let log_end = log.end.unwrap_or_default();
        let reported = ShardEnd {
            index: log_end.index,
            until_ms: log.until_ms,
            slots: log_end.slots,
        };
        let recorded = end.shards.entry(*shard_id).or_default();
        *recorded = later(*recorded, reported);
    }

    let excess_count = end.gaps.len().saturating_sub(GAPS_KEPT);
    end.gaps.drain(..excess_count);

    if let Some(reached_ms) = reached_by_all_shards(&end) {
        end.until_ms = end.until_ms.max(reached_ms);
    }
    end
}

/// Returns the gap between what the file has of a shard and the unbroken part of its log, if there
/// is one.
fn gap_before(log: &ArchivedLogProgress, shard_id: u32, end: &ArchiveEnd) -> Option<ArchiveGap> {
    let before = match end.shards.get(&shard_id) {
        Some(recorded) => *recorded,
        // A new shard may have purged the beginning of its log. If not, this gap lies before the
        // split, where no reader comes.
        None if end.until_ms > 0 => ShardEnd {
            until_ms: end.until_ms,
            ..ShardEnd::default()
        },
        // The archive has only just begun.
        None => return None,
    };
    if before.index >= log.unbroken_after {
        return None;
    }
    Some(ArchiveGap {
        shard_id,
        before: Some(before),
        last_index: log.unbroken_after,
    })
}

/// Returns the time that every shard has reached; `None` unless the file has the catalog, and each
/// slot exactly once.
fn reached_by_all_shards(end: &ArchiveEnd) -> Option<u64> {
    let mut shards: Vec<(&u32, &ShardEnd)> = end.shards.iter().collect();
    shards.sort_unstable_by_key(|(shard_id, _)| **shard_id);
    let ranges = shards.iter().filter_map(|(_, shard)| shard.slots).collect();

    let has_all_shards =
        end.shards.contains_key(&CATALOG_SHARD) && ShardMap::of_ranges(ranges).is_some();
    if !has_all_shards {
        return None;
    }
    end.shards.values().map(|shard| shard.until_ms).min()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::internal::v1::{LogCursor, ShardBackup};
    use cirrus_proto::v1::SlotRange;

    use super::*;

    /// Returns the reports of the catalog, and of data shards with their slots and the beginnings
    /// of their logs.
    fn reports(until_ms: u64, shards: &[(SlotRange, u64)]) -> BTreeMap<u32, ShardArchiving> {
        let report = |(slots, unbroken_after)| {
            let end = Some(LogCursor {
                index: until_ms,
                slots,
                ..Default::default()
            });
            let log = Some(ArchivedLogProgress {
                end,
                unbroken_after,
                until_ms,
                ..Default::default()
            });
            ShardArchiving {
                backup: Some(ShardBackup {
                    log,
                    ..Default::default()
                }),
                ..Default::default()
            }
        };
        let data = shards.iter().map(|(slots, after)| (Some(*slots), *after));
        (0..)
            .zip([(None, 0)].into_iter().chain(data).map(report))
            .collect()
    }

    #[test]
    fn the_archive_reaches_past_a_split_only_with_both_halves() {
        let [lower, upper] = SlotRange::ALL.halves().unwrap();
        let end = advanced(ArchiveEnd::default(), &reports(10, &[(SlotRange::ALL, 0)]));
        let end = advanced(end, &reports(20, &[(lower, 0)]));
        assert_eq!(end.reached_ms(), 10);
        // The split was entry 15, but the new shard's log begins later.
        let end = advanced(end, &reports(30, &[(lower, 0), (upper, 18)]));
        assert_eq!(
            (end.reached_ms(), end.before_gap(2, 15).unwrap().until_ms),
            (30, 10)
        );
        assert_eq!(end.before_gap(2, 18), None);
    }

    #[test]
    fn without_changes_the_file_end_is_written_less_and_less_often() {
        const CHANGED_AT_MS: u64 = 1_000_000;
        let shards = [(SlotRange::ALL, 0)];
        let can_defer = |reached_ms: u64, age_seconds: u64, has_new_entries: bool| {
            let end = advanced(ArchiveEnd::default(), &reports(reached_ms, &shards));
            let later_ms = reached_ms + u64::from(has_new_entries);
            let newer = advanced(end.clone(), &reports(later_ms, &shards));
            let written = WrittenEnd {
                end,
                written_at: Instant::now() - Duration::from_secs(age_seconds),
                checked_at: Instant::now(),
                changed_at_ms: CHANGED_AT_MS,
            };
            written.can_defer(&newer)
        };

        // The last change cannot be restored yet.
        assert!(!can_defer(CHANGED_AT_MS - 1, 0, false));
        assert!(can_defer(CHANGED_AT_MS + 50_000, 3, false));
        assert!(!can_defer(CHANGED_AT_MS + 50_000, 3, true));
        assert!(!can_defer(CHANGED_AT_MS + 50_000, 50, false));
        assert!(!can_defer(CHANGED_AT_MS + 86_400_000, 60, false));
    }

    #[test]
    fn a_clock_that_was_ahead_leaves_no_trace() {
        let end = advanced(
            ArchiveEnd::default(),
            &reports(86_400_000, &[(SlotRange::ALL, 0)]),
        );
        assert_eq!(
            advanced(
                without_future(end, 30),
                &reports(20, &[(SlotRange::ALL, 0)])
            )
            .reached_ms(),
            20
        );
    }
}
