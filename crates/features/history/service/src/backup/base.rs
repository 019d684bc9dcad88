//! Copies the states of the shards that this node leads, for a running backup.
//!
//! Each chunk is read from a snapshot of its own, and the written chunks are noted in the shard. No
//! snapshot stays open, and any leader can go on from the note. The chunks show different moments,
//! but effects are plain puts and deletes: applying the log from before the first chunk to after
//! the last one makes them exactly the state at the end.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::{ShardHead, archiving, tables};
use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{
    ArchivedLogProgress, BackupTarget, Base, ReadState, ShardBackup, Table, TagIndexState,
};
use cirrus_proto::settings::BACKUP_MIB_PER_SECOND;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Shard;
use cirrus_routing::read_page;
use futures::StreamExt as _;
use tokio::time::Instant;

use super::archiver::{Archiver, ShardNotes, note_archive};

/// A note lists all chunks so far, and each read of the past passes the notes in the log. So a
/// large base is only noted after this many chunks, which a failover may cause to be copied again.
const CHUNKS_PER_NOTE: usize = 8;
/// Without a configured rate, a chunk gets this multiple of the time that reading it has taken.
/// Compressing takes about as long as reading, so a copy uses about a quarter of a processor.
const TIME_PER_READ_TIME: u32 = 8;
/// Even a machine that is very busy copies this fast, so that its backup ends.
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;
/// Without a configured rate, a node copies one shard at a time for this many worker threads.
const THREADS_PER_COPY: usize = 2;
/// Each takes about 12 MiB of memory.
const COPIES_MAX: usize = 8;

/// What reading one page of a shard's state has taken.
#[derive(Clone, Copy)]
struct PageCost {
    bytes: usize,
    read_time: Duration,
}

impl PageCost {
    /// Returns the time from this page's beginning to that of the next one. The upload counts
    /// towards it.
    fn period(self, configured_mib_per_second: Option<u64>) -> Duration {
        let at_rate =
            |bytes_per_second| Duration::from_secs_f64(self.bytes as f64 / bytes_per_second as f64);
        match configured_mib_per_second {
            Some(mib_per_second) => at_rate(mib_per_second << 20),
            None => at_rate(BYTES_PER_SECOND_MIN).min(self.read_time * TIME_PER_READ_TIME),
        }
    }
}

/// Returns the base if the archived log continues it. It does not after a gap, nor if the shard has
/// inherited the base in a split.
pub(super) fn continued_by(base: Option<Base>, log: &ArchivedLogProgress) -> Option<Base> {
    let base = base?;
    let start = base.start?;
    let is_inherited = start.shard_id != log.end.unwrap_or_default().shard_id;
    let precedes_gap = start.index < log.unbroken_after;
    if is_inherited || precedes_gap {
        return None;
    }
    Some(base)
}

pub(super) fn is_complete(base: &Base) -> bool {
    base.next_table() == Table::Unspecified
}

pub(super) fn bytes_of(base: &Base) -> u64 {
    base.chunks.iter().map(|chunk| chunk.bytes).sum()
}

/// Whether the target's latest backup can use this base (a copy of a shard's state) without a new
/// copy. A base from an earlier backup is reused unless a full backup was requested, a user whom
/// it may have was erased since, or the log since then is larger than the base.
pub(super) fn serves(base: &Base, log: &ArchivedLogProgress, target: &BackupTarget) -> bool {
    if !is_complete(base) {
        return false;
    }
    if base.backup_number == target.last_number {
        return true;
    }

    let wants_full_backup = target.running.is_some_and(|running| running.full);
    let log_bytes_since = log.bytes.saturating_sub(base.log_bytes_before);
    !wants_full_backup && !base.precedes_erasure && log_bytes_since <= bytes_of(base)
}

/// The first notes are small, and show soon that the copy makes progress.
fn is_note_due(base: &Base) -> bool {
    let chunk_count = base.chunks.len();
    chunk_count < CHUNKS_PER_NOTE || chunk_count.is_multiple_of(CHUNKS_PER_NOTE)
}

/// Returns the table that is copied after another one; `Table::Unspecified` after the last.
fn table_after(table: Table) -> Table {
    let mut from_table_on = tables::backed_up().skip_while(|earlier| *earlier != table);
    from_table_on.nth(1).unwrap_or(Table::Unspecified)
}

/// The task that copies the states to one URL.
pub(super) struct BaseCopy {
    pub(super) archiver: Arc<Archiver>,
}

