//! Writes the log of the shards that this node leads to one archive.
//!
//! A segment is written first, and then noted in the shard. If the leader fails in between, the
//! next one finds the segment in a listing, and goes on after it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::{Archive, ArchivedLog, SEGMENT_BYTES, SegmentName};
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{
    ArchivedLogProgress, BackupTarget, Base, LogCursor, LogSegment, ShardArchiving, ShardBackup,
};
use cirrus_proto::settings::ARCHIVE_INTERVAL_MS;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Shard;
use cirrus_routing::{ClusterView, REQUEST_TIMEOUT, ReplicaReader, Router};
use futures::StreamExt as _;
use prost::Message as _;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::archiver::{Archiver, Archivers, RETRY_PAUSE, ShardNotes, is_problem, store_progress};
use super::base;

const SHARDS_AT_ONCE: usize = 4;
/// The number of log entries without changes that may stay unarchived. Storing the progress itself
/// adds such an entry, and archiving that one would add another, without end.
const IDLE_ENTRIES_MAX: u64 = 2;

/// What the task remembers about a shard during one term.
#[derive(Default)]
struct ShardProgress {
    term: u64,
    due_at: Option<Instant>,
    /// The last backup that had begun before the last round.
    backup_number: u64,
    /// Whether a listing has shown that the archive has no entries beyond the shard's note.
    has_listed: bool,
    has_failed: bool,
    /// The small files that wait to be merged. Those that an earlier leader has left stay small.
    small_segments: Vec<SegmentName>,
}

impl ShardProgress {
    /// Whether the shard's interval is over, or another backup has begun since its last round.
    fn is_due(&self, target: &BackupTarget, now: Instant) -> bool {
        self.due_at.is_none_or(|due_at| due_at <= now) || self.backup_number != target.last_number
    }
}

/// One round over the shards that are due.
struct Round<'r> {
    cluster: &'r ClusterView,
    router: &'r Router,
    reader: &'r ReplicaReader,
    archiver: &'r Archiver,
    target: &'r BackupTarget,
    backups_version: u64,
    /// Checked once, and only if there is something to write.
    archive: OnceCell<Result<Archive, Failure>>,
}

/// The task that writes the log to one URL.
pub(super) struct LogArchiving {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    reader: Arc<ReplicaReader>,
    archivers: Arc<Archivers>,
    archiver: Arc<Archiver>,
    states: BTreeMap<u32, ShardProgress>,
}

impl LogArchiving {
    pub(super) fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        reader: &Arc<ReplicaReader>,
        archivers: &Arc<Archivers>,
        archiver: &Arc<Archiver>,
    ) -> Self {
        LogArchiving {
            cluster: cluster.clone(),
            router: router.clone(),
            reader: reader.clone(),
            archivers: archivers.clone(),
            archiver: archiver.clone(),
            states: BTreeMap::new(),
        }
    }

    /// Updates `states` to the shards that this node leads. Drops the progress and the report of a
    /// shard that it no longer leads, or whose Raft term has changed.
    fn track_shards(&mut self, shards: &BTreeMap<u32, Arc<Shard>>) {
        self.states.retain(|shard_id, progress| {
            shards
                .get(shard_id)
                .is_some_and(|shard| shard.term() == progress.term)
        });
        self.archiver
            .shards
            .lock()
            .retain(|shard_id, _| self.states.contains_key(shard_id));

        for (shard_id, shard) in shards {
            self.states
                .entry(*shard_id)
                .or_insert_with(|| ShardProgress {
                    term: shard.term(),
                    ..ShardProgress::default()
                });
        }
    }

    /// Records how a round has ended, given the outcomes of the shards that were due.
    fn note_round(&self, outcomes: Vec<Result<(), Failure>>) {
        let had_nothing_due = outcomes.is_empty() && !self.states.is_empty();

        // A failure that operators should see goes before one that passes by itself.
        let failures = outcomes.into_iter().filter_map(Result::err);
        if let Some(failure) = failures.max_by_key(is_problem) {
            self.archiver.note_outcome(Self::NAME, Err(failure));
            return;
        }

        // A shard that has failed is due again soon, so a round without it proves nothing.
        let has_failed_shard = self.states.values().any(|progress| progress.has_failed);
        if !had_nothing_due && !has_failed_shard {
            self.archiver.note_outcome(Self::NAME, Ok(()));
        }
    }
}

impl Task for LogArchiving {
    const NAME: &str = "archiving the log";
    const CADENCE: Cadence = Cadence::every_ms(100);

