//! Writes records at the end of the log, and keeps track of the position of each entry.

use std::hash::{BuildHasher as _, Hasher as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cirrus_platform::DiskFile;
use cirrus_proto::internal::v1::log_operation::Change as StoredChange;
use cirrus_proto::internal::v1::{LogCommitted, LogId};
use tokio::time::Instant;

use super::Core;
use super::entry::EncodedEntry;
use super::positions::Position;
use super::preparer::Preparer;
use super::queue::{Change, Operation};
use super::record::{EntriesKind, Placed, RecordBuffer, RecordId, SECTOR_BYTES, overhead_of_each};
use super::relocation::{self, Run};
use super::segment::{SEGMENT, path_of};
use super::space::Space;
use crate::StorageError;

/// The end of the log, where the next record is written.
pub(super) struct End {
    pub(super) segment: u64,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) file_bytes: u64,
    /// Offset of the next record; 0 if the segment has no records yet.
    pub(super) offset: u64,
    pub(super) salt: u32,
    pub(super) next_sequence: u64,
}

/// Returns an unpredictable random number for the records of a new segment.
pub(super) fn new_salt() -> u32 {
    std::hash::RandomState::new().build_hasher().finish() as u32
}

/// Turns batches of operations into records. Only the writer uses it.
pub(super) struct Appender {
    directory: PathBuf,
    end: End,
    space: Space,
    preparer: Preparer,
    buffer: RecordBuffer,
    batch_bytes_max: usize,
    segment_bytes: u64,
    /// The last committed id of each shard in the batch. Earlier committed ids are not written,
    /// since the last one replaces them.
    committed: Vec<LastCommitted>,
    fsync_seconds: metrics::Histogram,
    batch_operations: metrics::Histogram,
    append_bytes: metrics::Counter,
}

struct LastCommitted {
    shard_id: u32,
    log_id: Option<LogId>,
}

/// A record that is on disk.
struct WrittenRecord {
    id: RecordId,
    offset: u64,
    bytes: u64,
}

impl WrittenRecord {
    fn starts_segment(&self) -> bool {
        self.offset == 0
    }
}

impl Appender {
    pub(super) fn new(
        directory: PathBuf,
        end: End,
        space: Space,
        preparer: Preparer,
        batch_bytes_max: usize,
        segment_bytes: u64,
    ) -> Self {
        let appender = Self {
            directory,
            end,
            space,
            preparer,
            buffer: RecordBuffer::default(),
            batch_bytes_max,
            segment_bytes,
            committed: Vec::new(),
            fsync_seconds: metrics::histogram!("cirrus_log_fsync_seconds"),
            batch_operations: metrics::histogram!("cirrus_log_batch_operations"),
            append_bytes: metrics::counter!("cirrus_log_append_bytes_total"),
        };
        appender.report();
        appender
    }

    /// Writes the operations as one record, and fsyncs it. After an error, the caller must not
    /// write anything more.
    pub(super) fn write(
        &mut self,
        core: &Core,
        operations: &[Operation],
        bytes: usize,
    ) -> Result<(), StorageError> {
        let runs = self.collect_runs(core, operations, bytes)?;
        // Only a relocation was requested, and there is nothing to move, so write no record.
        if runs.is_empty() && operations.iter().all(Operation::is_relocation) {
            core.is_sparse.store(false, Ordering::Relaxed);
            return Ok(());
        }
        let appended_bytes = self.encode(&runs, operations);

        let started = Instant::now();
        let record = self.write_record(core)?;
        let sync_time = started.elapsed();
        self.fsync_seconds.record(sync_time);
        // A simulated fsync takes no time here. The writer waits for it, and records that.
        if !core.disk.is_simulated() {
            core.sync_times.lock().record(sync_time);
        }
        self.batch_operations.record(operations.len() as f64);
        self.append_bytes.increment(appended_bytes);

        self.advance_past(core, &record);
        self.account(core, &record, &runs, operations)?;

        let has_freed = self.free(core);
        core.is_sparse
            .store(self.space.is_sparse(), Ordering::Relaxed);
        if record.starts_segment() || has_freed {
            self.report();
        }

        // Prepare the next segment only once the first record of this one is durable, since
        // recovery accepts at most one segment without records.
        if self.end.offset >= self.end.file_bytes / 4 {
            self.preparer.prepare(self.end.segment + 1);
        }
        Ok(())
    }

