//! Checks the data directory of a stopped node, without changing it, and says what to do.

use std::path::Path;

use cirrus_platform::{Disk as _, SystemDisk};
use cirrus_proto::internal::v1::{LogId, NodeIdentity};
use cirrus_proto::{Failure, Reason};
use cirrus_storage::{
    InspectedLog, LoggedReplica, NodeLog, ShardState, SharedResources, StorageConfig, StorageError,
};

use crate::backstop::QuarantineFile;
use crate::identity;

const REFILL: &str = "If the other nodes have a majority, move the directory aside, and start the \
                      node with --join: they fill it again. If they have none, keep the \
                      directory, and see `cirrus recover` and `cirrus restore`.";

/// The result for one part of a directory.
#[derive(Debug)]
pub struct Finding {
    /// "identity", "log", "quarantine" or "shard N".
    pub part: String,
    /// What the part holds, or what is wrong with it.
    pub outcome: Result<String, String>,
}

/// Checks a directory, and passes each finding on as soon as it is known. Returns the advice.
///
/// # Errors
/// INVALID_FIELD if this is no data directory; NODE_CONFLICT if a node is using it.
pub fn examine(directory: &Path, mut found: impl FnMut(Finding)) -> Result<String, Failure> {
    let identity = identity::load(&SystemDisk, directory);
    let Some(identity) = identity.map_err(|failure| failure.message).transpose() else {
        let hint = if SystemDisk.exists(&directory.join("data/IDENTITY")) {
            ". Its subdirectory `data` is one"
        } else {
            ""
        };
        return Err(Failure::invalid_field(
            "directory",
            format!(
                "{} has no file IDENTITY, so it is no data directory{hint}",
                directory.display()
            ),
        ));
    };
    if let Some(problem) = identity
        .as_ref()
        .err()
        .filter(|problem| problem.contains("newer version"))
    {
        found(Finding {
            part: "identity".to_owned(),
            outcome: Err(problem.clone()),
        });
        return Ok("Use the newer version, both for this check and for the node.".to_owned());
    }
    let log = match SystemDisk
        .is_directory(&directory.join("log"))
        .then(|| NodeLog::inspect(&SystemDisk, &directory.join("log")))
    {
        Some(Err(StorageError::Refused(why))) => {
            return Err(Failure::new(
                Reason::NodeConflict,
                format!("{why}: stop the node first"),
            ));
        }
        Some(log) => log.map_err(|error| error.to_string()),
        None => Err("its directory is missing. Is a disk not mounted?".to_owned()),
    };
    let of_log = log
        .as_ref()
        .map_err(Clone::clone)
        .and_then(|log| describe_log(log, identity.as_ref().ok()));
    let can_start = identity.is_ok() && of_log.is_ok();
    found(Finding {
        part: "identity".to_owned(),
        outcome: identity.map(|identity| describe_identity(&identity)),
    });
    found(Finding {
        part: "log".to_owned(),
        outcome: of_log,
    });

    let quarantine = QuarantineFile::examine(&SystemDisk, directory);
    let is_quarantine_damaged = matches!(quarantine, Some(Err(_)));
    if let Some(outcome) = quarantine {
        found(Finding {
            part: "quarantine".to_owned(),
            outcome,
        });
    }

    let resources = SharedResources::new(StorageConfig {
        block_cache_bytes: 32 << 20,
        ..StorageConfig::default()
    })
    .map_err(Failure::internal)?;
    let mut damaged = Vec::new();
    for (shard_id, replica) in log.map(|log| log.replicas).unwrap_or_default() {
        let state = directory.join("shards").join(shard_id.to_string());
        let outcome = describe_replica(&state, &replica, &resources);
        damaged.extend(outcome.is_err().then(|| state.display().to_string()));
        found(Finding {
            part: format!("shard {shard_id}"),
            outcome,
        });
    }
    Ok(match (can_start, &damaged[..]) {
        (false, _) => format!("The node cannot start on this directory. {REFILL}"),
        (true, []) if is_quarantine_damaged => "The node can be started. It then knows only the \
                                                incidents of which other nodes tell it."
            .to_owned(),
        (true, []) => "Nothing is wrong. The node can be started.".to_owned(),
        (true, _) => format!(
            "Move what is left of {} out of the data directory, and start the node. It rebuilds \
             each of these shards from its log, or gets it from the other nodes if they have a \
             majority. If neither works, see `cirrus recover` and `cirrus restore`.",
            damaged.join(", ")
        ),
    })
}

fn describe_identity(identity: &NodeIdentity) -> String {
    let cluster = if identity.cluster_id.is_empty() {
        "no cluster yet".to_owned()
    } else {
        format!("cluster {}", identity.cluster_id)
    };
    format!(
        "node {} of {cluster}; format {}, feature level {}",
        identity.node_id,
        identity.format_version,
        identity.feature_level.max(1)
    )
}

fn describe_log(log: &InspectedLog, identity: Option<&NodeIdentity>) -> Result<String, String> {
    match (
        identity.and_then(|identity| identity.owner.as_ref()),
        &log.owner,
    ) {
        (Some(_), None) => Err("is empty".to_owned()),
        (Some(expected), Some(found)) if expected.incarnation != found.incarnation => {
            Err("belongs to another directory".to_owned())
        }
        (Some(expected), Some(found)) if expected.starts > found.starts => {
            Err("is an older copy".to_owned())
        }
        _ => Ok(format!(
            "all records are intact; {}",
            cirrus_proto::counted(log.replicas.len(), "replica")
        )),
    }
}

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
                "its state is missing, and the log begins after entry {purged}"
            )),
        };
    }
    let state = ShardState::inspect(directory, resources).map_err(|error| error.to_string())?;
    let applied = index(state.applied);
    if state.replica_id != replica.replica_id && replica.last_purged.is_some() {
        return Err(format!(
            "its state belongs to replica {}, and its log to replica {}",
            state.replica_id, replica.replica_id
        ));
    }
    if applied < purged {
        return Err(format!(
            "entries {} to {purged} are in neither its state nor the log",
            applied + 1
        ));
    }
    Ok(format!(
        "{} keys up to entry {applied}; the log has everything after that, up to entry {last}",
        state.keys
    ))
}
