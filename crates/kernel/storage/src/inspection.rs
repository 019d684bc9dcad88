//! What is found when the log and the states of a stopped node are checked.

use std::collections::BTreeMap;

use cirrus_proto::internal::v1::{LogId, LogOwner};

/// What an intact log holds.
#[derive(Debug, Default)]
pub struct InspectedLog {
    /// The data directory to which the log belongs.
    pub owner: Option<LogOwner>,
    /// The replicas that the node has, by shard.
    pub replicas: BTreeMap<u32, LoggedReplica>,
}

/// One replica's part of a log.
#[derive(Debug)]
pub struct LoggedReplica {
    /// The replica's id.
    pub replica_id: u64,
    /// The last entry that was purged.
    pub last_purged: Option<LogId>,
    /// The last entry.
    pub last: Option<LogId>,
}

/// What an intact state holds.
#[derive(Debug)]
pub struct InspectedState {
    /// The replica to which the state belongs.
    pub replica_id: u64,
    /// The last entry whose effects are on disk.
    pub applied: Option<LogId>,
    /// The number of keys in all tables.
    pub keys: u64,
}
