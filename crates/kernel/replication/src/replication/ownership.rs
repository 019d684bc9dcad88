//! Checks that the log in the data directory belongs to this node and is up to date. A node must
//! not vote without the log that contains its earlier votes. A log that is missing or outdated, or
//! that belongs to another node, is therefore refused before anything starts.

use std::path::Path;
use std::sync::Arc;

use cirrus_proto::internal::v1::LogOwner;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{NodeLog, StorageError};

use crate::replication::ReplicationConfig;

/// The node's log, in which this start has been recorded.
pub(crate) struct ClaimedLog {
    pub(crate) log: Arc<NodeLog>,
    pub(crate) owner: LogOwner,
    /// The number of the record that marks this start.
    pub(crate) start_record: u64,
}

/// Opens the node's log and records one more start in it.
pub(crate) fn claim_log(
    directory: &Path,
    config: &ReplicationConfig,
) -> Result<ClaimedLog, Failure> {
    let disk = &config.machine.disk;
    if config.owner.is_some() && !disk.is_directory(directory) {
        return Err(refused(
            directory,
            "is missing, so this node lacks the writes that it acknowledged",
        ));
    }

    let to_failure = |error| match error {
        StorageError::Damaged(problem) => refused(directory, &format!("is damaged: {problem}")),
        StorageError::Refused(problem) => Failure::new(Reason::NodeConflict, problem),
        _ => Failure::internal(format!("{}: {error}", directory.display())),
    };
    let log = NodeLog::open_on(disk.clone(), directory, config.storage.log.clone())
        .map_err(to_failure)?;

    let mut owner = checked_owner(&log, config).map_err(|problem| refused(directory, problem))?;
    owner.starts += 1;
    log.set_owner(owner.clone()).map_err(to_failure)?;

    let start_record = log.last_record();
    Ok(ClaimedLog {
        log: Arc::new(log),
        owner,
        start_record,
    })
}

/// Returns the log's owner before this start, or what is wrong with the log.
fn checked_owner(log: &NodeLog, config: &ReplicationConfig) -> Result<LogOwner, &'static str> {
    let recorded_owner = log.owner();
    let Some(expected) = &config.owner else {
        if !log.shard_ids().is_empty() {
            return Err("holds a node's log, but the file IDENTITY beside it is missing");
        }
        // An earlier start may have claimed the log, and ended before it wrote that file.
        let new_owner = LogOwner {
            incarnation: config.new_incarnation.to_vec().into(),
            starts: 0,
        };
        return Ok(recorded_owner.unwrap_or(new_owner));
    };

    let Some(found) = recorded_owner else {
        return Err("is empty, so this node lacks the writes that it acknowledged");
    };
    if found.incarnation != expected.incarnation {
        return Err(
            "holds the log of another node, or a log from before this node's data was replaced",
        );
    }
    if found.starts < expected.starts {
        return Err(
            "holds an older copy of this node's log, which lacks writes that the node acknowledged \
             later",
        );
    }
    Ok(found)
}

fn refused(directory: &Path, problem: &str) -> Failure {
    let data = directory.parent().unwrap_or(directory);
    Failure::new(
        Reason::NodeConflict,
        format!(
            "{} {problem}. If a disk is not mounted, mount it. If the data is lost or damaged, \
             and the other nodes have a quorum, remove {} and start the node with --join to copy \
             the data from the other nodes",
            directory.display(),
            data.display()
        ),
    )
}
