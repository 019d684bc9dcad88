//! A state's tables in RocksDB: one column family for each table, without a write-ahead log.
// RocksDB creates and opens its files itself, so they are on a real disk. Simulations use another
// store.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use prost::Message as _;
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, ColumnFamily, ColumnFamilyDescriptor,
    CompactOptions, DB, DBCompressionType, DBRawIterator, ErrorKind, FlushOptions, LiveFile,
    Options, ReadOptions, ReadTier, WriteBatch, WriteOptions,
};

use super::empty_ranges::{TOMBSTONES_MAX, Unvisited, successor};
use super::leftover_filter::FilterSwitch;
use super::recent::Buffer;
use super::store::{Compactions, Coverage, InMemory, Store, StoreScan, StoreSnapshot, applied};
use super::tables::{
    APPLIED, APPLIED_LOG_ID, APPLIED_MEMBERSHIP, NAMES, NEWER, TABLES, table_name,
};
use super::{Applied, DropProgress, Leftovers, StateStatistics, Visit};
use crate::durable_files::{create_directory, sync_directory, sync_parent};
use crate::open_files::{Allowance, Loan, ROCKSDB_LIMIT_MIN};
use crate::resources::RocksDbResources;
use crate::{StorageConfig, StorageError};
use cirrus_platform::SystemDisk;

/// The extension of RocksDB's write-ahead log files.
pub(super) const LOG: &str = "log";

/// After giving up among tombstones, a scan steps over this many times as many.
const TOMBSTONES_STEP: usize = 16;

/// RocksDB flushes before a checkpoint if its write-ahead log has at least this many bytes.
const FLUSH_ALWAYS: u64 = 0;
const FLUSH_NEVER: u64 = u64::MAX;

/// RocksDB's property with the number of a table's files that no compaction has merged yet.
const UNCOMPACTED_FILES: &str = "rocksdb.num-files-at-level0";

/// RocksDB's property with the sequence number of the oldest open snapshot; 0 if there is none.
const OLDEST_SNAPSHOT: &str = "rocksdb.oldest-snapshot-sequence";

/// The first level holds so many files. This is RocksDB's default.
const FIRST_LEVEL_FILES: u64 = 4;

/// One step of a manual compaction rewrites about so many files of the deepest level. It cannot be
/// interrupted, so a node that stops must wait for it. Smaller steps write more, since each also
/// pushes the newer writes in its range through all levels.
const STEP_FILES: usize = 8;
/// Any file reaches this size, so such a step covers one file of the deepest level.
const SMALLEST_STEP_BYTES: usize = 1;

/// A file overlaps at most about so many files of the next level.
///
/// A few scattered writes make a small file that spans the whole table. A step must push that file
/// to the deepest level, and so rewrites all files that it overlaps, also outside the step's range.
/// With RocksDB's default of 25, each step would rewrite most of a shard.
const OVERLAPPED_FILES_MAX: u64 = 3;

pub(super) struct RocksDbStore {
    db: DB,
    filter: FilterSwitch,
    /// The size of the files that compactions write.
    file_bytes: usize,
    /// `None` for a copy, which is only open for a short time.
    _files: Option<Allowance>,
    /// Whether the store, or the one of which it is a copy, has no compactions.
    files_pile_up: AtomicBool,
    /// The descriptors for scans of files that have piled up.
    loan: Loan,
}

/// The range of a table that one step of a manual compaction rewrites.
struct CompactionStep<'s> {
    table: &'s str,
    start: &'s [u8],
    /// The last key; `None` if the range reaches to the table's end.
    end: Option<Vec<u8>>,
    /// The size of the files that overlap the range, on all levels.
    input_bytes: u64,
    /// The estimated size of the rewritten files that another state or a checkpoint links to, too.
    /// Rewriting these files frees no space yet.
    shared_bytes: u64,
}

struct Snapshot<'store> {
    store: &'store RocksDbStore,
    snapshot: rocksdb::Snapshot<'store>,
}

impl RocksDbStore {
    pub(super) fn open(
        directory: &Path,
        config: &StorageConfig,
        resources: &RocksDbResources,
        compactions: Compactions,
    ) -> Result<Self, StorageError> {
        let files = resources.files.reserve();
        let mut options = options(config, resources);
        options.set_max_open_files(i32::from(files.limit));

        let filter = FilterSwitch::default();
        let families = column_families(config, resources, compactions, &filter);
        let db = DB::open_cf_descriptors(&options, directory, families).map_err(
            StorageError::rocksdb(format_args!("open the state in {}", directory.display())),
        )?;
        Ok(RocksDbStore {
            db,
            filter,
            file_bytes: config.table_file_bytes,
            _files: Some(files),
            files_pile_up: AtomicBool::new(compactions == Compactions::Off),
            loan: resources.files.loan(),
        })
    }