impl BaseCopy {
    /// Begins or continues the copy of a shard for the running backup, unless an earlier one will
    /// do.
    async fn copy(&self, target: &BackupTarget, shard: &Arc<Shard>) -> Result<(), Failure> {
        let ShardNotes { log, base } = self.archiver.notes(shard).await?;
        // The log must be kept and archived from before the first chunk on. What a shard has
        // inherited in a split says nothing about its own log.
        let log = match log {
            Some(log) if log.end.is_some_and(|end| end.shard_id == shard.id()) => log,
            _ => return Ok(()),
        };

        let mut base = match continued_by(base, &log) {
            Some(base) if serves(&base, &log, target) => {
                if self.verify(target, shard, base, log).await? {
                    return Ok(());
                }
                self.new_base(target, shard, &log).await?
            }
            Some(unfinished) if unfinished.backup_number == target.last_number => unfinished,
            // Otherwise, one segment could have both the entries that delete the erased names and
            // the first ones that the new base needs. Pruning would keep it as long as that base.
            Some(base) if base.precedes_erasure && !self.has_archived_log(target, shard) => {
                return Ok(());
            }
            _ => self.new_base(target, shard, &log).await?,
        };
        while !is_complete(&base) {
            let began = Instant::now();
            let cost = self.copy_page(shard, &mut base).await?;
            self.archiver.note_outcome(Self::NAME, Ok(()));

            let period = cost.period(self.configured_mib_per_second());
            tokio::time::sleep_until(began + period).await;
        }

        // The backup now only waits for the log up to the last chunk.
        self.archiver.awaited.lock().insert(shard.id());
        Ok(())
    }

    /// Reads the files that the running backup would take over from earlier ones, unless that was
    /// done before. Returns whether they are intact.
    async fn verify(
        &self,
        target: &BackupTarget,
        shard: &Shard,
        base: Base,
        log: ArchivedLogProgress,
    ) -> Result<bool, Failure> {
        if self.archiver.is_known_intact(shard.id(), &base, target) {
            return Ok(true);
        }

        let reused = ShardBackup {
            base: Some(base),
            log: Some(log),
            included: None,
        };
        let archive = self.archiver.checked().await?.with_retries();
        match archive.verify_shard(&reused).await {
            Err(failure) if failure.reason == Reason::ArchiveDamaged => {
                tracing::warn!(
                    shard = shard.id(),
                    %failure,
                    "a file of an earlier backup is damaged, so the shard is copied again. Check \
                     the backup store"
                );
                return Ok(false);
            }
            other => other?,
        }

        let mut verified_for = self.archiver.verified_for.lock();
        verified_for.insert(shard.id(), target.last_number);
        self.archiver.awaited.lock().insert(shard.id());
        Ok(true)
    }

    /// Whether the archive has a shard's log up to the start of the target's last backup.
    fn has_archived_log(&self, target: &BackupTarget, shard: &Shard) -> bool {
        let archived_for = self.archiver.log_archived_for.lock();
        archived_for.get(&shard.id()) == Some(&target.last_number)
    }

    fn configured_mib_per_second(&self) -> Option<u64> {
        let layout = self.archiver.path.cluster.layout();
        layout.set_value(BACKUP_MIB_PER_SECOND.name)
    }

    /// Returns how many shards this node copies at the same time.
    fn copies_at_once(&self) -> usize {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        match self.configured_mib_per_second() {
            Some(_) => 1,
            None => (threads / THREADS_PER_COPY).clamp(1, COPIES_MAX),
        }
    }

    /// Returns a base without chunks, which begins at a shard's present position.
    async fn new_base(
        &self,
        target: &BackupTarget,
        shard: &Arc<Shard>,
        log: &ArchivedLogProgress,
    ) -> Result<Base, Failure> {
        let head = shard.read_state(ShardHead::load).await?;
        let start = self.archiver.path.cluster.with_slots(shard.position());
        // The slots differ if the shard has split since its head was read. A shard that has never
        // split is only told of the erasures of its own users, so it needs no such mark.
        let has_only_own_slots = head
            .own_slots
            .is_some_and(|own| !own.has_leftovers && Some(own.range()) == start.slots);

        let first_table = tables::backed_up().next().unwrap_or(Table::Unspecified);
        Ok(Base {
            backup_number: target.last_number,
            start: Some(start),
            next_table: first_table.into(),
            log_bytes_before: log.bytes,
            has_tag_index: head.tag_index == TagIndexState::Complete,
            has_only_own_slots,
            ..Base::default()
        })
    }

