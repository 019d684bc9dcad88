//! `[storage]`: memory for the shards' states, the disk space that is kept free, and the scrub.

use std::time::Duration;

use cirrus_storage::{LogConfig, ScrubConfig, StorageConfig};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[storage]`: memory for the shards' states, the disk space that is kept free, and the scrub.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct StorageSection {
    /// Size of the block cache that all RocksDB instances share, in MiB.
    pub block_cache_mib: usize,
    /// Total size of the write buffers of all RocksDB instances, in MiB.
    pub write_buffer_mib: usize,
    /// Size of each replica's write buffer, in MiB. On a node with few replicas, the buffer may be
    /// four times as large. With many replicas, each buffer shrinks to an equal part of
    /// `write_buffer_mib`.
    pub state_buffer_mib: usize,
    /// Total size of the newest log entries that stay in memory, in MiB.
    pub log_cache_mib: usize,
    /// Number of threads for RocksDB's compactions. Flushes get the same number of threads.
    /// Compactions and flushes together may write 128 MiB a second times this number.
    pub background_threads: usize,
    /// Free disk space below which the node stores no new data, and writes fail with `DISK_FULL`,
    /// in MiB. On a small disk, the node reserves less: usually an eighth of the disk. While
    /// compactions lag behind heavy writes, the node also reserves the space that they need.
    pub disk_reserve_mib: usize,
    /// How fast the node reads its replicas in search of damaged blocks, in KiB a second. 0
    /// switches this scrub off.
    pub scrub_kib_per_second: u32,
    /// Minimum time between two scrubs of the same replica, in seconds.
    pub scrub_interval_seconds: u64,
}

impl StorageSection {
    /// Converts the settings for `cirrus-storage`.
    pub fn storage(&self) -> StorageConfig {
        let defaults = StorageConfig::default();
        let bytes_per_thread_and_second =
            defaults.background_bytes_per_second / u64::from(defaults.background_threads);
        let background_threads = u16::try_from(self.background_threads).unwrap_or(u16::MAX);
        let log_cache_bytes = self.log_cache_mib << 20;
        StorageConfig {
            block_cache_bytes: self.block_cache_mib << 20,
            write_buffer_bytes: self.write_buffer_mib << 20,
            state_buffer_bytes: self.state_buffer_mib << 20,
            background_threads,
            background_bytes_per_second: bytes_per_thread_and_second
                * u64::from(background_threads),
            disk_reserve_bytes: (self.disk_reserve_mib as u64) << 20,
            // The total only triggers flushes. While these lag, each replica may hold three full
            // memtables.
            state_memtable_bytes: defaults
                .state_memtable_bytes
                .min((self.write_buffer_mib << 20) / 16),
            log: LogConfig {
                cache_bytes: log_cache_bytes,
                queue_bytes_max: defaults.log.queue_bytes_max.min(log_cache_bytes),
                ..defaults.log
            },
            scrub: ScrubConfig {
                bytes_per_second: u64::from(self.scrub_kib_per_second) << 10,
                interval: Duration::from_secs(self.scrub_interval_seconds),
            },
            ..defaults
        }
    }
}

impl Default for StorageSection {
    fn default() -> Self {
        let storage = StorageConfig::default();
        StorageSection {
            block_cache_mib: storage.block_cache_bytes >> 20,
            write_buffer_mib: storage.write_buffer_bytes >> 20,
            state_buffer_mib: storage.state_buffer_bytes >> 20,
            log_cache_mib: storage.log.cache_bytes >> 20,
            background_threads: usize::from(storage.background_threads),
            disk_reserve_mib: (storage.disk_reserve_bytes >> 20) as usize,
            scrub_kib_per_second: (storage.scrub.bytes_per_second >> 10) as u32,
            scrub_interval_seconds: storage.scrub.interval.as_secs(),
        }
    }
}
