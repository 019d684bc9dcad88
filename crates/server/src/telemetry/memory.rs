//! Reports a node's memory by its use. Buffers that a `Limiter` counts, and waiting answers, report
//! themselves under the same name.

use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::Gateway;
use cirrus_replication::Replication;

use crate::node::ClusterNode;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the metric current, until the future is dropped.
pub(crate) async fn sample(node: Arc<ClusterNode>, gateway: Arc<Gateway>) {
    metrics::describe_gauge!(
        "cirrus_memory_bytes",
        "Memory usage of each part of the node, such as `block_cache`, `write_buffers`, \
         `log_cache`, `lua`, `sqlite`, `requests` and `answers`. Caches grow until they reach \
         their limits, which can take hours. Label: `use`."
    );
    metrics::describe_gauge!(
        "cirrus_memory_reserved_bytes",
        "Memory that `large_redis_commands`, `memcached_reads` and `sql_transactions` have \
         reserved. Do not add this metric to `cirrus_memory_bytes`, because the two overlap. \
         Label: `use`."
    );

    let keys = node.evaluators().rights().keys();
    loop {
        record_storage(node.replication());
        record("data_keys", keys.cached_bytes() as u64);
        record("lua", cirrus_evaluator::lua_heap_bytes() as u64);
        record("sqlite", cirrus_sql::allocated_bytes());
        record("arriving_requests", gateway.bodies().bytes() as u64);
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

fn record_storage(replication: &Replication) {
    let mut write_buffer_bytes = 0;
    let mut table_reader_bytes = 0;
    for (_, shard) in replication.shards() {
        let statistics = shard.state().statistics();
        write_buffer_bytes += statistics.memory_bytes;
        table_reader_bytes += statistics.table_reader_bytes;
    }

    record("write_buffers", write_buffer_bytes);
    record("table_readers", table_reader_bytes);
    record("block_cache", replication.block_cache_bytes() as u64);
    record("log_cache", replication.log_cache_bytes() as u64);
}

fn record(purpose: &'static str, bytes: u64) {
    metrics::gauge!("cirrus_memory_bytes", "use" => purpose).set(bytes as f64);
}