    /// Opens a copy of a state only for reading, without a block cache. Where the file system
    /// allows it, reads also go past the kernel's cache. `compactions` are those of the original.
    pub(super) fn open_uncached(
        directory: &Path,
        resources: &RocksDbResources,
        compactions: Compactions,
    ) -> Result<Self, StorageError> {
        let mut table = BlockBasedOptions::default();
        table.disable_cache();
        let mut options = resources.options();
        options.set_block_based_table_factory(&table);
        options.create_if_missing(false);
        options.create_missing_column_families(false);
        options.set_max_open_files(i32::from(ROCKSDB_LIMIT_MIN));
        // A scan would otherwise jump over blocks that only have old versions of a key.
        options.set_max_sequential_skip_in_iterations(u64::MAX);

        let mut direct_options = options.clone();
        direct_options.set_use_direct_reads(true);

        let open = |options: &Options| {
            let families =
                family_names().map(|name| ColumnFamilyDescriptor::new(name, options.clone()));
            DB::open_cf_descriptors_read_only(options, directory, families, false)
        };
        let db = open(&direct_options)
            .or_else(|_| open(&options))
            .map_err(StorageError::blocks("open a copy of the state"))?;
        Ok(RocksDbStore {
            db,
            filter: FilterSwitch::default(),
            // The copy is read-only, so it is never compacted.
            file_bytes: 0,
            _files: None,
            files_pile_up: AtomicBool::new(compactions == Compactions::Off),
            loan: resources.files.loan(),
        })
    }

    /// Borrows the descriptors for a scan, which keeps all uncompacted files of its table open. If
    /// there are too many, the scan must fail, since it would take those of the other states.
    #[cold]
    fn borrow_for_scan(&self, table: &str) -> Result<(), StorageError> {
        let counted = self
            .db
            .property_int_value_cf(column_family(&self.db, table)?, UNCOMPACTED_FILES)
            .map_err(StorageError::rocksdb("count the state's files"))?;
        let files = counted.unwrap_or(0) as usize;
        if self.loan.try_cover(table, files) {
            return Ok(());
        }
        Err(StorageError::Damaged(format!(
            "the state has stopped compacting, and a scan of its table {table} would open {files} \
             files; raise the limit on open files (ulimit -n)"
        )))
    }