    /// Chooses old entries to copy to the log's end together with a batch of `batch_bytes`, so that
    /// the oldest segment can be freed. A run is a sequence of consecutive entries of one shard.
    fn collect_runs(
        &mut self,
        core: &Core,
        operations: &[Operation],
        batch_bytes: usize,
    ) -> Result<Vec<Run>, StorageError> {
        // A record moves about as much as its batch writes, unless an operation asks for more.
        let wanted_bytes = if operations.iter().any(Operation::is_relocation) {
            usize::MAX
        } else {
            batch_bytes
        };
        relocation::collect(core, &mut self.space, wanted_bytes, self.segment_bytes)
    }

    /// Fills the buffer with a new record. Returns the total size of the appended entries.
    fn encode(&mut self, runs: &[Run], operations: &[Operation]) -> u64 {
        self.buffer.begin(self.batch_bytes_max.saturating_mul(2));
        self.committed.clear();

        // The runs were read from the log as it was before this batch, so they come first.
        for run in runs {
            self.buffer
                .entries(run.shard_id, EntriesKind::Relocate, &run.entries);
        }

        let mut appended_bytes = 0;
        for operation in operations {
            self.encode_operation(operation);
            appended_bytes += operation.appended_bytes();
        }

        for &LastCommitted { shard_id, log_id } in &self.committed {
            let change = StoredChange::Committed(LogCommitted { log_id });
            self.buffer.operation(shard_id, change);
        }
        appended_bytes
    }

    /// Adds an operation to the record.
    fn encode_operation(&mut self, operation: &Operation) {
        match operation {
            Operation::Shard { shard_id, change } => self.encode_change(*shard_id, change),
            Operation::Owner { owner, .. } => {
                // Every stored operation has a shard id. Recovery ignores that of an owner.
                self.buffer.operation(0, StoredChange::Owner(owner.clone()));
            }
            Operation::Relocate | Operation::Probe => {}
        }
    }

    /// Adds a shard's change to the record. A committed id is only noted, for the record's end.
    fn encode_change(&mut self, shard_id: u32, change: &Change) {
        let buffer = &mut self.buffer;
        match change {
            Change::Append { entries, .. } => {
                buffer.entries(shard_id, EntriesKind::Append, entries)
            }
            Change::Vote { vote, .. } => buffer.operation(shard_id, StoredChange::Vote(*vote)),
            Change::Replica { replica_id, .. } => {
                // Drop the old replica's committed id. Otherwise it would be written after this
                // operation, and be mistaken for the new replica's.
                self.committed.retain(|last| last.shard_id != shard_id);
                buffer.operation(shard_id, StoredChange::ReplicaId(*replica_id));
            }
            Change::Committed { log_id } => self.note_committed(shard_id, *log_id),
            Change::Truncate { from } => {
                buffer.operation(shard_id, StoredChange::TruncateFrom(*from));
            }
            Change::Purge { log_id } => buffer.operation(shard_id, StoredChange::Purge(*log_id)),
        }
    }

    fn note_committed(&mut self, shard_id: u32, log_id: Option<LogId>) {
        for last in &mut self.committed {
            if last.shard_id == shard_id {
                last.log_id = log_id;
                return;
            }
        }
        self.committed.push(LastCommitted { shard_id, log_id });
    }

