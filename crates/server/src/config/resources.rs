//! Fits the defaults to the memory and the processors that a node may use.
//!
//! | setting, in MiB | with 512 MiB | with 2 GiB | with 16 GiB | with 128 GiB |
//! | --- | --- | --- | --- | --- |
//! | `storage.block_cache_mib` | 64 | 256 | 2,048 | 16,384 |
//! | `storage.write_buffer_mib` | 64 | 256 | 512 | 4,096 |
//! | `storage.log_cache_mib` | 24 | 96 | 96 | 96 |
//! | `sql.open_bytes` | 32 | 128 | 1,024 | 8,192 |
//! | `limits.answer_bytes` | 32 | 128 | 128 | 128 |
//!
//! The rest is for the program, running requests, and the kernel's cache of files, which counts
//! towards a container's limit.
//!
//! | setting | with up to 8 processors | with 32 |
//! | --- | --- | --- |
//! | `storage.background_threads` | 2 | 8 |
//! | `limits.requests_in_flight` | 16,384 | 65,536 |
//! | `limits.scan_streams` | 256 | 1,024 |
//!
//! Settings that all nodes must agree on never change.

use cirrus_grpc::MESSAGE_BYTES_MAX;

use super::ServerConfig;
use super::validation::MIB_MAX;

/// The memory for which the plain defaults were chosen.
const USUAL_MIB: usize = 2048;
/// On a large machine, the write buffers get the memory divided by this.
const WRITE_BUFFER_DIVISOR: usize = 32;
/// The plain defaults are enough for up to this many processors.
const USUAL_PROCESSORS: usize = 8;
/// Beyond this many processors, the disk and the network are the limit.
const PROCESSORS_MAX: usize = 128;

/// What a node may use of its machine. 0 stands for an amount that is not known.
#[derive(Clone, Copy)]
pub(super) struct Resources {
    pub(super) memory_mib: u64,
    pub(super) processors: usize,
    pub(super) has_cpu_quota: bool,
}

/// Returns the defaults for a node with these resources.
pub(super) fn defaults(resources: Resources) -> ServerConfig {
    let mut config = ServerConfig::default();
    if resources.has_cpu_quota {
        // Polling would use up time that requests need.
        config.idle_poll_us = 0;
    }

    let memory_mib = match resources.memory_mib {
        0 => USUAL_MIB,
        known_mib => known_mib.min(MIB_MAX as u64) as usize,
    };
    if memory_mib < USUAL_MIB {
        shrink_to_memory(&mut config, memory_mib);
    } else {
        grow_with_memory(&mut config, memory_mib);
    }

    // More requests at once also need more memory.
    let processors_with_memory = USUAL_PROCESSORS * memory_mib / USUAL_MIB;
    let processors = resources.processors.min(processors_with_memory);
    grow_with_processors(&mut config, processors);
    config
}

fn shrink_to_memory(config: &mut ServerConfig, memory_mib: usize) {
    let ServerConfig {
        storage,
        limits,
        sql,
        ..
    } = config;

    for size in [
        &mut storage.block_cache_mib,
        &mut storage.write_buffer_mib,
        &mut storage.state_buffer_mib,
        &mut storage.log_cache_mib,
        &mut limits.request_bytes,
        &mut limits.answer_bytes,
        &mut limits.answer_bytes_per_connection,
        &mut limits.pipeline_bytes,
        &mut limits.redis_memory_bytes,
        &mut limits.watchers,
        &mut sql.open_bytes,
        &mut sql.transaction_bytes,
        &mut sql.imports,
    ] {
        *size = (*size * memory_mib).div_ceil(USUAL_MIB);
    }

    // The largest message must still fit.
    limits.request_bytes = limits.request_bytes.max(MESSAGE_BYTES_MAX);
}

/// Only caches and write buffers grow. What clients can make a node hold does not.
fn grow_with_memory(config: &mut ServerConfig, memory_mib: usize) {
    config.sql.open_bytes = config.sql.open_bytes / USUAL_MIB * memory_mib;

    let storage = &mut config.storage;
    storage.block_cache_mib = (storage.block_cache_mib * memory_mib).div_ceil(USUAL_MIB);
    storage.write_buffer_mib = storage
        .write_buffer_mib
        .max(memory_mib / WRITE_BUFFER_DIVISOR);
}

fn grow_with_processors(config: &mut ServerConfig, processors: usize) {
    let processors = processors.clamp(USUAL_PROCESSORS, PROCESSORS_MAX);
    for count in [
        &mut config.storage.background_threads,
        &mut config.limits.requests_in_flight,
        &mut config.limits.scan_streams,
        &mut config.limits.pipeline_streams,
    ] {
        *count = *count * processors / USUAL_PROCESSORS;
    }
}
