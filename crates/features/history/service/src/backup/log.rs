//! Writes the new log entries of a shard that this node leads to one archive.
//!
//! A segment is written first, and then noted in the shard. If the leader fails in between, the
//! next one finds the segment in a listing, and goes on after it.

use std::sync::Arc;

use cirrus_archive::{Archive, ArchivedLog, SEGMENT_BYTES, SegmentName, SmallSegments};
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{
    ArchivedLogProgress, BackupTarget, Base, LogCursor, LogSegment, ShardArchiving, ShardBackup,
};
use cirrus_proto::{Failure, Reason, refused};
use cirrus_replication::Shard;
use cirrus_routing::{REQUEST_TIMEOUT, RequestPath};
use prost::Message as _;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::archiver::{Archiver, ShardNotes, note_archive};
use super::base;

/// A small segment mostly waits for the store's latency.
const SHARDS_AT_ONCE: usize = 16;
/// Large segments share the bandwidth, and each must arrive within the store's timeout.
const LARGE_WRITES_AT_ONCE: usize = 4;
const LARGE_BYTES: usize = 256 << 10;
/// Each reads many files at once, and must leave most of the store's requests to new segments.
const MERGES_AT_ONCE: usize = 4;
/// The number of log entries without changes that may stay unarchived. Storing the progress itself
/// adds such an entry, and archiving that one would add another, without end.
const IDLE_ENTRIES_MAX: u64 = 2;

/// What a shard's rounds remember during one term.
#[derive(Default)]
pub(super) struct ShardProgress {
    /// Whether a listing has shown that the archive has no entries beyond the shard's note.
    has_listed: bool,
    /// Those that an earlier leader has left stay small.
    small_segments: SmallSegments,
    /// At most one merge. It runs beside the rounds, so that new entries do not wait for it.
    merging: JoinSet<Result<SmallSegments, Failure>>,
}

/// Limits the work of all rounds for one URL.
pub(super) struct Permits {
    shards: Semaphore,
    large_writes: Semaphore,
    merges: Semaphore,
}

impl Default for Permits {
    fn default() -> Self {
        Permits {
            shards: Semaphore::new(SHARDS_AT_ONCE),
            large_writes: Semaphore::new(LARGE_WRITES_AT_ONCE),
            merges: Semaphore::new(MERGES_AT_ONCE),
        }
    }
}

/// What the shards share that are due at the same time.
pub(super) struct Round {
    pub(super) path: RequestPath,
    pub(super) archiver: Arc<Archiver>,
    pub(super) permits: Arc<Permits>,
    pub(super) target: BackupTarget,
    pub(super) backups_version: u64,
    /// Checked once, and only if there is something to write.
    pub(super) archive: OnceCell<Result<Archive, Failure>>,
}

impl Round {
    /// Archives a shard's new entries.
    pub(super) async fn serve(
        &self,
        shard: &Shard,
        progress: &mut ShardProgress,
    ) -> Result<(), Failure> {
        let _permit = self.permits.shards.acquire().await;
        let outcome = self.catch_up(shard, progress).await;
        if outcome.is_err() {
            // A write that seemed to fail may have arrived.
            progress.has_listed = false;
        } else {
            let mut archived_for = self.archiver.log_archived_for.lock();
            archived_for.insert(shard.id(), self.target.last_number);
        }
        outcome
    }

    async fn archive(&self) -> Result<Archive, Failure> {
        self.archive
            .get_or_init(|| self.archiver.checked())
            .await
            .clone()
    }

