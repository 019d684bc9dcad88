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

use super::archiver::{Archiver, Archivers, RETRY_PAUSE, is_problem, note};
use super::base;

const SHARDS_AT_ONCE: usize = 4;
/// So many entries without changes may stay unarchived. One of them is the last note, which would
/// otherwise cause the next one.
const IDLE_ENTRIES_MAX: u64 = 2;

/// What the task remembers about a shard during one term.
#[derive(Default)]
struct ShardProgress {
    term: u64,
    due_at: Option<Instant>,
    /// The last backup that had begun before the last round.
    backup_number: u64,
    has_listed: bool,
    has_failed: bool,
    small_segments: Vec<SegmentName>,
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
}

impl Task for LogArchiving {
    const NAME: &str = "archiving the log";
    const CADENCE: Cadence = Cadence::every_ms(100);

    async fn run(&mut self) -> Result<Next, Failure> {
        let archiver = &self.archiver;
        let states = &mut self.states;
        let layout = self.cluster.layout();
        let backups = self.cluster.backups();
        let shards = self.archivers.led_shards();
        let Some(target) = backups
            .targets
            .iter()
            .find(|target| target.archive_id == archiver.archive_id)
        else {
            return Ok(Next::Period);
        };
        states.retain(|shard_id, progress| {
            shards
                .get(shard_id)
                .is_some_and(|shard| shard.term() == progress.term)
        });
        archiver
            .shards
            .lock()
            .retain(|shard_id, _| states.contains_key(shard_id));
        for (shard_id, shard) in &shards {
            states.entry(*shard_id).or_insert_with(|| ShardProgress {
                term: shard.term(),
                ..ShardProgress::default()
            });
        }
        let round = Round {
            cluster: &self.cluster,
            router: &self.router,
            reader: &self.reader,
            archiver,
            target,
            backups_version: backups.version,
            archive: OnceCell::new(),
        };
        let awaited = std::mem::take(&mut *archiver.awaited.lock());
        let now = Instant::now();
        let mut due = Vec::new();
        for (shard, progress) in shards.values().zip(states.values_mut()) {
            if progress.due_at.is_none_or(|at| at <= now)
                || progress.backup_number != target.last_number
                || awaited.contains(&shard.id())
            {
                progress.due_at =
                    Some(now + Duration::from_millis(layout.setting(&ARCHIVE_INTERVAL_MS)));
                progress.backup_number = target.last_number;
                due.push(round.serve(shard, progress));
            }
        }
        let has_worked = !due.is_empty() || shards.is_empty();
        let outcomes: Vec<Result<(), Failure>> = futures::stream::iter(due)
            .buffer_unordered(SHARDS_AT_ONCE)
            .collect()
            .await;
        match outcomes
            .into_iter()
            .filter_map(Result::err)
            .max_by_key(is_problem)
        {
            Some(failure) => archiver.note_outcome(Self::NAME, Err(failure)),
            // A shard that has failed is due again soon, so a round without it proves nothing.
            None if has_worked && states.values().all(|progress| !progress.has_failed) => {
                archiver.note_outcome(Self::NAME, Ok(()))
            }
            None => {}
        }
        // Each shard backs off by itself, so that the others go on.
        Ok(Next::Period)
    }
}

