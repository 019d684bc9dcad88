//! A state's tables in RocksDB: one column family for each table, without a write-ahead log.
// RocksDB creates and opens its files itself, so they are on a real disk. Simulations use another
// store.
#![allow(clippy::disallowed_methods)]

mod compaction;
mod options;
mod reads;
mod write_stops;

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cirrus_platform::SystemDisk;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use prost::Message as _;
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, ColumnFamily, ColumnFamilyDescriptor, DB,
    ErrorKind, FlushOptions, Options, ReadOptions, ReadTier, WriteBatch,
};

use self::compaction::{SMALLEST_STEP_BYTES, STEP_FILES};
use self::options::{column_families, family_names, options};
use self::reads::{Snapshot, get, get_in_memory, seek, visit_all};
use super::empty_ranges::{TOMBSTONES_MAX, successor};
use super::leftover_filter::FilterSwitch;
use super::recent::Buffer;
use super::store::{Compactions, Coverage, InMemory, Store, StoreSnapshot, applied};
use super::tables::{
    APPLIED, APPLIED_LOG_ID, APPLIED_MEMBERSHIP, NAMES, NEWER, TABLES, table_name,
};
use super::{Applied, DropProgress, Leftovers, StateStatistics, Visit};
use crate::durable_files::{create_directory, sync_directory, sync_parent};
use crate::open_files::{Allowance, Loan, ROCKSDB_LIMIT_MIN};
use crate::resources::RocksDbResources;
use crate::{StorageConfig, StorageError};

/// The extension of RocksDB's write-ahead log files.
pub(super) const LOG: &str = "log";

/// RocksDB flushes before a checkpoint if its write-ahead log has at least this many bytes.
const FLUSH_ALWAYS: u64 = 0;
const FLUSH_NEVER: u64 = u64::MAX;

/// RocksDB's property with the number of a table's files that no compaction has merged yet.
const UNCOMPACTED_FILES: &str = "rocksdb.num-files-at-level0";

/// RocksDB's property with the sequence number of the oldest open snapshot; 0 if there is none.
const OLDEST_SNAPSHOT: &str = "rocksdb.oldest-snapshot-sequence";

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
        self.write_when_accepted(|| write_batch(&self.db, buffer))
    }

    fn write_note(&self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.write_when_accepted(|| {
            let mut batch = WriteBatch::default();
            batch.put_cf(column_family(&self.db, APPLIED)?, key, value);
            Ok(batch)
        })?;
        Ok(())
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
            entries_estimate: sum(rocksdb::properties::ESTIMATE_NUM_KEYS),
        }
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