    /// Archives all changes that the shard has acknowledged, and reports that.
    async fn catch_up(&self, shard: &Shard, progress: &mut ShardProgress) -> Result<(), Failure> {
        // The time is read first, so that the log's end has all that was acknowledged before it.
        let until_ms = self.path.cluster.now_ms();
        let last_index = self.last_index(shard).await?;
        let ShardNotes { log, base } = self.archiver.notes(shard).await?;
        let log = self.resume(shard, log).await?;
        self.report_first(shard, log);
        let mut log = self.conclude_merge(shard, progress, log).await?;

        let base_index = base.as_ref().map_or(0, |base| base.last_index);
        let base_start = base.as_ref().and_then(|base| base.start);
        let base_start_index = base_start.map_or(0, |start| start.index);
        while let Some(cursor) = log.end
            && cursor.index < last_index
        {
            let gathered = match self.gather(&cursor, last_index).await {
                Err(failure) if failure.reason == Reason::HistoryPurged => {
                    tracing::error!(
                        %failure,
                        url = self.target.url,
                        "the continuous backup has missed changes, so that period cannot be \
                         restored; Cirrus makes a new backup automatically"
                    );
                    log = self.begin_after_gap(shard, log.bytes).await?;
                    break;
                }
                other => other?,
            };
            // Until a listing shows otherwise, the archive may have more than the shard has noted.
            let unnoted = if progress.has_listed {
                None
            } else {
                self.unnoted(shard, &cursor, progress).await?
            };
            // A base needs all entries up to its last chunk, even those without changes.
            let base_waits = base_index > cursor.index;
            if unnoted.is_none() && is_idle(&gathered, &cursor) && !base_waits {
                break;
            }

            // What an earlier leader has written only needs to be noted.
            let archive = self.archive().await?;
            let end = cursor_after(cursor, unnoted.as_ref().unwrap_or(&gathered));
            let written = match unnoted {
                Some(_) => None,
                None => Some(self.write(&archive, gathered).await?),
            };
            let written_bytes = written.map_or(0, |name| name.bytes);
            metrics::counter!("cirrus_archive_bytes_total").increment(written_bytes);

            log.end = Some(end);
            log.bytes += written_bytes;
            if end.index >= last_index {
                log.until_ms = until_ms;
            }
            note_archive(shard, log.archive_id, Some(Note::Log(log))).await?;

            if let Some(written) = written {
                progress.small_segments.add(written);
                self.begin_merge(archive, progress, base_start_index);
            }
        }

        self.report(shard, ArchivedLogProgress { until_ms, ..log }, base);
        Ok(())
    }

    async fn write(&self, archive: &Archive, segment: LogSegment) -> Result<SegmentName, Failure> {
        if segment.encoded_len() < LARGE_BYTES {
            return archive.write_segment(segment).await;
        }
        let _permit = self.permits.large_writes.acquire().await;
        archive.write_segment(segment).await
    }

    /// Begins to merge a shard's small segments if there are enough, unless a merge is running.
    fn begin_merge(&self, archive: Archive, progress: &mut ShardProgress, base_start_index: u64) {
        if !progress.merging.is_empty() {
            return;
        }
        let Some(batch) = progress.small_segments.take_batch(base_start_index) else {
            return;
        };

        let permits = self.permits.clone();
        progress.merging.spawn(async move {
            let _permit = permits.merges.acquire().await;
            archive.merge(batch).await
        });
    }

