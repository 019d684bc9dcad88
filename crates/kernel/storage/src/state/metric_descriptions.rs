//! Describes the states' metrics for operators.

pub(crate) fn describe_metrics() {
    metrics::describe_counter!(
        "cirrus_state_apply_bytes_total",
        "Size of the changes that were applied to this node's replicas."
    );
    metrics::describe_histogram!(
        "cirrus_state_checkpoint_seconds",
        "Time to create one snapshot for a follower."
    );
    metrics::describe_counter!(
        "cirrus_state_damages_total",
        "Times that a corrupt block was found in a replica on this node."
    );
    // An alert on an increase needs the value before the first damage.
    metrics::counter!("cirrus_state_damages_total").increment(0);
    metrics::describe_counter!(
        "cirrus_scrub_passes_total",
        "Times that the background check for disk corruption (the scrub) has read a whole replica."
    );
    metrics::describe_histogram!(
        "cirrus_state_flush_seconds",
        "Time to flush one replica's data to disk. Flushes that RocksDB starts by itself are not \
         counted."
    );
    metrics::describe_counter!(
        "cirrus_state_installs_total",
        "Snapshots that this node has received and installed."
    );
    metrics::describe_counter!(
        "cirrus_state_write_back_bytes_total",
        "Size of the write buffers that were written to RocksDB."
    );
    metrics::describe_histogram!(
        "cirrus_state_write_back_seconds",
        "Time to write one replica's full write buffer to RocksDB."
    );
    metrics::describe_counter!(
        "cirrus_state_write_stalls_total",
        "Write stalls: times that a replica had to wait until a full write buffer was written to \
         RocksDB."
    );
}
