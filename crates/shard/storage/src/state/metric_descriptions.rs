//! Describes the states' metrics for operators.

pub(crate) fn describe_metrics() {
    metrics::describe_counter!(
        "cirrus_state_apply_bytes_total",
        "Size of the changes that were applied"
    );
    metrics::describe_histogram!(
        "cirrus_state_checkpoint_seconds",
        "Time for creating a snapshot for a follower"
    );
    metrics::describe_counter!(
        "cirrus_state_damages_total",
        "States in which a damaged block was found"
    );
    // An alert on an increase needs the value before the first damage.
    metrics::counter!("cirrus_state_damages_total").increment(0);
    metrics::describe_counter!(
        "cirrus_scrub_passes_total",
        "States that the scrub has read completely"
    );
    metrics::describe_histogram!(
        "cirrus_state_flush_seconds",
        "Time for flushing a state to disk"
    );
    metrics::describe_counter!(
        "cirrus_state_installs_total",
        "Snapshots that were installed"
    );
    metrics::describe_counter!(
        "cirrus_state_write_back_bytes_total",
        "Size of the buffers that were written to RocksDB"
    );
    metrics::describe_histogram!(
        "cirrus_state_write_back_seconds",
        "Time for writing a full buffer to RocksDB"
    );
    metrics::describe_counter!(
        "cirrus_state_write_stalls_total",
        "Waits until a full buffer was written"
    );
}