    /// Writes the record in the buffer at the log's end, and fsyncs it.
    fn write_record(&mut self, core: &Core) -> Result<WrittenRecord, StorageError> {
        // An empty segment takes any record. If the record is larger than a segment, the segment
        // grows to the record's size.
        if self.end.offset > 0 && self.end.offset + self.buffer.disk_bytes() > self.end.file_bytes {
            self.switch_to_next_segment(core)?;
        }
        if self.end.offset == 0 {
            self.encode_summary(core);
        }

        let offset = self.end.offset;
        let id = RecordId {
            segment: self.end.segment,
            sequence: self.end.next_sequence,
            salt: self.end.salt,
        };
        debug_assert!(
            offset.is_multiple_of(SECTOR_BYTES as u64),
            "a record begins on a sector boundary"
        );
        let record = self.buffer.finish(id)?;

        let failed = |error: std::io::Error| {
            let path = path_of(&self.directory, id.segment, SEGMENT);
            StorageError::Failed(format!("write {}: {error}", path.display()))
        };
        self.end.file.write_all_at(record, offset).map_err(failed)?;
        self.end.file.sync_data().map_err(failed)?;
        #[cfg(test)]
        core.fsyncs.fetch_add(1, Ordering::SeqCst);

        let bytes = record.len() as u64;
        Ok(WrittenRecord { id, offset, bytes })
    }

    fn switch_to_next_segment(&mut self, core: &Core) -> Result<(), StorageError> {
        let segment = self.end.segment + 1;
        let file = self.preparer.take(segment, || core.queue.is_closed())?;
        let path = path_of(&self.directory, segment, SEGMENT);
        let file_bytes = file
            .bytes()
            .map_err(StorageError::file("read the size of", &path))?;

        core.files.write().insert(segment, file.clone());
        self.end = End {
            segment,
            file,
            file_bytes,
            offset: 0,
            salt: new_salt(),
            next_sequence: self.end.next_sequence,
        };
        Ok(())
    }

    /// Adds the owner and the summary of each shard to a segment's first record. Recovery begins
    /// with them once the earlier segments are freed.
    fn encode_summary(&mut self, core: &Core) {
        let mut summaries = Vec::new();
        for (shard_id, shard) in core.shards.read().iter() {
            if let Some(summary) = shard.on_disk.lock().restate(*shard_id) {
                summaries.push(summary);
            }
        }
        self.buffer
            .start_segment(core.owner.lock().clone(), summaries);
    }

    /// Moves the log's end past a record that has just been written.
    fn advance_past(&mut self, core: &Core, record: &WrittenRecord) {
        debug_assert!(
            core.last_record.load(Ordering::Relaxed) + 1 == record.id.sequence,
            "records are numbered without gaps"
        );
        core.last_record
            .store(record.id.sequence, Ordering::Release);

        self.end.next_sequence += 1;
        self.end.offset += record.bytes;
        self.end.file_bytes = self.end.file_bytes.max(self.end.offset);

        if record.starts_segment() {
            self.space.push(record.id.segment, self.end.file_bytes);
        }
        self.space.grown(self.end.file_bytes);
    }

    /// Updates each shard's `on_disk` data, and the used disk space, after a record has been
    /// written.
    fn account(
        &mut self,
        core: &Core,
        record: &WrittenRecord,
        runs: &[Run],
        operations: &[Operation],
    ) -> Result<(), StorageError> {
        // The order is that of `encode`, so that each entry gets its own position.
        let mut positions = RecordPositions::new(record, self.buffer.placed());
        for run in runs {
            account_run(core, &mut self.space, run, &mut positions)?;
        }
        for operation in operations {
            match operation {
                Operation::Shard { shard_id, change } => {
                    account_change(core, &mut self.space, *shard_id, change, &mut positions)?;
                }
                Operation::Owner { owner, .. } => *core.owner.lock() = Some(owner.clone()),
                Operation::Relocate | Operation::Probe => {}
            }
        }

        debug_assert!(
            positions.remaining.is_empty(),
            "every entry in the record has got its position"
        );
        Ok(())
    }

