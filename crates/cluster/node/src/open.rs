//! Checks a node's settings against its data directory, and opens its storage.

use std::path::PathBuf;
use std::sync::Arc;

use cirrus_control_plane::IdentityFile;
use cirrus_encryption::Keys;
use cirrus_evaluator::{EvaluatorSettings, Evaluators, RightsSettings};
use cirrus_platform::Disk;
use cirrus_proto::internal::v1::NodeIdentity;
use cirrus_proto::limits::CurrentLimits;
use cirrus_proto::{Failure, Reason, SHARDS_MAX};
use cirrus_quarantine::{Quarantine, QuarantineSettings};
use cirrus_replication::{ReadDiskUsage, Replication, ReplicationConfig, WantedReplica};
use tokio::sync::mpsc;

use crate::config::NodeConfig;

/// A node whose storage is open, and whose replicas do not run yet.
pub(crate) struct Opened {
    pub(crate) replication: Arc<Replication>,
    pub(crate) evaluators: Arc<Evaluators>,
    pub(crate) limits: CurrentLimits,
    pub(crate) file: Arc<IdentityFile>,
    pub(crate) identity: NodeIdentity,
    /// The leaders' requests for new replicas.
    pub(crate) wanted: mpsc::Receiver<WantedReplica>,
}

/// Opens the data directory. Corrects the node's id in the settings if the directory decides it.
pub(crate) fn open(config: &mut NodeConfig) -> Result<Opened, Failure> {
    if config.node_id == 0 {
        return Err(Failure::invalid_field("node_id", "must be above 0"));
    }
    if config.shard_count == 0 || config.shard_count > SHARDS_MAX {
        let range = format!("must be 1 to {SHARDS_MAX}, not {}", config.shard_count);
        return Err(Failure::invalid_field("shards", range));
    }
    let disk = config.machine.disk.clone();
    let (file, identity) = IdentityFile::open(disk.clone(), config.data_dir.clone())?;
    match &identity {
        Some(identity) if config.closed => config.node_id = identity.node_id,
        // The node's id may be corrected until the node belongs to a cluster. The new id is written
        // to the file IDENTITY below.
        Some(identity) if identity.node_id != config.node_id && !file.is_unused(identity) => {
            let directory = config.data_dir.display();
            let owner = identity.node_id;
            let text = format!(
                "{directory} belongs to node {owner}, not to node {}",
                config.node_id
            );
            return Err(Failure::new(Reason::NodeConflict, text));
        }
        _ => {}
    }
    if identity
        .as_ref()
        .is_none_or(|identity| identity.cluster_id.is_empty())
        && !(config.closed || config.expected_nodes == 1 || !config.join.is_empty())
    {
        return Err(Failure::invalid_field(
            "join",
            format!(
                "{} holds no data yet. To join a cluster, name some of its nodes with --join. To \
                 create one, name all its first nodes, including this one, and then run `cirrus \
                 cluster init`",
                config.data_dir.display()
            ),
        ));
    }
    config
        .security
        .check_fits(config.node_id, &config.data_dir, identity.as_ref())?;
    let encrypts = config.security.encryption.is_some();
    let keys = if encrypts {
        Keys::encrypting()
    } else {
        Keys::default()
    };
    let rights = RightsSettings {
        needs_administrator: config.security.needs_tls,
        audit: config.security.audit,
        keys: keys.clone(),
    };
    let clock = config.machine.clock.clone();
    let quarantine = Arc::new(Quarantine::new(QuarantineSettings {
        node_id: config.node_id,
        encrypts,
        clock,
    }));
    let evaluators = Arc::new(Evaluators::new(
        EvaluatorSettings {
            node_id: config.node_id,
            limits: config.limits,
            sql: config.sql,
            procedures: config.procedures,
        },
        rights,
        quarantine,
    )?);
    let limits = CurrentLimits::from(config.limits);
    let of_shards = evaluators.clone();
    let (replication, wanted) = Replication::open(
        ReplicationConfig {
            node_id: config.node_id,
            address: config.address.clone(),
            http_address: config.http_address.clone(),
            owner: identity
                .as_ref()
                .and_then(|identity| identity.owner.clone()),
            new_incarnation: rand::random(),
            start_id: rand::random(),
            data_dir: config.data_dir.clone(),
            timing: config.timing.clone(),
            limits: limits.clone(),
            storage: config.storage.clone(),
            cipher: keys.cipher(),
            machine: config.machine.clone(),
            disk_usage: disk_usage_of(disk.clone(), config.data_dir.clone()),
        },
        Arc::new(move |shard_id| of_shards.for_shard(shard_id)),
    )?;
    // The log has already recorded the owner: the node's incarnation, and how many times it has
    // started. If the node crashes before it writes the file IDENTITY, the log has counted one more
    // start than the file, which the next start accepts.
    let owner = replication.owner();
    let identity = NodeIdentity {
        node_id: config.node_id,
        owner: Some(owner),
        encrypts,
        ..identity.unwrap_or_default()
    };
    file.store_at_start(&identity)?;
    replication.raise_feature_level(identity.feature_level);
    evaluators.rights().use_clock(replication.clock());
    Ok(Opened {
        replication,
        evaluators,
        limits,
        file,
        identity,
        wanted,
    })
}

pub(crate) fn disk_usage_of(disk: Arc<dyn Disk>, data_dir: PathBuf) -> ReadDiskUsage {
    Arc::new(move || match disk.usage(&data_dir) {
        Ok(usage) => Some(usage),
        Err(error) => {
            tracing::debug!(%error, "the free disk space is unknown");
            None
        }
    })
}