    /// Writes the next page of a shard's state as a chunk, and moves the base past it.
    async fn copy_page(&self, shard: &Arc<Shard>, base: &mut Base) -> Result<PageCost, Failure> {
        let table = base.next_table();
        let request = ReadState {
            table: table.into(),
            start: base.next_key.clone(),
            ..ReadState::default()
        };
        let began = Instant::now();
        let (mut page, bytes) = read_page(shard.clone(), request).await?;
        let read_time = began.elapsed();
        base.last_index = base.last_index.max(page.index);
        let next_key = page.next_key.take();
        page.pairs.retain(|pair| !archiving::is_base_record(pair));

        if !page.pairs.is_empty() {
            let writing = async {
                let archive = self.archiver.checked().await?;
                archive.write_chunk(base, table, page).await
            };
            let written = writing.await;
            // Otherwise, an archive that fails between any two notes would never get its backup.
            if written.is_err() && self.has_unnoted_chunks(shard, base).await? {
                self.note_progress(shard, base).await?;
            }

            let chunk = written?;
            metrics::counter!("cirrus_archive_bytes_total").increment(chunk.bytes);
            base.chunks.push(chunk);
        }

        let has_finished_table = next_key.is_none();
        base.next_key = next_key.unwrap_or_default();
        if has_finished_table {
            base.set_next_table(table_after(table));
        }

        // Storing the progress costs a log entry, so it is skipped after a table's last page,
        // unless that completes the base.
        if is_complete(base) || (!has_finished_table && is_note_due(base)) {
            self.note_progress(shard, base).await?;
        }
        Ok(PageCost { bytes, read_time })
    }

    async fn has_unnoted_chunks(&self, shard: &Arc<Shard>, base: &Base) -> Result<bool, Failure> {
        let noted = self.archiver.notes(shard).await?.base.unwrap_or_default();
        Ok(!base.chunks.is_empty() && base.chunks != noted.chunks)
    }

    async fn note_progress(&self, shard: &Arc<Shard>, base: &Base) -> Result<(), Failure> {
        let note = Note::Base(base.clone());
        note_archive(shard, self.archiver.archive_id, Some(note)).await?;
        if let Some(report) = self.archiver.shards.lock().get_mut(&shard.id()) {
            report.copied_bytes = bytes_of(base);
        }
        Ok(())
    }

    /// Whether a shard has reported that it has its part of the target's last backup.
    fn is_ready(&self, target: &BackupTarget, shard: &Shard) -> bool {
        let reports = self.archiver.shards.lock();
        reports
            .get(&shard.id())
            .is_some_and(|report| report.ready_for == target.last_number)
    }
}

impl Task for BaseCopy {
    const NAME: &str = "copying the data into a backup";
    const CADENCE: Cadence = Cadence::every_ms(100).backoff_ms(600);

    async fn run(&mut self) -> Result<Next, Failure> {
        let target = match self.archiver.target() {
            Some(target) if target.running.is_some() => target,
            _ => return Ok(Next::Period),
        };

        let mut shards = self.archiver.path.replication.led_shards();
        shards.retain(|_, shard| !self.is_ready(&target, shard));
        let copies: Vec<_> = shards
            .values()
            .map(|shard| self.copy(&target, shard))
            .collect();

        // A shard that fails does not hold up the others. The first failure is reported.
        let outcomes: Vec<Result<(), Failure>> = futures::stream::iter(copies)
            .buffer_unordered(self.copies_at_once())
            .collect()
            .await;
        match outcomes.into_iter().find_map(Result::err) {
            Some(failure) => Err(failure),
            None => Ok(Next::Period),
        }
    }

    fn report(&mut self, failure: Option<&Failure>, _has_changed: bool) {
        let outcome = match failure {
            Some(failure) => Err(failure.clone()),
            None => Ok(()),
        };
        self.archiver.note_outcome(Self::NAME, outcome);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_follows_the_machine_unless_an_operator_sets_its_rate() {
        let period_ms = |read_ms, configured| {
            let cost = PageCost {
                bytes: 4 << 20,
                read_time: Duration::from_millis(read_ms),
            };
            cost.period(configured).as_millis()
        };
        assert_eq!(period_ms(5, None), 40);
        assert_eq!(period_ms(50, None), 400);
        assert_eq!(period_ms(900, None), 1000);
        assert_eq!(period_ms(5, Some(2)), 2000);
    }
}
