//! The ids of replicas, which are never reused within a shard.

/// The id of a replica that is added to a shard later is this number plus the index of a log entry.
/// The shard's first replicas have the ids 1, 2, 3 and so on.
pub(crate) const LATER_REPLICAS_FROM: u64 = 1000;

/// Returns the id of the `nth` replica, counted from 0, in a new group.
pub(crate) fn founding_replica(nth: usize) -> u64 {
    nth as u64 + 1
}

/// Returns the index at which the log ended when a replica was added. 0 for a shard's first
/// replicas.
pub(crate) fn added_at(replica_id: u64) -> u64 {
    replica_id.saturating_sub(LATER_REPLICAS_FROM)
}
