//! Compacts a table in small steps, and estimates the space that pending compactions need.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile};

use super::{RocksDbStore, column_family};
use crate::StorageError;

/// The first level holds so many files. This is RocksDB's default.
pub(super) const FIRST_LEVEL_FILES: u64 = 4;
/// One step of a manual compaction rewrites about so many files of the deepest level. It cannot be
/// interrupted, so a node that stops must wait for it. Smaller steps write more, since each also
/// pushes the newer writes in its range through all levels.
pub(super) const STEP_FILES: usize = 8;
/// Any file reaches this size, so such a step covers one file of the deepest level.
pub(super) const SMALLEST_STEP_BYTES: usize = 1;
/// A file overlaps at most about so many files of the next level.
///
/// A few scattered writes make a small file that spans the whole table. A step must push that file
/// to the deepest level, and so rewrites all files that it overlaps, also outside the step's range.
/// With RocksDB's default of 25, each step would rewrite most of a shard.
pub(super) const OVERLAPPED_FILES_MAX: u64 = 3;

/// The range of a table that one step of a manual compaction rewrites.
pub(super) struct CompactionStep<'s> {
    table: &'s str,
    start: &'s [u8],
    /// The last key; `None` if the range reaches to the table's end.
    pub(super) end: Option<Vec<u8>>,
    /// The size of the files that overlap the range, on all levels.
    pub(super) input_bytes: u64,
    /// The estimated size of the rewritten files that another state or a checkpoint links to, too.
    /// Rewriting these files frees no space yet.
    pub(super) shared_bytes: u64,
}

impl RocksDbStore {
    /// Plans a step of a manual compaction, which begins at `start`, and covers about `step_bytes`
    /// of the table's deepest level, but at least one file.
    pub(super) fn plan_step<'s>(
        &self,
        table: &'s str,
        start: &'s [u8],
        step_bytes: usize,
    ) -> Result<CompactionStep<'s>, StorageError> {
        let mut files = self
            .db
            .live_files()
            .map_err(StorageError::rocksdb("list the state's files"))?;
        files.retain(|file| file.column_family_name == table);
        let deepest_level = files.iter().map(|file| file.level).max();
        files.sort_unstable_by(|one, other| one.end_key.cmp(&other.end_key));

        let mut deepest_files: Vec<&LiveFile> = files.iter().collect();
        deepest_files.retain(|file| {
            Some(file.level) == deepest_level && file.end_key.as_deref() >= Some(start)
        });
        // A range with the last file reaches to the table's end. Otherwise each call could bring a
        // newer key into that file, and leave work for one more call, as long as writes go on.
        deepest_files.pop();

        let mut total_bytes = 0;
        let last_file = deepest_files.into_iter().find(|file| {
            total_bytes += file.size;
            total_bytes >= step_bytes
        });
        let end = last_file.and_then(|file| file.end_key.clone());

        let is_in_range = |file: &LiveFile| {
            file.end_key.as_deref() >= Some(start) && (end.is_none() || file.start_key <= end)
        };
        let (inputs, others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_in_range);

        // To push an upper file down, the step also rewrites what it overlaps outside the range.
        let mut shared_bytes = self.shared_bytes_of(&inputs);
        let has_upper_file = inputs.iter().any(|file| Some(file.level) != deepest_level);
        if has_upper_file && shared_bytes > 0 {
            let overlap_bytes_max = OVERLAPPED_FILES_MAX * self.file_bytes as u64;
            shared_bytes += self.shared_bytes_of(&others).min(overlap_bytes_max);
        }

        Ok(CompactionStep {
            table,
            start,
            end,
            input_bytes: inputs.iter().map(|file| file.size as u64).sum(),
            shared_bytes,
        })
    }

    /// Returns the input size of the compaction that merges a table's flushed files into the next
    /// level that has files; 0 if none is due. RocksDB limits the size of all other compactions.
    pub(super) fn backlog_bytes_of(&self, table: &str) -> Result<u64, StorageError> {
        let action = "measure the state's waiting compactions";
        let family = column_family(&self.db, table)?;
        let pending = rocksdb::properties::ESTIMATE_PENDING_COMPACTION_BYTES;
        let pending_bytes = self
            .db
            .property_int_value_cf(family, pending)
            .map_err(StorageError::rocksdb(action))?;
        if pending_bytes.unwrap_or(0) == 0 {
            return Ok(0);
        }

        let mut files = self
            .db
            .live_files()
            .map_err(StorageError::rocksdb(action))?;
        files.retain(|file| file.column_family_name == table);
        let mut bytes_by_level = BTreeMap::<i32, u64>::new();
        for file in files {
            *bytes_by_level.entry(file.level).or_default() += file.size as u64;
        }

        let Some(flushed_bytes) = bytes_by_level.remove(&0) else {
            return Ok(0);
        };
        let next_level_bytes = bytes_by_level.into_values().next().unwrap_or(0);
        Ok(flushed_bytes + next_level_bytes)
    }

    /// Returns the size of the files that have further hard links.
    fn shared_bytes_of(&self, files: &[LiveFile]) -> u64 {
        let mut shared_bytes = 0;
        for file in files {
            let path = self.db.path().join(file.name.trim_start_matches('/'));
            // A compaction may have removed the file meanwhile.
            if fs::metadata(path).is_ok_and(|metadata| metadata.nlink() > 1) {
                shared_bytes += file.size as u64;
            }
        }
        shared_bytes
    }

    pub(super) fn run_step(
        &self,
        step: &CompactionStep<'_>,
        deepest_files: BottommostLevelCompaction,
    ) -> Result<(), StorageError> {
        // This reports no errors. After one, RocksDB logs it and refuses the next write.
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(deepest_files);
        let family = column_family(&self.db, step.table)?;
        self.db
            .compact_range_cf_opt(family, Some(step.start), step.end.as_ref(), &options);
        Ok(())
    }
}