    /// Plans a step of a manual compaction, which begins at `start`, and covers about `step_bytes`
    /// of the table's deepest level, but at least one file.
    fn plan_step<'s>(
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
    fn backlog_bytes_of(&self, table: &str) -> Result<u64, StorageError> {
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

    fn run_step(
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

    /// Links or copies the state's files. `flush_at_bytes` says whether to flush first.
    fn link_files(&self, directory: &Path, flush_at_bytes: u64) -> Result<(), StorageError> {
        if let Some(parent) = directory.parent() {
            create_directory(&SystemDisk, parent)?;
        }
        rocksdb::checkpoint::Checkpoint::new(&self.db)
            .and_then(|files| files.create_checkpoint_with_log_size(directory, flush_at_bytes))
            .map_err(StorageError::blocks("make a checkpoint"))?;
        remove_empty_log(directory)?;
        sync_directory(&SystemDisk, directory)?;
        sync_parent(&SystemDisk, directory)
    }

    /// Opens all files of a checkpoint, which checks them, and returns the checkpoint's position in
    /// the log.
    pub(super) fn applied_of_checkpoint(
        directory: &Path,
        config: &StorageConfig,
        resources: &RocksDbResources,
    ) -> Result<Applied, StorageError> {
        let db = Self::open_to_read(directory, config, resources)?;
        applied(|table, key| get(&db, table, key, &ReadOptions::default()))
    }

    /// Reads all blocks of a state, which checks them. Returns the state's position in the log, and
    /// its number of keys.
    pub(super) fn inspect(
        directory: &Path,
        config: &StorageConfig,
        resources: &RocksDbResources,
    ) -> Result<(Applied, u64), StorageError> {
        let db = Self::open_to_read(directory, config, resources)?;

        let mut keys = 0;
        for table in NAMES {
            // A state from an older version does not have the newer tables.
            if table == APPLIED || db.cf_handle(table).is_none() {
                continue;
            }
            let mut count = |_: &[u8], _: &[u8]| {
                keys += 1;
                std::ops::ControlFlow::Continue(())
            };
            let mut iterator = db.raw_iterator_cf(column_family(&db, table)?);
            iterator.seek_to_first();
            visit_all(iterator, Direction::Ascending, &mut count)
                .map_err(StorageError::blocks("scan the state"))?;
        }

        let position = applied(|table, key| get(&db, table, key, &ReadOptions::default()))?;
        Ok((position, keys))
    }

    fn open_to_read(
        directory: &Path,
        config: &StorageConfig,
        resources: &RocksDbResources,
    ) -> Result<DB, StorageError> {
        let mut options = options(config, resources);
        options.create_if_missing(false);
        options.create_missing_column_families(false);
        options.set_max_open_files(i32::from(ROCKSDB_LIMIT_MIN));

        // A checkpoint from an older version does not have the newer tables. They are created
        // when the state is opened.
        let present =
            DB::list_cf(&options, directory).map_err(StorageError::blocks("list its tables"))?;
        let filter = FilterSwitch::default();
        let mut families = column_families(config, resources, Compactions::Off, &filter);
        families.retain(|family| {
            let is_present = present.iter().any(|name| name == family.name());
            is_present || !NEWER.contains(&family.name())
        });

        let db = DB::open_cf_descriptors_read_only(&options, directory, families, false)
            .map_err(StorageError::blocks("open it"))?;
        open_each_file(&db)?;
        Ok(db)
    }
}

impl Store for RocksDbStore {
    fn get(&self, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        get(&self.db, table, key, &ReadOptions::default())
    }

    fn get_in_memory(&self, table: &str, key: &[u8]) -> Result<InMemory, StorageError> {
        get_in_memory(&self.db, table, key, ReadOptions::default())
    }

    fn scan_in_memory(
        &self,
        direction: Direction,
        table: &str,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<Coverage, StorageError> {
        // A seek would have to look into each of the files.
        if self.files_pile_up.load(Ordering::Relaxed) {
            return Ok(Coverage::GaveUp);
        }

        // Each of the first two options ends the scan with `Incomplete`.
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(TOMBSTONES_MAX as u64);

        let family = column_family(&self.db, table)?;
        let iterator = seek(&self.db, family, options, direction, start, end);
        match visit_all(iterator, direction, visit) {
            Ok(()) => Ok(Coverage::Complete),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(Coverage::GaveUp),
            Err(error) => Err(StorageError::blocks("scan the state")(error)),
        }
    }

    fn flushed(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        // This reads only table files. The result is exact even if RocksDB has flushed by itself,
        // since it uses a table file only once the file is durable.
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        get(&self.db, APPLIED, key, &options)
    }

    fn write(&self, buffer: &Buffer) -> Result<u64, StorageError> {
        let writes = write_batch(&self.db, buffer)?;
        let bytes = writes.size_in_bytes() as u64;
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db
            .write_opt(writes, &options)
            .map_err(StorageError::blocks("write the state back"))?;
        Ok(bytes)
    }

    fn write_note(&self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db
            .put_cf_opt(column_family(&self.db, APPLIED)?, key, value, &options)
            .map_err(StorageError::blocks("write to the state"))
    }

    fn flush(&self) -> Result<(), StorageError> {
        let column_families = NAMES
            .iter()
            .map(|name| column_family(&self.db, name))
            .collect::<Result<Vec<_>, _>>()?;
        let references: Vec<_> = column_families.iter().collect();
        self.db
            .flush_cfs_opt(&references, &FlushOptions::default())
            .map_err(StorageError::blocks("flush the state"))
    }

    fn compact(&self, table: &str, start: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let step = self.plan_step(table, start, STEP_FILES * self.file_bytes)?;
        // A file of the deepest level is only rewritten if newer files overlap it.
        self.run_step(&step, BottommostLevelCompaction::Skip)?;
        Ok(step.end.map(|end| successor(&end)))
    }

    fn drop_leftovers(
        &self,
        leftovers: Leftovers,
        table: Table,
        start: &[u8],
        room_bytes: u64,
    ) -> Result<DropProgress, StorageError> {
        // Steps in proportion to the room would let one shard of a split run ahead of the other,
        // and use up the room.
        let name = table_name(table)?;
        let mut step = self.plan_step(name, start, STEP_FILES * self.file_bytes)?;
        if step.input_bytes.max(step.shared_bytes) > room_bytes / 2 {
            step = self.plan_step(name, start, SMALLEST_STEP_BYTES)?;
        }

        // Together, the two shards write a shared file once more before its space is free. So the
        // first shard leaves room for the second one, whose step then frees more than it takes.
        if step.shared_bytes > room_bytes {
            let missing_bytes = step.shared_bytes - room_bytes;
            return Ok(DropProgress::NoRoom { missing_bytes });
        }

        let each_file_once = BottommostLevelCompaction::ForceOptimized;
        self.filter.set(Some(leftovers));
        let compacted = self.run_step(&step, each_file_once);
        self.filter.set(None);
        compacted.map(|()| DropProgress::Advanced)
    }

    fn sequence_number(&self) -> u64 {
        self.db.latest_sequence_number()
    }

    fn has_snapshot_before(&self, sequence_number: u64) -> Result<bool, StorageError> {
        let action = "find the state's oldest snapshot";
        let unknown = || StorageError::Failed(format!("{action}: RocksDB does not report it"));

        let count = self
            .db
            .property_int_value(rocksdb::properties::NUM_SNAPSHOTS);
        let count = count
            .map_err(StorageError::rocksdb(action))?
            .ok_or_else(unknown)?;
        let oldest = self.db.property_int_value(OLDEST_SNAPSHOT);
        let oldest = oldest
            .map_err(StorageError::rocksdb(action))?
            .ok_or_else(unknown)?;
        Ok(count > 0 && oldest < sequence_number)
    }

    fn snapshot(&self) -> Box<dyn StoreSnapshot + '_> {
        Box::new(Snapshot {
            store: self,
            snapshot: self.db.snapshot(),
        })
    }

    /// Flushes the state, and then links or copies its files. The flush is necessary, since the
    /// state has no write-ahead log.
    fn checkpoint(&self, directory: &Path) -> Result<(), StorageError> {
        self.link_files(directory, FLUSH_ALWAYS)
    }

    fn copy_flushed(&self, directory: &Path) -> Result<(), StorageError> {
        self.link_files(directory, FLUSH_NEVER)
    }

    fn stop_background_work(&self) {
        let waits = true;
        self.db.cancel_all_background_work(waits);
    }

    fn resume_compactions(&self) -> Result<(), StorageError> {
        for name in NAMES {
            let family = column_family(&self.db, name)?;
            self.db
                .set_options_cf(family, &[("disable_auto_compactions", "false")])
                .map_err(StorageError::rocksdb("resume compactions"))?;
        }
        self.files_pile_up.store(false, Ordering::Relaxed);
        self.loan.repay();
        Ok(())
    }

    fn compaction_backlog_bytes(&self) -> Result<u64, StorageError> {
        if self.files_pile_up.load(Ordering::Relaxed) {
            return Ok(0);
        }

        let mut largest_bytes = 0;
        for table in NAMES {
            largest_bytes = largest_bytes.max(self.backlog_bytes_of(table)?);
        }
        Ok(largest_bytes)
    }

    fn statistics(&self) -> StateStatistics {
        let property = |table: &str, name| {
            let family = self.db.cf_handle(table)?;
            self.db.property_int_value_cf(family, name).ok()?
        };
        let sum = |name| NAMES.iter().filter_map(|table| property(table, name)).sum();

        StateStatistics {
            disk_bytes: sum(rocksdb::properties::LIVE_SST_FILES_SIZE),
            memory_bytes: sum(rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES),
            table_reader_bytes: sum(rocksdb::properties::ESTIMATE_TABLE_READERS_MEM),
            keys_estimate: property("data", rocksdb::properties::ESTIMATE_NUM_KEYS).unwrap_or(0),
            entries_estimate: sum(rocksdb::properties::ESTIMATE_NUM_KEYS),
        }
    }
}

impl StoreSnapshot for Snapshot<'_> {
    fn get(&self, table: &str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        get(&self.store.db, table, key, &self.options())
    }

    fn get_in_memory(&self, table: &str, key: &[u8]) -> Result<InMemory, StorageError> {
        get_in_memory(&self.store.db, table, key, self.options())
    }

    fn scan(&self, scan: &StoreScan<'_>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        if self.store.files_pile_up.load(Ordering::Relaxed) {
            self.store.borrow_for_scan(scan.table)?;
        }

        let db = &self.store.db;
        let table = column_family(db, scan.table)?;

        // The scan reports long runs of tombstones, so that later scans can skip them. RocksDB does
        // not count them for us, but it fails with `Incomplete` after skipping `skipped_max` of
        // them. The scan then resumes after the last visited key with a higher limit. The last
        // limit that was exceeded is a lower bound on their number.
        let direction = scan.direction;
        let mut unvisited = Unvisited::new(direction, scan.start, scan.end);
        let mut tombstones_min = 0;
        loop {
            let skipped_max = TOMBSTONES_MAX.max(tombstones_min * TOMBSTONES_STEP);
            let mut options = self.options();
            options.fill_cache(scan.fills_cache);
            options.set_max_skippable_internal_keys(skipped_max as u64);
            let iterator = seek(
                db,
                table,
                options,
                direction,
                unvisited.start(),
                unvisited.end(),
            );

            let has_given_up_before = tombstones_min > 0;
            if has_given_up_before && iterator.status().is_ok() {
                // This seek has got past the tombstones.
                unvisited.report_gap(iterator.key(), tombstones_min, scan.note_empty);
            }

            let scanned = visit_all(iterator, direction, &mut |key, value| {
                unvisited.pass(key);
                visit(key, value)
            });
            match scanned {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Incomplete => tombstones_min = skipped_max,
                Err(error) => return Err(StorageError::blocks("scan the state")(error)),
            }
        }
    }
}

