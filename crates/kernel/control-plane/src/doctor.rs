//! Checks the data directory of a stopped node, without changing it, and says what to do.

use std::collections::BTreeMap;
use std::path::Path;

use cirrus_platform::{Disk as _, SystemDisk};
use cirrus_proto::internal::v1::{LogId, NodeIdentity};
use cirrus_proto::{Failure, feature_level};
use cirrus_storage::{
    InspectedLog, LoggedReplica, NodeLog, ShardState, SharedResources, StorageConfig, StorageError,
};

use crate::backstop::QuarantineFile;
use crate::identity;
use crate::wording::conflict;

const REFILL: &str = "If the other nodes have a quorum, move the data directory aside, and start \
                      the node with --join to copy their data. Otherwise keep the directory, and \
                      see `cirrus recover` and `cirrus restore`.";

/// The size of the cache with which the replicas' states are read.
const BLOCK_CACHE_BYTES: usize = 32 << 20;

/// The result for one part of a directory.
#[derive(Debug)]
pub struct Finding {
    /// "identity", "log", "quarantine" or "shard N".
    pub part: String,
    /// What the part holds, or what is wrong with it.
    pub outcome: Result<String, String>,
}

impl Finding {
    fn new(part: &str, outcome: Result<String, String>) -> Finding {
        Finding {
            part: part.to_owned(),
            outcome,
        }
    }
}

/// Checks a directory, and passes each finding on as soon as it is known. Returns the advice.
///
/// # Errors
/// INVALID_FIELD if this is no data directory; NODE_CONFLICT if a node is using it.
pub fn examine(directory: &Path, mut report: impl FnMut(Finding)) -> Result<String, Failure> {
    let identity = match identity::load(&SystemDisk, directory) {
        Ok(Some(identity)) => Ok(identity),
        Ok(None) => return Err(not_a_data_directory(directory)),
        Err(failure) if failure.message.contains("newer version") => {
            report(Finding::new("identity", Err(failure.message)));
            return Ok("Use the newer version, both for this check and for the node.".to_owned());
        }
        Err(failure) => Err(failure.message),
    };

    let log = examine_log(directory, identity.as_ref().ok())?;
    let can_start = identity.is_ok() && log.outcome.is_ok();
    let identity_outcome = identity.map(|identity| describe_identity(&identity));
    report(Finding::new("identity", identity_outcome));
    report(Finding::new("log", log.outcome));

    let quarantine = QuarantineFile::examine(&SystemDisk, directory);
    let is_quarantine_damaged = matches!(quarantine, Some(Err(_)));
    if let Some(outcome) = quarantine {
        report(Finding::new("quarantine", outcome));
    }

    let damaged_paths = examine_replicas(directory, log.replicas, &mut report)?;

    let advice = if !can_start {
        format!("The node cannot start on this directory. {REFILL}")
    } else if !damaged_paths.is_empty() {
        format!(
            "Move what is left of {} out of the data directory, and start the node. The node \
             rebuilds each of these shards from its log, or copies the shard from the other nodes \
             if they have a quorum. If neither works, see `cirrus recover` and `cirrus restore`.",
            damaged_paths.join(", ")
        )
    } else if is_quarantine_damaged {
        "The node can be started. The node loses its own list of incidents, and learns of \
         incidents from the other nodes."
            .to_owned()
    } else {
        "Nothing is wrong. The node can be started.".to_owned()
    };
    Ok(advice)
}

fn not_a_data_directory(directory: &Path) -> Failure {
    let hint = if SystemDisk.exists(&directory.join("data/IDENTITY")) {
        ". Its subdirectory `data` is a data directory"
    } else {
        ""
    };
    let problem = format!(
        "{} has no file IDENTITY, so it is not a Cirrus data directory{hint}",
        directory.display()
    );
    Failure::invalid_field("directory", problem)
}

/// The result of checking a node's log.
struct ExaminedLog {
    /// What the log holds, or what is wrong with it.
    outcome: Result<String, String>,
    /// The replicas by shard. Empty if the log is unreadable.
    replicas: BTreeMap<u32, LoggedReplica>,
}

