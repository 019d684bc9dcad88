//! Resources and settings that all RocksDB instances of a node share.

use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::{Disk, SystemDisk};
use cirrus_proto::cipher::Cipher;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, Env, InfoLogger, LogLevel,
    LruCacheOptions, Options, WriteBufferManager,
};

use crate::StorageError;
use crate::log::LogConfig;
use crate::open_files::StateFiles;
use crate::state::{BufferBudget, DiskPool};

/// A disk has room for at least so many table files, and for so many flushed memtables.
const FILES_PER_DISK_MIN: u64 = 128;
const MEMTABLES_PER_DISK_MIN: u64 = 256;
/// However small the disk is, neither becomes smaller than this.
const FITTED_BYTES_MIN: usize = 1 << 20;

/// The sizes of a node's caches and buffers. Unless stated otherwise, these are totals for all
/// shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageConfig {
    /// Size of the cache for blocks of table files, in bytes.
    pub block_cache_bytes: usize,
    /// Total size of the memtables of all RocksDB instances, in bytes. Above this size, an instance
    /// flushes early the next time it is written to.
    pub write_buffer_bytes: usize,
    /// Size of the buffer for the latest changes to one shard's state, in bytes. A full buffer is
    /// written to RocksDB in the background.
    pub state_buffer_bytes: usize,
    /// How many times as large that buffer may be while the node has few states. All buffers then
    /// take no more than eight plain ones.
    pub state_buffer_growth_max: usize,
    /// Size of the memtable of one shard's state, in bytes. When it is full, the state flushes in
    /// the background.
    pub state_memtable_bytes: usize,
    /// Maximum write rate of all flushes and compactions together, in bytes per second. Flushes
    /// take precedence. The log's writes are not limited.
    pub background_bytes_per_second: u64,
    /// Number of threads for flushes and compactions. All RocksDB instances in the process share
    /// them.
    pub background_threads: u16,
    /// Maximum number of table files that one shard's state keeps open.
    pub state_open_files_max: u16,
    /// Number of file descriptors that the states share, beyond the few that each of them needs
    /// (see [`SharedResources::reserved_files`]).
    pub spare_files: usize,
    /// Size of the table files that compactions write, in bytes. The sizes of levels and of
    /// compactions are multiples of it.
    pub table_file_bytes: usize,
    /// Free disk space below which the node stores no new data, in bytes. Flushes, compactions and
    /// the log need this reserve.
    pub disk_reserve_bytes: u64,
    /// The settings of the node's log.
    pub log: LogConfig,
    /// The settings of the scrub.
    pub scrub: ScrubConfig,
}

/// How fast and how often a node reads its states in search of damaged blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubConfig {
    /// Maximum size of the keys and values that are read in a second. 0 switches the scrub off.
    pub bytes_per_second: u64,
    /// Minimum time between two passes over the same state.
    pub interval: Duration,
}

impl Default for StorageConfig {
    fn default() -> Self {
        Self {
            block_cache_bytes: 256 << 20,
            write_buffer_bytes: 256 << 20,
            state_buffer_bytes: 2 << 20,
            state_buffer_growth_max: 4,
            state_memtable_bytes: 16 << 20,
            background_bytes_per_second: 256 << 20,
            background_threads: 2,
            state_open_files_max: 128,
            spare_files: usize::MAX,
            table_file_bytes: 64 << 20,
            disk_reserve_bytes: 512 << 20,
            log: LogConfig::default(),
            scrub: ScrubConfig {
                bytes_per_second: 4 << 20,
                interval: Duration::from_secs(60 * 60),
            },
        }
    }
}

impl StorageConfig {
    /// Shrinks table files and memtables in proportion to a small disk. A compaction needs free
    /// space of a few times these sizes, and must fit into the disk's reserve, which is at most an
    /// eighth of the disk.
    pub fn fit_to_disk(&mut self, disk_bytes: u64) {
        let part_of_disk = |parts: u64| {
            let bytes = usize::try_from(disk_bytes / parts).unwrap_or(usize::MAX);
            bytes.max(FITTED_BYTES_MIN)
        };
        self.table_file_bytes = self.table_file_bytes.min(part_of_disk(FILES_PER_DISK_MIN));
        self.state_memtable_bytes = self
            .state_memtable_bytes
            .min(part_of_disk(MEMTABLES_PER_DISK_MIN));
    }
}

/// The disk, block cache, limit on write buffers, rate limiter and thread pool that all states of a
/// node share. A clone refers to the same resources.
#[derive(Clone)]
pub struct SharedResources {
    config: StorageConfig,
    disk: Arc<dyn Disk>,
    /// `None` on a simulated disk, which RocksDB cannot use.
    rocksdb: Option<RocksDbResources>,
    pub(crate) cipher: Option<Arc<dyn Cipher>>,
    pub(crate) buffer_budget: BufferBudget,
    pub(crate) disk_pool: Arc<DiskPool>,
}

/// The resources that all RocksDB instances share.
#[derive(Clone)]
pub(crate) struct RocksDbResources {
    block_cache: Cache,
    pub(crate) files: StateFiles,
    // Clones of these options share the rate limiter, the write-buffer manager, the environment and
    // the logger.
    options: Options,
}

impl SharedResources {
    /// Creates the shared resources, without opening any files.
    ///
    /// # Errors
    /// `Failed` if RocksDB has no environment on this platform.
    pub fn new(config: StorageConfig) -> Result<Self, StorageError> {
        Self::on(Arc::new(SystemDisk), config)
    }