impl Snapshot<'_> {
    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(&self.snapshot);
        options
    }
}

/// Makes RocksDB open, and thereby check, one table file after the other. A large state has more of
/// them than the process may have open at once.
fn open_each_file(db: &DB) -> Result<(), StorageError> {
    let files = db
        .live_files()
        .map_err(StorageError::rocksdb("list its files"))?;
    for file in files {
        let first_key = file.start_key.unwrap_or_default();
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_upper_bound(successor(&first_key));

        // Unlike a lookup, a seek does not stop at a newer file that also has the key.
        let table = column_family(db, &file.column_family_name)?;
        let mut iterator = db.raw_iterator_cf_opt(table, options);
        iterator.seek(&first_key);
        iterator.status().map_err(StorageError::blocks("open it"))?;
    }
    Ok(())
}

fn get(
    db: &DB,
    table: &str,
    key: &[u8],
    options: &ReadOptions,
) -> Result<Option<Bytes>, StorageError> {
    // Use a pinned value, so that it is copied only once, from the block or memtable to the result.
    let value = db
        .get_pinned_cf_opt(column_family(db, table)?, key, options)
        .map_err(StorageError::blocks("read the state"))?;
    Ok(value.map(|value| Bytes::copy_from_slice(&value)))
}

#[inline]
fn get_in_memory(
    db: &DB,
    table: &str,
    key: &[u8],
    mut options: ReadOptions,
) -> Result<InMemory, StorageError> {
    options.set_read_tier(ReadTier::BlockCache);
    match db.get_pinned_cf_opt(column_family(db, table)?, key, &options) {
        Ok(value) => Ok(InMemory::Found(
            value.map(|value| Bytes::copy_from_slice(&value)),
        )),
        Err(error) if error.kind() == ErrorKind::Incomplete => Ok(InMemory::Unknown),
        Err(error) => Err(StorageError::blocks("read the state")(error)),
    }
}