impl Round<'_> {
    async fn serve(&self, shard: &Shard, progress: &mut ShardProgress) -> Result<(), Failure> {
        let outcome = self.catch_up(shard, progress).await;
        progress.has_failed = outcome.is_err();
        if progress.has_failed {
            // A write that seemed to fail may have arrived.
            progress.due_at = Some(Instant::now() + RETRY_PAUSE);
            progress.has_listed = false;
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
        let until_ms = self.cluster.now_ms();
        let last_index = self
            .reader
            .own_log_end(shard, Instant::now() + REQUEST_TIMEOUT)
            .await?
            .index;
        let (log, base) = self.archiver.notes(shard).await?;
        let mut log = match log {
            Some(log) if log.end.is_some_and(|end| end.shard_id == shard.id()) => log,
            // The shard was split off, and its log continues its parent's.
            Some(parents) => {
                self.begin_at(shard, shard.first_position().await?, 0, parents.until_ms)
                    .await?
            }
            None => self.begin(shard, 0).await?,
        };
        let first_report = ShardArchiving {
            backup: Some(ShardBackup {
                log: Some(log),
                ..Default::default()
            }),
            ..Default::default()
        };
        self.archiver
            .shards
            .lock()
            .entry(shard.id())
            .or_insert(first_report);
        let base_index = base.as_ref().map_or(0, |base| base.last_index);
        while let Some(mut cursor) = log.end.filter(|end| end.index < last_index) {
            let segment = match self.gather(&cursor, last_index).await {
                Err(failure) if failure.reason == Reason::HistoryPurged => {
                    tracing::error!(%failure, url = self.target.url, "the archive has a gap; a new backup follows");
                    metrics::counter!("cirrus_archive_gaps_total").increment(1);
                    log = self.begin(shard, log.bytes).await?;
                    break;
                }
                other => other?,
            };
            let is_idle = segment.entries.is_empty()
                && segment.last_index <= cursor.index + IDLE_ENTRIES_MAX
                && base_index <= cursor.index;
            let found = if progress.has_listed {
                None
            } else {
                self.unnoted(shard, &cursor, progress).await?
            };
            if is_idle && found.is_none() {
                break;
            }
            let archive = self.archive().await?;
            let is_written = found.is_some();
            let segment = found.unwrap_or(segment);
            segment
                .entries
                .iter()
                .for_each(|entry| _ = cursor.pass(entry));
            cursor.finish(&segment);
            let written = if is_written {
                None
            } else {
                Some(archive.write_segment(segment).await?)
            };
            let bytes = written.map_or(0, |written| written.bytes);
            metrics::counter!("cirrus_archive_bytes_total").increment(bytes);
            let until_ms = if cursor.index >= last_index {
                until_ms
            } else {
                log.until_ms
            };
            log = ArchivedLogProgress {
                end: Some(cursor),
                bytes: log.bytes + bytes,
                until_ms,
                ..log
            };
            note(shard, log.archive_id, Some(Note::Log(log))).await?;
            let Some(written) = written else { continue };
            match archive
                .merge_small(&mut progress.small_segments, written)
                .await
            {
                // No restore gets past that file, so the log is as broken as by a gap.
                Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                    tracing::error!(%failure, "the archive has a damaged file; a new backup follows");
                    metrics::counter!("cirrus_archive_gaps_total").increment(1);
                    log = self.begin(shard, log.bytes).await?;
                    break;
                }
                other => other?,
            }
        }
        self.report(shard, ArchivedLogProgress { until_ms, ..log }, base);
        Ok(())
    }

    /// Begins a new unbroken run of the log at the present.
    async fn begin(&self, shard: &Shard, bytes: u64) -> Result<ArchivedLogProgress, Failure> {
        let until_ms = self.cluster.now_ms();
        // This takes two notes. The first one makes all replicas stop purging, so they keep what
        // follows the second position.
        self.begin_at(shard, shard.position(), bytes, until_ms)
            .await?;
        self.begin_at(shard, shard.position(), bytes, until_ms)
            .await
    }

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
        note(shard, archive_id, Some(Note::Log(log)))
            .await
            .map(|()| log)
    }

    /// Returns the entries after a cursor, up to `last_index` or the size of a segment.
    async fn gather(&self, cursor: &LogCursor, last_index: u64) -> Result<LogSegment, Failure> {
        let mut segment = LogSegment::empty_at(cursor);
        let mut next = *cursor;
        let mut bytes = 0;
        while next.index < last_index && bytes < SEGMENT_BYTES {
            let part = self.reader.read_replicas(&next).await?;
            if part.last_index == next.index {
                return Err(self.router.elsewhere(cursor.shard_id));
            }
            bytes += part.encoded_len();
            next.finish(&part);
            segment.append(part);
        }
        Ok(segment)
    }

    /// Returns entries that an earlier leader has archived, but not noted. Once there are none,
    /// remembers the small segments at the end.
    async fn unnoted(
        &self,
        shard: &Shard,
        cursor: &LogCursor,
        progress: &mut ShardProgress,
    ) -> Result<Option<LogSegment>, Failure> {
        let archive = self.archive().await?;
        let segments = archive.segments(cursor.shard_id).await?;
        let Some(archived) = segments
            .last()
            .filter(|last| last.last_index > cursor.index)
        else {
            progress.has_listed = true;
            progress.small_segments = cirrus_archive::small_end(&segments);
            return Ok(None);
        };
        // If the nodes were started from old copies of their directories, the archive has other
        // entries under the same indexes.
        if archived.last_index
            <= self
                .reader
                .own_log_end(shard, Instant::now() + REQUEST_TIMEOUT)
                .await?
                .index
            && segments
                .iter()
                .any(|segment| (segment.after_index..segment.last_index).contains(&cursor.index))
            && let Some(found) = ArchivedLog::new(archive).read(cursor, 0).await?
            && self.is_in_log(cursor, &found).await?
        {
            return Ok(Some(found));
        }
        let text = format!(
            "{} has changes that shard {} never had. Were old data directories put back? Use \
             `cirrus backup stop`, and back up to a new place",
            self.target.url, cursor.shard_id
        );
        Err(Failure::new(Reason::ChangeRefused, text))
    }

    /// Whether the shard's log has the same entries after a cursor as a segment.
    async fn is_in_log(&self, cursor: &LogCursor, segment: &LogSegment) -> Result<bool, Failure> {
        let mut own = LogSegment::empty_at(cursor);
        let mut next = *cursor;
        while next.index < segment.last_index {
            let part = self.gather(&next, segment.last_index).await?;
            next.finish(&part);
            own.append(part);
        }
        Ok(own
            .entries
            .iter()
            .take_while(|entry| entry.index <= segment.last_index)
            .eq(&segment.entries))
    }

    fn report(&self, shard: &Shard, log: ArchivedLogProgress, base: Option<Base>) {
        let target = self.target;
        let base = base::continued_by(base, &log);
        let is_archived = |base: &&Base| log.end.is_some_and(|end| base.last_index <= end.index);
        let serves = base
            .as_ref()
            .is_some_and(|base| base::serves(base, &log, target));
        let copied_bytes = base
            .as_ref()
            .filter(|base| base.backup_number == target.last_number)
            .map_or(0, base::bytes_of);
        let sizes = if !serves && target.running.is_some() {
            shard.state().statistics()
        } else {
            Default::default()
        };
        let report = ShardArchiving {
            ready_for: if serves && base.as_ref().filter(is_archived).is_some() {
                target.last_number
            } else {
                0
            },
            needs_base: !base.as_ref().is_some_and(base::is_complete),
            copied_bytes,
            total_bytes: copied_bytes.max(sizes.disk_bytes + sizes.memory_bytes),
            backup: Some(ShardBackup {
                base,
                log: Some(log),
                included: None,
            }),
        };
        self.archiver.shards.lock().insert(shard.id(), report);
    }
}
