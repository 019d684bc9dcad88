//! Fits the defaults to the memory and the processor time that a node may use.
//!
//! | setting, in MiB | with 512 MiB | with 2 GiB, or without a limit | with 16 GiB |
//! | --- | --- | --- | --- |
//! | `storage.block_cache_mib` | 64 | 256 | 2,048 |
//! | `storage.write_buffer_mib` | 64 | 256 | 256 |
//! | `storage.log_cache_mib` | 24 | 96 | 96 |
//! | `limits.answer_bytes` | 32 | 128 | 128 |
//!
//! The rest is for the program, running requests, and the kernel's cache of files, which counts
//! towards a container's limit. Settings that all nodes must agree on never change.

use cirrus_grpc::MESSAGE_BYTES_MAX;

use super::ServerConfig;
use super::validation::MIB_MAX;

/// The memory for which the plain defaults were chosen.
const USUAL_MIB: usize = 2048;

/// Returns the defaults for a node with this much memory; 0: without a limit.
pub(super) fn defaults(memory_mib: u64, has_cpu_quota: bool) -> ServerConfig {
    let mut config = ServerConfig::default();
    if has_cpu_quota {
        // Polling would use up time that requests need.
        config.idle_poll_us = 0;
    }
    if memory_mib == 0 {
        return config;
    }

    let memory_mib = memory_mib.min(MIB_MAX as u64) as usize;
    let ServerConfig {
        storage,
        limits,
        sql,
        ..
    } = &mut config;

    // Only the block cache grows with more than the usual memory. All of them shrink with less.
    storage.block_cache_mib = (storage.block_cache_mib * memory_mib).div_ceil(USUAL_MIB);
    for size in [
        &mut storage.write_buffer_mib,
        &mut storage.state_buffer_mib,
        &mut storage.log_cache_mib,
        &mut limits.request_bytes,
        &mut limits.answer_bytes,
        &mut limits.answer_bytes_per_connection,
        &mut limits.pipeline_bytes,
        &mut limits.watchers,
        &mut sql.open_bytes,
        &mut sql.transaction_bytes,
        &mut sql.imports,
    ] {
        *size = (*size * memory_mib.min(USUAL_MIB)).div_ceil(USUAL_MIB);
    }

    // The largest message must still fit.
    limits.request_bytes = limits.request_bytes.max(MESSAGE_BYTES_MAX);
    config
}