    /// Retires the segments that have no live entries. Returns whether there were any.
    fn free(&mut self, core: &Core) -> bool {
        let before = self.space.segments();
        while let Some(number) = self.space.take_dead() {
            debug_assert!(
                number < self.end.segment,
                "the segment that is being written is never freed"
            );
            let removed = core.files.write().remove(&number);
            if let Some(file) = removed {
                self.preparer.retire(number, file);
            }
        }
        self.space.segments() < before
    }

    /// Updates the metrics of the log's size.
    fn report(&self) {
        metrics::gauge!("cirrus_log_segments").set(self.space.segments() as f64);
        metrics::gauge!("cirrus_log_segment_bytes").set(self.space.file_bytes() as f64);
        metrics::gauge!("cirrus_log_live_bytes").set(self.space.live_bytes() as f64);
    }
}

/// Hands out the positions of a record's entries, in the order in which they were encoded.
struct RecordPositions<'a> {
    record: &'a WrittenRecord,
    /// Each entry's share of the record's header and padding.
    overhead_bytes: u32,
    remaining: &'a [Placed],
}

impl<'a> RecordPositions<'a> {
    fn new(record: &'a WrittenRecord, placed: &'a [Placed]) -> Self {
        let lengths = placed.iter().map(|placed| placed.length);
        Self {
            record,
            overhead_bytes: overhead_of_each(record.bytes, lengths),
            remaining: placed,
        }
    }

    /// Returns the positions of these entries, which must be the record's next ones.
    fn take(&mut self, entries: &[Arc<EncodedEntry>]) -> Vec<Position> {
        let (taken, remaining) = self.remaining.split_at(entries.len());
        self.remaining = remaining;

        let position = |(entry, placed): (&Arc<EncodedEntry>, &Placed)| Position {
            term: entry.term,
            segment: self.record.id.segment,
            offset: self.record.offset as u32 + placed.offset,
            length: placed.length,
            crc: placed.crc,
            charge: placed.length + self.overhead_bytes,
        };
        entries.iter().zip(taken).map(position).collect()
    }
}

/// Points relocated entries to their new copies, and frees the old ones.
fn account_run(
    core: &Core,
    space: &mut Space,
    run: &Run,
    record_positions: &mut RecordPositions<'_>,
) -> Result<(), StorageError> {
    let positions = record_positions.take(&run.entries);
    let first = run.entries.first().map_or(0, |entry| entry.index);
    space.written(run.shard_id, first, &positions);

    let shard = core.known_shard(run.shard_id)?;
    let mut on_disk = shard.on_disk.lock();
    for (index, position) in (first..).zip(positions) {
        if let Some(old) = on_disk.relocate(index, position) {
            space.freed(old);
        }
    }
    Ok(())
}

/// Applies a shard's written change to what is known to be on disk, as recovery would.
fn account_change(
    core: &Core,
    space: &mut Space,
    shard_id: u32,
    change: &Change,
    record_positions: &mut RecordPositions<'_>,
) -> Result<(), StorageError> {
    let shard = core.known_shard(shard_id)?;
    let mut on_disk = shard.on_disk.lock();
    match change {
        Change::Append { entries, .. } => {
            let positions = record_positions.take(entries);
            let first = entries.first().map_or(0, |entry| entry.index);
            space.written(shard_id, first, &positions);
            for (index, position) in (first..).zip(positions) {
                on_disk.append(index, position);
            }
        }
        Change::Vote { vote, .. } => on_disk.vote = Some(*vote),
        Change::Replica { replica_id, .. } => {
            on_disk.begin_replica(*replica_id, |old| space.freed(old));
        }
        Change::Committed { log_id } => on_disk.committed = *log_id,
        Change::Truncate { from } => {
            on_disk.truncate_from(*from, |old| space.freed(old));
        }
        Change::Purge { log_id } => on_disk.purge(*log_id, |old| space.freed(old)),
    }
    Ok(())
}
