//! The options with which RocksDB opens a state.

use rocksdb::{ColumnFamilyDescriptor, DBCompressionType, Options};

use super::compaction::{FIRST_LEVEL_FILES, OVERLAPPED_FILES_MAX};
use crate::StorageConfig;
use crate::resources::RocksDbResources;
use crate::state::leftover_filter::FilterSwitch;
use crate::state::store::Compactions;
use crate::state::tables::NAMES;

pub(super) fn options(config: &StorageConfig, resources: &RocksDbResources) -> Options {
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
pub(super) fn family_names() -> impl Iterator<Item = &'static str> {
    NAMES
        .into_iter()
        .chain([rocksdb::DEFAULT_COLUMN_FAMILY_NAME])
}

pub(super) fn column_families(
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
