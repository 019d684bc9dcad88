//! Checks that the log in the data directory belongs to this node and is up to date. A node must
//! not vote without the log that contains its earlier votes. A log that is missing or outdated, or
//! that belongs to another node, is therefore refused before anything starts.

use std::path::Path;
use std::sync::Arc;

use cirrus_proto::internal::v1::LogOwner;
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{NodeLog, StorageError};

use crate::replication::ReplicationConfig;

/// Opens the node's log and records one more start in it. Returns the log, its owner, and the
/// number of the record that marks this start.
pub(crate) fn claim_log(
    directory: &Path,
    config: &ReplicationConfig,
) -> Result<(Arc<NodeLog>, LogOwner, u64), Failure> {
    if config.owner.is_some() && !config.machine.disk.is_directory(directory) {
        return Err(refused(
            directory,
            "is missing, and with it all that this node acknowledged",
        ));
    }
    let problem = |error| match error {
        StorageError::Damaged(problem) => refused(directory, &format!("is damaged: {problem}")),
        StorageError::Refused(problem) => Failure::new(Reason::NodeConflict, problem),
        _ => Failure::internal(format!("{}: {error}", directory.display())),
    };
    let log = NodeLog::open_on(
        config.machine.disk.clone(),
        directory,
        config.storage.log.clone(),
    )
    .map_err(problem)?;
    let found = log.owner();
    let owner = match (&config.owner, found) {
        (None, found) => {
            if !log.shard_ids().is_empty() {
                return Err(refused(
                    directory,
                    "holds a node's log, but the file IDENTITY beside it is missing",
                ));
            }
            let new = LogOwner {
                incarnation: config.new_incarnation.to_vec().into(),
                starts: 0,
            };
            found.unwrap_or(new)
        }
        (Some(_), None) => {
            return Err(refused(
                directory,
                "is empty: what this node acknowledged is not there",
            ));
        }
        (Some(expected), Some(found)) if expected.incarnation != found.incarnation => {
            return Err(refused(
                directory,
                "holds the log of another node, or of this one before it was filled anew",
            ));
        }
        (Some(expected), Some(found)) if expected.starts > found.starts => {
            return Err(refused(
                directory,
                "holds an older copy of this node's log, which lacks what it acknowledged later",
            ));
        }
        (Some(_), Some(found)) => found,
    };
    let owner = LogOwner {
        starts: owner.starts + 1,
        ..owner
    };
    log.set_owner(owner.clone()).map_err(problem)?;
    let record = log.last_record();
    Ok((Arc::new(log), owner, record))
}

fn refused(directory: &Path, problem: &str) -> Failure {
    let data = directory.parent().unwrap_or(directory);
    Failure::new(
        Reason::NodeConflict,
        format!(
            "{} {problem}. If a disk is not mounted, mount it. If the data is lost, remove {} and \
             start the node with --join: the other nodes fill it again",
            directory.display(),
            data.display()
        ),
    )
}