/// Returns an iterator at the first key that a scan of `start <= key < end` visits.
fn seek<'d>(
    db: &'d DB,
    family: &ColumnFamily,
    mut options: ReadOptions,
    direction: Direction,
    start: &[u8],
    end: Option<&[u8]>,
) -> DBRawIterator<'d> {
    // Set bounds instead of checking keys in the loop, so that RocksDB does not step over
    // tombstones outside the range.
    if let Some(end) = end {
        options.set_iterate_upper_bound(end);
    }
    if direction == Direction::Descending {
        options.set_iterate_lower_bound(start);
    }

    let mut iterator = db.raw_iterator_cf_opt(family, options);
    match direction {
        Direction::Ascending => iterator.seek(start),
        Direction::Descending => iterator.seek_to_last(),
    }
    iterator
}

fn visit_all(
    mut iterator: DBRawIterator<'_>,
    direction: Direction,
    visit: &mut Visit<'_>,
) -> Result<(), rocksdb::Error> {
    while let Some((key, value)) = iterator.item() {
        if visit(key, value).is_break() {
            return Ok(());
        }
        match direction {
            Direction::Ascending => iterator.next(),
            Direction::Descending => iterator.prev(),
        }
    }
    iterator.status()
}

fn write_batch(db: &DB, buffer: &Buffer) -> Result<WriteBatch, StorageError> {
    // A capacity equal to the buffer's size is more than enough. If the batch had to grow, it would
    // use twice the memory.
    let mut writes = WriteBatch::with_capacity_bytes(buffer.bytes);
    for table in TABLES {
        let column_family = column_family(db, table_name(table)?)?;
        // Write the keys in order, since the memtable can insert a key faster if it comes right
        // after the previous one.
        for (key, value) in buffer.sorted(table) {
            match value {
                Some(value) => writes.put_cf(column_family, key, value),
                None => writes.delete_cf(column_family, key),
            }
        }
    }

    let applied = column_family(db, APPLIED)?;
    if let Some(log_id) = &buffer.applied {
        writes.put_cf(applied, APPLIED_LOG_ID, log_id.encode_to_vec());
    }
    if let Some(membership) = &buffer.membership {
        writes.put_cf(applied, APPLIED_MEMBERSHIP, membership.encode_to_vec());
    }
    Ok(writes)
}