    async fn run(&mut self) -> Result<Next, Failure> {
        let layout = self.cluster.layout();
        let backups = self.cluster.backups();
        let shards = self.archivers.led_shards();
        let target = backups
            .targets
            .iter()
            .find(|target| target.archive_id == self.archiver.archive_id);
        let Some(target) = target else {
            return Ok(Next::Period);
        };
        self.track_shards(&shards);

        let round = Round {
            cluster: &self.cluster,
            router: &self.router,
            reader: &self.reader,
            archiver: &self.archiver,
            target,
            backups_version: backups.version,
            archive: OnceCell::new(),
        };
        let awaited = std::mem::take(&mut *self.archiver.awaited.lock());
        let interval = Duration::from_millis(layout.setting(&ARCHIVE_INTERVAL_MS));
        let now = Instant::now();

        // Both maps have the same shards, in the same order.
        let mut serving = Vec::new();
        for (shard, progress) in shards.values().zip(self.states.values_mut()) {
            if progress.is_due(target, now) || awaited.contains(&shard.id()) {
                progress.due_at = Some(now + interval);
                progress.backup_number = target.last_number;
                serving.push(round.serve(shard, progress));
            }
        }
        let outcomes: Vec<Result<(), Failure>> = futures::stream::iter(serving)
            .buffer_unordered(SHARDS_AT_ONCE)
            .collect()
            .await;
        self.note_round(outcomes);

        // Each shard backs off by itself, so that the others go on.
        Ok(Next::Period)
    }
}

impl Round<'_> {
    /// Archives a shard's new entries. After a failure, makes it due again soon.
    async fn serve(&self, shard: &Shard, progress: &mut ShardProgress) -> Result<(), Failure> {
        let outcome = self.catch_up(shard, progress).await;
        progress.has_failed = outcome.is_err();
        if progress.has_failed {
            progress.due_at = Some(Instant::now() + RETRY_PAUSE);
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
        let until_ms = self.cluster.now_ms();
        let last_index = self.last_index(shard).await?;
        let ShardNotes { log, base } = self.archiver.notes(shard).await?;
        let mut log = self.resume(shard, log).await?;
        self.report_first(shard, log);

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
                None => Some(archive.write_segment(gathered).await?),
            };
            let written_bytes = written.map_or(0, |name| name.bytes);
            metrics::counter!("cirrus_archive_bytes_total").increment(written_bytes);

            log.end = Some(end);
            log.bytes += written_bytes;
            if end.index >= last_index {
                log.until_ms = until_ms;
            }
            store_progress(shard, log.archive_id, Note::Log(log)).await?;

            let Some(written) = written else { continue };
            let small_segments = &mut progress.small_segments;
            let merging = archive.merge_small(small_segments, written, base_start_index);
            match merging.await {
                // No restore gets past that file, so the log is as broken as by a gap.
                Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                    tracing::error!(
                        %failure,
                        "the continuous backup has a damaged file; Cirrus makes a new backup \
                         automatically. Check the backup store"
                    );
                    log = self.begin_after_gap(shard, log.bytes).await?;
                    break;
                }
                other => other?,
            }
        }

        self.report(shard, ArchivedLogProgress { until_ms, ..log }, base);
        Ok(())
    }

    /// Returns the index up to which a shard's log has all acknowledged changes.
    async fn last_index(&self, shard: &Shard) -> Result<u64, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let end = self.reader.own_log_end(shard, deadline).await?;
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
        let until_ms = self.cluster.now_ms();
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
        let start = self.cluster.with_slots(start);
        let backups_version = self.backups_version;
        let log = ArchivedLogProgress {
            archive_id,
            end: Some(start),
            unbroken_after: start.index,
            bytes,
            until_ms,
            backups_version,
        };
        store_progress(shard, archive_id, Note::Log(log)).await?;
        Ok(log)
    }

    /// Returns the entries after a cursor, up to `last_index` or the size of a segment.
    async fn gather(&self, cursor: &LogCursor, last_index: u64) -> Result<LogSegment, Failure> {
        let mut segment = LogSegment::empty_at(cursor);
        let mut next = *cursor;
        let mut bytes = 0;
        while next.index < last_index && bytes < SEGMENT_BYTES {
            let part = self.reader.read_replicas(&next).await?;
            if part.last_index == next.index {
                // The replica that answered lacks entries that this node has applied as the leader.
                return Err(self.router.elsewhere(cursor.shard_id));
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
        Err(Failure::new(Reason::ChangeRefused, text))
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
        let target = self.target;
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
            if has_serving_base && log_completes_base {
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