/// Checks the log of a data directory. Fails only if a node is using it.
fn examine_log(directory: &Path, identity: Option<&NodeIdentity>) -> Result<ExaminedLog, Failure> {
    let unreadable = |problem: String| ExaminedLog {
        outcome: Err(problem),
        replicas: BTreeMap::new(),
    };
    let path = directory.join("log");
    if !SystemDisk.is_directory(&path) {
        let problem = "its directory is missing. Is a disk not mounted?";
        return Ok(unreadable(problem.to_owned()));
    }

    match NodeLog::inspect(&SystemDisk, &path) {
        Ok(log) => Ok(ExaminedLog {
            outcome: describe_log(&log, identity),
            replicas: log.replicas,
        }),
        Err(StorageError::Refused(reason)) => {
            let text = format!("{reason}: stop the node first");
            Err(conflict(text))
        }
        Err(error) => Ok(unreadable(error.to_string())),
    }
}

/// Checks and reports each replica's state. Returns the paths of the damaged ones.
fn examine_replicas(
    directory: &Path,
    replicas: BTreeMap<u32, LoggedReplica>,
    report: &mut dyn FnMut(Finding),
) -> Result<Vec<String>, Failure> {
    let config = StorageConfig {
        block_cache_bytes: BLOCK_CACHE_BYTES,
        ..StorageConfig::default()
    };
    let resources = SharedResources::new(config)?;

    let mut damaged_paths = Vec::new();
    for (shard_id, replica) in replicas {
        let path = directory.join("shards").join(shard_id.to_string());
        let outcome = describe_replica(&path, &replica, &resources);
        if outcome.is_err() {
            damaged_paths.push(path.display().to_string());
        }
        report(Finding::new(&format!("shard {shard_id}"), outcome));
    }
    Ok(damaged_paths)
}

fn describe_identity(identity: &NodeIdentity) -> String {
    let cluster = if identity.cluster_id.is_empty() {
        "no cluster yet".to_owned()
    } else {
        format!("cluster {}", identity.cluster_id)
    };
    let level = match identity.feature_level {
        feature_level::UNKNOWN => "unknown".to_owned(),
        level => level.to_string(),
    };
    format!(
        "node {} of {cluster}; format {}, feature level {level}",
        identity.node_id, identity.format_version
    )
}

/// Describes an intact log. It is wrong all the same if it is not the one that `identity` names.
fn describe_log(log: &InspectedLog, identity: Option<&NodeIdentity>) -> Result<String, String> {
    let expected_owner = identity.and_then(|identity| identity.owner.as_ref());
    match (expected_owner, &log.owner) {
        (Some(_), None) => Err("is empty".to_owned()),
        (Some(expected), Some(found)) if expected.incarnation != found.incarnation => {
            Err("belongs to another data directory than the file IDENTITY".to_owned())
        }
        (Some(expected), Some(found)) if expected.starts > found.starts => {
            Err("is an older copy than the file IDENTITY".to_owned())
        }
        _ => Ok(format!(
            "all records are intact; {}",
            cirrus_proto::counted(log.replicas.len(), "replica")
        )),
    }
}

/// Describes the state in `directory`, or why it and the log together do not make a whole replica.
fn describe_replica(
    directory: &Path,
    replica: &LoggedReplica,
    resources: &SharedResources,
) -> Result<String, String> {
    let index = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
    let purged = index(replica.last_purged);
    let last = index(replica.last.or(replica.last_purged));

    if !SystemDisk.exists(directory) {
        return match replica.last_purged {
            None => Ok(format!(
                "has no state; the node rebuilds it from the log, which ends at entry {last}"
            )),
            Some(_) => Err(format!(
                "the shard's data files are missing, and the Raft log begins after entry {purged}"
            )),
        };
    }

    let state = ShardState::inspect(directory, resources).map_err(|error| error.to_string())?;
    let applied = index(state.applied);
    // While nothing is purged, the log alone has all of the replica's entries.
    if state.replica_id != replica.replica_id && replica.last_purged.is_some() {
        return Err(format!(
            "the shard's data files belong to replica {}, but the Raft log to replica {}",
            state.replica_id, replica.replica_id
        ));
    }
    if applied < purged {
        return Err(format!(
            "entries {} to {purged} are in neither the shard's data files nor the Raft log",
            applied + 1
        ));
    }
    Ok(format!(
        "{} keys up to entry {applied}; the log has everything after that, up to entry {last}",
        state.keys
    ))
}