/// Removes the link to RocksDB's write-ahead log, which is empty, since states do not use it.
fn remove_empty_log(directory: &Path) -> Result<(), StorageError> {
    for entry in fs::read_dir(directory).map_err(StorageError::file("list", directory))? {
        let path = entry.map_err(StorageError::file("list", directory))?.path();
        let is_log = path.extension().is_some_and(|extension| extension == LOG);
        if !is_log {
            continue;
        }

        let metadata = fs::metadata(&path).map_err(StorageError::file("inspect", &path))?;
        if metadata.len() == 0 {
            fs::remove_file(&path).map_err(StorageError::file("remove", &path))?;
        }
    }
    Ok(())
}

fn column_family<'db>(db: &'db DB, name: &str) -> Result<&'db ColumnFamily, StorageError> {
    db.cf_handle(name)
        .ok_or_else(|| StorageError::Damaged(format!("the state has no column family {name}")))
}

fn options(config: &StorageConfig, resources: &RocksDbResources) -> Options {
    let mut options = resources.options();
    // Without this, a crash between the flushes of two tables would leave the tables with the
    // effects of different entries.
    options.set_atomic_flush(true);
    options.set_write_buffer_size(config.state_memtable_bytes);
    options.set_max_write_buffer_number(3);

    let file_bytes = config.table_file_bytes as u64;
    options.set_target_file_size_base(file_bytes);
    options.set_max_bytes_for_level_base(FIRST_LEVEL_FILES * file_bytes);
    options.set_max_compaction_bytes(OVERLAPPED_FILES_MAX * file_bytes);

    // Most tables of most shards are nearly empty; the default would reserve 1 MiB for each.
    options.set_arena_block_size(64 << 10);
    options.set_avoid_unnecessary_blocking_io(true);

    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    // At its default level of 3, Zstandard took two fifths of the compactions' time. The first
    // argument is only for zlib.
    options.set_bottommost_compression_options(-14, 1, 0, 0, true);
    options
}

/// Returns the names of all column families. The default one stays empty. Without options of ours,
/// it would get a block cache of its own.
fn family_names() -> impl Iterator<Item = &'static str> {
    NAMES
        .into_iter()
        .chain([rocksdb::DEFAULT_COLUMN_FAMILY_NAME])
}

fn column_families(
    config: &StorageConfig,
    resources: &RocksDbResources,
    compactions: Compactions,
    filter: &FilterSwitch,
) -> Vec<ColumnFamilyDescriptor> {
    let describe = |name: &str| {
        let mut options = table_options(name, config, resources);
        options.set_disable_auto_compactions(compactions == Compactions::Off);
        filter.attach(name, &mut options);
        ColumnFamilyDescriptor::new(name, options)
    };
    family_names().map(describe).collect()
}

fn table_options(name: &str, config: &StorageConfig, resources: &RocksDbResources) -> Options {
    let mut options = options(config, resources);

    // Filters only speed up lookups of single keys. The expiry table is only scanned, and the other
    // tables without a filter are small.
    let has_filter = matches!(name, "data" | "sessions" | "sql");
    resources.set_table_format(&mut options, has_filter);
    if name == "data" {
        // In a large state, few keys are in the memtable, and searching it costs a dozen cache
        // misses. This filter has 80 KiB.
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(0.005);
    }
    options
}