    /// Takes the outcome of a merge that has ended, and returns the progress from which the shard
    /// goes on.
    async fn conclude_merge(
        &self,
        shard: &Shard,
        progress: &mut ShardProgress,
        log: ArchivedLogProgress,
    ) -> Result<ArchivedLogProgress, Failure> {
        let Some(ended) = progress.merging.try_join_next() else {
            return Ok(log);
        };
        match ended? {
            Ok(rest) => progress.small_segments.put_back(rest),
            // No restore gets past that file, so the log is as broken as by a gap.
            Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                tracing::error!(
                    %failure,
                    "the continuous backup has a damaged file; Cirrus makes a new backup \
                     automatically. Check the backup store"
                );
                return self.begin_after_gap(shard, log.bytes).await;
            }
            Err(failure) => {
                metrics::counter!("cirrus_archive_failures_total").increment(1);
                tracing::warn!(
                    %failure,
                    "some small files of the continuous backup stay unmerged; no change is lost"
                );
            }
        }
        Ok(log)
    }

    /// Returns the index up to which a shard's log has all acknowledged changes.
    async fn last_index(&self, shard: &Shard) -> Result<u64, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let end = self.path.reader.own_log_end(shard, deadline).await?;
        Ok(end.index)
    }

    /// Returns the progress from which a shard goes on. Begins its log in the archive if it has
    /// noted none of its own.
    async fn resume(
        &self,
        shard: &Shard,
        noted: Option<ArchivedLogProgress>,
    ) -> Result<ArchivedLogProgress, Failure> {
        match noted {
            Some(log) if log.end.is_some_and(|end| end.shard_id == shard.id()) => Ok(log),
            // The shard was split off, and its log continues its parent's.
            Some(inherited) => {
                let start = shard.first_position().await?;
                // The size begins at 0, since this shard has no segments of its own yet.
                self.begin_at(shard, start, 0, inherited.until_ms).await
            }
            None => self.begin(shard, 0).await,
        }
    }

    /// Gives a shard a report if it has none yet, so that it shows even if this round fails.
    fn report_first(&self, shard: &Shard, log: ArchivedLogProgress) {
        let first_report = ShardArchiving {
            backup: Some(ShardBackup {
                log: Some(log),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut reports = self.archiver.shards.lock();
        reports.entry(shard.id()).or_insert(first_report);
    }

    /// Like [`Self::begin`], but counts a gap.
    async fn begin_after_gap(
        &self,
        shard: &Shard,
        bytes: u64,
    ) -> Result<ArchivedLogProgress, Failure> {
        metrics::counter!("cirrus_archive_gaps_total").increment(1);
        self.begin(shard, bytes).await
    }

    /// Starts to archive a shard's log from its current position, without continuing earlier
    /// segments. `bytes` is the size of those segments.
    async fn begin(&self, shard: &Shard, bytes: u64) -> Result<ArchivedLogProgress, Failure> {
        let until_ms = self.path.cluster.now_ms();
        // The start is stored twice on purpose. The first command makes all replicas stop purging
        // their logs, so they are sure to keep the entries after the second start.
        self.begin_at(shard, shard.position(), bytes, until_ms)
            .await?;
        self.begin_at(shard, shard.position(), bytes, until_ms)
            .await
    }

    /// Notes in a shard that a new unbroken run of its log begins after `start`.
    async fn begin_at(
        &self,
        shard: &Shard,
        start: LogCursor,
        bytes: u64,
        until_ms: u64,
    ) -> Result<ArchivedLogProgress, Failure> {
        let archive_id = self.target.archive_id;
        let start = self.path.cluster.with_slots(start);
        let backups_version = self.backups_version;
        let log = ArchivedLogProgress {
            archive_id,
            end: Some(start),
            unbroken_after: start.index,
            bytes,
            until_ms,
            backups_version,
        };
        note_archive(shard, archive_id, Some(Note::Log(log))).await?;
        Ok(log)
    }

    /// Returns the entries after a cursor, up to `last_index` or the size of a segment.
    async fn gather(&self, cursor: &LogCursor, last_index: u64) -> Result<LogSegment, Failure> {
        let mut segment = LogSegment::empty_at(cursor);
        let mut next = *cursor;
        let mut bytes = 0;
        while next.index < last_index && bytes < SEGMENT_BYTES {
            let part = self.path.reader.read_replicas(&next).await?;
            if part.last_index == next.index {
                // The replica that answered lacks entries that this node has applied as the leader.
                return Err(self.path.router.elsewhere(cursor.shard_id));
            }
            bytes += part.encoded_len();
            next.finish(&part);
            segment.append(part);
        }
        Ok(segment)
    }

    /// Returns the entries after `cursor` that are in the archive already, because a leader wrote
    /// them but failed to store that progress. If there are none, marks the archive as listed in
    /// `progress`.
    async fn unnoted(
        &self,
        shard: &Shard,
        cursor: &LogCursor,
        progress: &mut ShardProgress,
    ) -> Result<Option<LogSegment>, Failure> {
        let archive = self.archive().await?;
        let segments = archive
            .segments_after(cursor.shard_id, cursor.index)
            .await?;
        let last_archived_index = segments.last().map_or(0, |last| last.last_index);
        if last_archived_index <= cursor.index {
            progress.has_listed = true;
            return Ok(None);
        }

        // If the nodes were started from old copies of their directories, the archive has other
        // entries under the same indexes. So what it has must fit the shard's log.
        let is_within_log = last_archived_index <= self.last_index(shard).await?;
        let has_next_entry = segments
            .iter()
            .any(|segment| (segment.after_index..segment.last_index).contains(&cursor.index));
        if is_within_log
            && has_next_entry
            && let Some(found) = ArchivedLog::new(archive).read(cursor, 0).await?
            && self.is_in_log(cursor, &found).await?
        {
            return Ok(Some(found));
        }

        let text = format!(
            "{} has changes that shard {} never had, perhaps because old data directories were \
             put back. Run `cirrus backup stop`, and back up to a new location",
            self.target.url, cursor.shard_id
        );
        Err(refused(text))
    }

    /// Whether the shard's log has the same entries after a cursor as a segment.
    async fn is_in_log(&self, cursor: &LogCursor, segment: &LogSegment) -> Result<bool, Failure> {
        let mut in_log = LogSegment::empty_at(cursor);
        let mut next = *cursor;
        while next.index < segment.last_index {
            let part = self.gather(&next, segment.last_index).await?;
            next.finish(&part);
            in_log.append(part);
        }

        // The last part may reach beyond the segment.
        let entries = in_log
            .entries
            .iter()
            .take_while(|entry| entry.index <= segment.last_index);
        Ok(entries.eq(&segment.entries))
    }

    /// Publishes how far a shard is archived, and whether it has its part of the last backup.
    fn report(&self, shard: &Shard, log: ArchivedLogProgress, noted_base: Option<Base>) {
        let target = &self.target;
        let base = base::continued_by(noted_base, &log);
        let mut report = ShardArchiving {
            needs_base: true,
            ..Default::default()
        };

        let mut has_serving_base = false;
        if let Some(base) = &base {
            report.needs_base = !base::is_complete(base);
            if base.backup_number == target.last_number {
                report.copied_bytes = base::bytes_of(base);
            }

            has_serving_base = base::serves(base, &log, target);
            let log_completes_base = log.end.is_some_and(|end| base.last_index <= end.index);
            let is_intact = self.archiver.is_known_intact(shard.id(), base, target);
            if has_serving_base && log_completes_base && is_intact {
                report.ready_for = target.last_number;
            }
        }

        // While the state is being copied, its size is an estimate of the total.
        report.total_bytes = report.copied_bytes;
        if target.running.is_some() && !has_serving_base {
            let sizes = shard.state().statistics();
            let state_bytes = sizes.disk_bytes + sizes.memory_bytes;
            report.total_bytes = report.copied_bytes.max(state_bytes);
        }

        report.backup = Some(ShardBackup {
            base,
            log: Some(log),
            included: None,
        });
        self.archiver.shards.lock().insert(shard.id(), report);
    }
}

/// Whether the segment after a cursor has no changes, and so few entries that they can wait.
fn is_idle(segment: &LogSegment, cursor: &LogCursor) -> bool {
    segment.entries.is_empty() && segment.last_index <= cursor.index + IDLE_ENTRIES_MAX
}

/// Returns a cursor as it is after the next segment.
fn cursor_after(mut cursor: LogCursor, segment: &LogSegment) -> LogCursor {
    for entry in &segment.entries {
        // A shard that is split off is archived by its own leader.
        let _child = cursor.pass(entry);
    }
    cursor.finish(segment);
    cursor
}