    /// Like [`Self::new`], but for states on another disk than the system's.
    ///
    /// # Errors
    /// Like [`Self::new`].
    pub fn on(disk: Arc<dyn Disk>, config: StorageConfig) -> Result<Self, StorageError> {
        crate::state::metric_descriptions::describe_metrics();
        let rocksdb = if disk.is_simulated() {
            None
        } else {
            Some(RocksDbResources::new(&config)?)
        };
        Ok(Self {
            buffer_budget: BufferBudget::new(&config),
            disk_pool: Arc::new(DiskPool::new()),
            config,
            disk,
            rocksdb,
            cipher: None,
        })
    }

    /// Sets the cipher that readers need for the states' sealed values. Storage itself treats these
    /// like any other bytes.
    #[must_use]
    pub fn with_cipher(self, cipher: Option<Arc<dyn Cipher>>) -> Self {
        Self { cipher, ..self }
    }

    /// Returns the configuration of these resources.
    pub fn config(&self) -> &StorageConfig {
        &self.config
    }

    /// Returns the total size of the table blocks that the cache holds for all instances.
    pub fn block_cache_usage_bytes(&self) -> usize {
        self.rocksdb
            .as_ref()
            .map_or(0, |rocksdb| rocksdb.block_cache.get_usage())
    }

    /// Returns how many file descriptors the open states may use.
    pub fn reserved_files(&self) -> usize {
        self.rocksdb
            .as_ref()
            .map_or(0, |rocksdb| rocksdb.files.reserved())
    }

    pub(crate) fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub(crate) fn rocksdb(&self) -> Option<&RocksDbResources> {
        self.rocksdb.as_ref()
    }
}

impl RocksDbResources {
    fn new(config: &StorageConfig) -> Result<Self, StorageError> {
        let threads = i32::from(config.background_threads.max(1));
        let mut env =
            Env::new().map_err(StorageError::rocksdb("create the RocksDB environment"))?;
        env.set_low_priority_background_threads(threads);
        env.set_high_priority_background_threads(threads);

        let mut options = Options::default();
        options.set_env(&env);
        options.set_max_background_jobs(threads);

        // Do not stall writes when the write buffers reach their limit: one shard's writes would
        // have to wait for another shard's flush. The limit only triggers flushes.
        let write_buffers =
            WriteBufferManager::new_write_buffer_manager(config.write_buffer_bytes, false);
        options.set_write_buffer_manager(&write_buffers);

        let rate =
            i64::try_from(config.background_bytes_per_second.max(1 << 20)).unwrap_or(i64::MAX);
        // These two are RocksDB's defaults.
        let refill_period_us = 100_000;
        let fairness = 10;
        options.set_ratelimiter(rate, refill_period_us, fairness);

        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_paranoid_checks(true);
        options.set_is_fd_close_on_exec(true);

        // Every instance has only one writing thread, so concurrent inserts and spinning before a
        // write would have no benefit.
        options.set_allow_concurrent_memtable_write(false);
        options.set_enable_write_thread_adaptive_yield(false);

        // There are dozens of instances on one machine, so avoid statistics threads and log files,
        // and keep manifests and table caches small.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_skip_stats_update_on_db_open(true);
        options.set_max_manifest_file_size(4 << 20);
        options.set_manifest_preallocation_size(64 << 10);
        options.set_max_file_opening_threads(1);
        options.set_table_cache_num_shard_bits(2);
        options.set_info_logger(InfoLogger::new_callback_logger(
            LogLevel::Warn,
            |level, message| match level {
                LogLevel::Error | LogLevel::Fatal => {
                    tracing::error!(target: "rocksdb", "{}", message.trim_end())
                }
                LogLevel::Warn => tracing::warn!(target: "rocksdb", "{}", message.trim_end()),
                _ => {}
            },
        ));

        Ok(Self {
            block_cache: new_block_cache(config.block_cache_bytes),
            files: StateFiles::new(config.spare_files, config.state_open_files_max),
            options,
        })
    }

    /// Returns the options that every instance and column family starts with.
    pub(crate) fn options(&self) -> Options {
        self.options.clone()
    }

    /// Sets the format of table files, including the shared block cache and fast compression.
    /// `filter` adds a Bloom filter, which speeds up lookups of single keys.
    pub(crate) fn set_table_format(&self, options: &mut Options, filter: bool) {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.block_cache);
        table.set_block_size(8 << 10);
        table.set_format_version(5);
        // Indexes and filters also count towards the limit of the cache.
        table.set_cache_index_and_filter_blocks(true);
        table.set_cache_index_and_filter_blocks_with_high_priority(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        // A file of short keys that compress well can have a filter of over 20 MB. In one block, it
        // would be read again for each lookup. RocksDB only partitions it together with the index.
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        if filter {
            table.set_partition_filters(true);
            table.set_bloom_filter(10.0, false);
            table.set_optimize_filters_for_memory(true);
        }
        options.set_block_based_table_factory(&table);
        options.set_compression_type(DBCompressionType::Lz4);
    }
}

/// Creates the block cache, whose partitions each have a lock and an equal part of the capacity.
///
/// By default, RocksDB makes partitions as small as 512 KiB. But version 0.3 wrote a file's index
/// and its filter as one block each, which can be larger than that. Such a block evicts all else in
/// its partition, or is itself read from the disk again for each key.
fn new_block_cache(capacity_bytes: usize) -> Cache {
    const PARTITION_BYTES_MIN: usize = 16 << 20;
    // This is RocksDB's own limit for the default.
    const PARTITIONS_MAX: usize = 64;

    let partitions = (capacity_bytes / PARTITION_BYTES_MIN).clamp(1, PARTITIONS_MAX);
    let mut options = LruCacheOptions::default();
    options.set_capacity(capacity_bytes);
    options.set_num_shard_bits(partitions.ilog2() as i32);
    Cache::new_lru_cache_opts(&options)
}
