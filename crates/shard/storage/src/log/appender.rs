//! Writes records at the end of the log, and keeps track of the position of each entry.

use std::hash::{BuildHasher as _, Hasher as _};
use std::path::PathBuf;
use std::sync::Arc;

use cirrus_platform::DiskFile;
use cirrus_proto::internal::v1::log_operation::Change as StoredChange;
use cirrus_proto::internal::v1::{LogCommitted, LogId, LogShard};
use tokio::time::Instant;

use super::Core;
use super::entry::EncodedEntry;
use super::positions::Position;
use super::preparer::Preparer;
use super::queue::{Change, Operation};
use super::record::{EntriesKind, Placed, RecordBuffer, RecordId, overhead_of_each};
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
    committed: Vec<(u32, Option<LogId>)>,
    fsync_seconds: metrics::Histogram,
    batch_operations: metrics::Histogram,
    append_bytes: metrics::Counter,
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
        let relocates = |operation: &Operation| matches!(operation.change, Change::Relocate);
        let bytes = if operations.iter().any(relocates) {
            usize::MAX
        } else {
            bytes
        };
        let runs = relocation::collect(core, &mut self.space, bytes, self.segment_bytes)?;
        if runs.is_empty() && operations.iter().all(relocates) {
            core.is_sparse
                .store(false, std::sync::atomic::Ordering::Relaxed);
            return Ok(());
        }
        self.buffer.begin(self.batch_bytes_max.saturating_mul(2));
        for run in &runs {
            self.buffer
                .entries(run.shard_id, EntriesKind::Relocate, &run.entries);
        }
        let appended_bytes = self.encode(operations);

        let started = Instant::now();
        let starts_segment = self.make_room(core)?;
        let End {
            segment,
            salt,
            next_sequence: sequence,
            offset,
            ..
        } = self.end;
        let record = self.buffer.finish(RecordId {
            segment,
            sequence,
            salt,
        })?;
        let record_bytes = record.len() as u64;
        let failed = |error: std::io::Error| {
            let path = path_of(&self.directory, segment, SEGMENT);
            StorageError::Failed(format!("write {}: {error}", path.display()))
        };
        self.end.file.write_all_at(record, offset).map_err(failed)?;
        self.end.file.sync_data().map_err(failed)?;
        #[cfg(test)]
        core.fsyncs
            .fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        self.fsync_seconds.record(started.elapsed());
        self.batch_operations.record(operations.len() as f64);
        self.append_bytes.increment(appended_bytes);

        core.last_record
            .store(sequence, std::sync::atomic::Ordering::Release);
        self.end.next_sequence += 1;
        self.end.offset += record_bytes;
        self.end.file_bytes = self.end.file_bytes.max(self.end.offset);
        if starts_segment {
            self.space.push(segment, self.end.file_bytes);
        }
        self.space.grown(self.end.file_bytes);
        self.account(core, &runs, operations, offset, record_bytes)?;
        let has_freed = self.free(core);
        core.is_sparse
            .store(self.space.is_sparse(), std::sync::atomic::Ordering::Relaxed);
        if starts_segment || has_freed {
            self.report();
        }
        // Prepare the next segment only once the first record of this one is durable, since
        // recovery accepts at most one segment without records.
        if self.end.offset >= self.end.file_bytes / 4 {
            self.preparer.prepare(segment + 1);
        }
        Ok(())
    }

    fn encode(&mut self, operations: &[Operation]) -> u64 {
        let mut appended_bytes = 0;
        self.committed.clear();
        for Operation { shard_id, change } in operations {
            let change = match change {
                Change::Append { entries, .. } => {
                    appended_bytes += entries
                        .iter()
                        .map(|entry| entry.bytes.len() as u64)
                        .sum::<u64>();
                    self.buffer.entries(*shard_id, EntriesKind::Append, entries);
                    continue;
                }
                Change::Committed { log_id } => {
                    match self
                        .committed
                        .iter_mut()
                        .find(|(shard, _)| shard == shard_id)
                    {
                        Some((_, last)) => *last = *log_id,
                        None => self.committed.push((*shard_id, *log_id)),
                    }
                    continue;
                }
                Change::Vote { vote, .. } => StoredChange::Vote(*vote),
                Change::Replica { replica_id, .. } => {
                    // Drop the old replica's committed id. Otherwise it would be written after this
                    // operation, and be mistaken for the new replica's.
                    self.committed.retain(|(shard, _)| shard != shard_id);
                    StoredChange::ReplicaId(*replica_id)
                }
                Change::Owner { owner, .. } => StoredChange::Owner(owner.clone()),
                Change::Truncate { removed } => StoredChange::TruncateFrom(*removed.start()),
                Change::Purge { log_id } => StoredChange::Purge(*log_id),
                Change::Relocate => continue,
            };
            self.buffer.operation(*shard_id, change);
        }
        for (shard_id, log_id) in &self.committed {
            self.buffer.operation(
                *shard_id,
                StoredChange::Committed(LogCommitted { log_id: *log_id }),
            );
        }
        appended_bytes
    }

    /// Switches to the next segment if the record does not fit into the current one. Returns
    /// whether the record is the first of its segment.
    fn make_room(&mut self, core: &Core) -> Result<bool, StorageError> {
        if self.end.offset > 0 && self.end.offset + self.buffer.disk_bytes() > self.end.file_bytes {
            let segment = self.end.segment + 1;
            let file = self.preparer.take(segment)?;
            let path = path_of(&self.directory, segment, SEGMENT);
            let file_bytes = file
                .bytes()
                .map_err(StorageError::file("read the size of", &path))?;
            core.files.insert(segment, file.clone());
            let next_sequence = self.end.next_sequence;
            self.end = End {
                segment,
                file,
                file_bytes,
                offset: 0,
                salt: new_salt(),
                next_sequence,
            };
        }
        // If the record is larger than a segment, the new segment grows to the record's size.
        let starts_segment = self.end.offset == 0;
        if starts_segment {
            let mut shards: Vec<LogShard> = Vec::new();
            for (shard_id, shard) in core.shards.read().iter() {
                shards.extend(shard.on_disk.lock().restate(*shard_id));
            }
            self.buffer.start_segment(core.owner.lock().clone(), shards);
        }
        Ok(starts_segment)
    }

    /// Updates each shard's `on_disk` data, and the used disk space, after a record has been
    /// written.
    fn account(
        &mut self,
        core: &Core,
        runs: &[Run],
        operations: &[Operation],
        offset: u64,
        record_bytes: u64,
    ) -> Result<(), StorageError> {
        let overhead = overhead_of_each(
            record_bytes,
            self.buffer.placed().iter().map(|placed| placed.length),
        );
        let mut unused = self.buffer.placed();
        let segment = self.end.segment;
        let space = &mut self.space;
        let mut take = |entries: &[Arc<EncodedEntry>]| {
            let (placed, rest) = unused.split_at(entries.len());
            unused = rest;
            let position = move |(entry, placed): (&Arc<EncodedEntry>, &Placed)| Position {
                term: entry.term,
                segment,
                offset: offset as u32 + placed.offset,
                length: placed.length,
                crc: placed.crc,
                charge: placed.length + overhead,
            };
            entries.iter().zip(placed).map(position).collect::<Vec<_>>()
        };
        for Run { shard_id, entries } in runs {
            let positions = take(entries);
            let first = entries.first().map_or(0, |entry| entry.index);
            space.written(*shard_id, first, &positions);
            let shard = core.known_shard(*shard_id)?;
            let mut on_disk = shard.on_disk.lock();
            for (index, position) in (first..).zip(positions) {
                on_disk
                    .relocate(index, position)
                    .into_iter()
                    .for_each(|old| space.freed(old));
            }
        }
        for Operation { shard_id, change } in operations {
            if let Change::Owner { owner, .. } = change {
                *core.owner.lock() = Some(owner.clone());
            }
            if matches!(change, Change::Owner { .. } | Change::Relocate) {
                continue;
            }
            let shard = core.known_shard(*shard_id)?;
            let mut on_disk = shard.on_disk.lock();
            match change {
                Change::Append { entries, .. } => {
                    let positions = take(entries);
                    let first = entries.first().map_or(0, |entry| entry.index);
                    space.written(*shard_id, first, &positions);
                    for (index, position) in (first..).zip(positions) {
                        on_disk.append(index, position);
                    }
                }
                Change::Vote { vote, .. } => on_disk.vote = Some(*vote),
                Change::Replica { replica_id, .. } => {
                    on_disk.begin_replica(*replica_id, |old| space.freed(old))
                }
                Change::Owner { .. } | Change::Relocate => {}
                Change::Committed { log_id } => on_disk.committed = *log_id,
                Change::Truncate { removed } => {
                    on_disk.truncate_from(*removed.start(), |old| space.freed(old))
                }
                Change::Purge { log_id } => on_disk.purge(*log_id, |old| space.freed(old)),
            }
        }
        Ok(())
    }

    /// Retires the segments that have no live entries. Returns whether there were any.
    fn free(&mut self, core: &Core) -> bool {
        let before = self.space.segments();
        while let Some(number) = self.space.take_dead() {
            if let Some(file) = core.files.remove(number) {
                self.preparer.retire(number, file);
            }
        }
        self.space.segments() < before
    }

    fn report(&self) {
        metrics::gauge!("cirrus_log_segments").set(self.space.segments() as f64);
        metrics::gauge!("cirrus_log_segment_bytes").set(self.space.file_bytes() as f64);
        metrics::gauge!("cirrus_log_live_bytes").set(self.space.live_bytes() as f64);
    }
}
