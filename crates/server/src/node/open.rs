//! Checks a node's settings against its data directory, and opens its storage.

use std::path::PathBuf;
use std::sync::Arc;

use cirrus_control_plane::{IdentityFile, start_migrates};
use cirrus_encryption::Keys;
use cirrus_evaluator::{EvaluatorSettings, Evaluators, NodeContext, RightsSettings};
use cirrus_platform::Disk;
use cirrus_proto::internal::v1::NodeIdentity;
use cirrus_proto::limits::CurrentLimits;
use cirrus_proto::{Failure, Reason, SHARDS_MAX};
use cirrus_quarantine::{Quarantine, QuarantineSettings};
use cirrus_replication::{ReadDiskUsage, Replication, ReplicationConfig, WantedReplica};
use tokio::sync::mpsc;

use super::NodeConfig;
use crate::features::{self, FeatureEvaluators};

/// The cache of users' keys has the block cache's size divided by this, and so follows the memory.
const KEY_CACHE_DIVISOR: usize = 8;

/// A node whose storage is open, and whose replicas do not run yet.
pub(crate) struct Opened {
    pub(crate) replication: Arc<Replication>,
    pub(crate) evaluators: Arc<Evaluators>,
    pub(crate) feature_evaluators: FeatureEvaluators,
    pub(crate) limits: CurrentLimits,
    pub(crate) identity_file: Arc<IdentityFile>,
    pub(crate) identity: NodeIdentity,
    /// The leaders' requests for new replicas.
    pub(crate) wanted_replicas: mpsc::Receiver<WantedReplica>,
}

/// Opens the data directory. Corrects the node's id in the settings if the directory decides it.
pub(crate) fn open(config: &mut NodeConfig) -> Result<Opened, Failure> {
    check_ranges(config)?;

    let disk = config.machine.disk.clone();
    let (identity_file, stored_identity) = IdentityFile::open(disk, config.data_dir.clone())?;
    if let Some(stored) = &stored_identity {
        if config.is_default_id {
            config.node_id = stored.node_id;
        } else {
            check_owns_directory(config, &identity_file, stored)?;
        }
    }
    check_can_find_cluster(config, stored_identity.as_ref())?;
    // Otherwise the catalog decides later, which is never outdated.
    if start_migrates(&*config.machine.disk, &config.data_dir)? {
        config.check_may_start_alone()?;
    }
    config
        .security
        .check_fits(config.node_id, &config.data_dir, stored_identity.as_ref())?;

    let encrypts = config.security.encryption.is_some();
    let keys = if encrypts {
        Keys::encrypting(config.storage.block_cache_bytes / KEY_CACHE_DIVISOR)
    } else {
        Keys::default()
    };
    let context = create_context(config, &keys);
    let feature_evaluators = FeatureEvaluators::new(&context, config.sql)?;
    let evaluators = Arc::new(Evaluators::new(context, feature_evaluators.attachments()));

    let limits = CurrentLimits::from(config.limits);
    let shard_evaluators = evaluators.clone();
    let (replication, wanted_replicas) = Replication::open(
        replication_config(config, stored_identity.as_ref(), &limits, &keys),
        Arc::new(move |shard_id| shard_evaluators.for_shard(shard_id)),
    )?;

    // The log has already recorded the owner: the node's incarnation, and how many times it has
    // started. If the node crashes before it writes the file IDENTITY, the log has counted one more
    // start than the file, which the next start accepts.
    let identity = NodeIdentity {
        node_id: config.node_id,
        owner: Some(replication.owner()),
        encrypts,
        ..stored_identity.unwrap_or_default()
    };
    identity_file.store_at_start(&identity)?;

    replication.raise_feature_level(identity.feature_level);
    evaluators.rights().use_clock(replication.clock());
    Ok(Opened {
        replication,
        evaluators,
        feature_evaluators,
        limits,
        identity_file,
        identity,
        wanted_replicas,
    })
}

/// Checks the node's id and the number of shards.
fn check_ranges(config: &NodeConfig) -> Result<(), Failure> {
    if config.node_id == 0 {
        return Err(Failure::invalid_field("node_id", "must be above 0"));
    }
    if config.shard_count == 0 || config.shard_count > SHARDS_MAX {
        let problem = format!("must be 1 to {SHARDS_MAX}, not {}", config.shard_count);
        return Err(Failure::invalid_field("shards", problem));
    }
    Ok(())
}

/// Checks that the data directory does not belong to another node.
fn check_owns_directory(
    config: &NodeConfig,
    identity_file: &IdentityFile,
    stored: &NodeIdentity,
) -> Result<(), Failure> {
    // The node's id may be corrected until the node belongs to a cluster. `open` then writes the
    // new id to the file IDENTITY.
    if stored.node_id == config.node_id || identity_file.is_unused(stored) {
        return Ok(());
    }

    let directory = config.data_dir.display();
    let stored_id = stored.node_id;
    let text = format!(
        "{directory} belongs to node {stored_id}, not to node {}. To keep using the data, start \
         the node with --node-id {stored_id}. To join another cluster, use an empty data directory",
        config.node_id
    );
    Err(Failure::new(Reason::NodeConflict, text))
}

/// Checks that the node belongs to a cluster, or that its settings let it create or join one.
fn check_can_find_cluster(
    config: &NodeConfig,
    stored: Option<&NodeIdentity>,
) -> Result<(), Failure> {
    let is_member = stored.is_some_and(|identity| !identity.cluster_id.is_empty());
    let may_found_alone = config.expected_nodes == 1;
    if is_member || may_found_alone || !config.join.is_empty() {
        return Ok(());
    }

    let problem = format!(
        "{} holds no data yet. To join a cluster, list some of its nodes in --join. To create a \
         cluster, list all initial nodes in --join, including this node, and then run `cirrus \
         cluster init`",
        config.data_dir.display()
    );
    Err(Failure::invalid_field("join", problem))
}

fn create_context(config: &NodeConfig, keys: &Keys) -> NodeContext {
    let settings = EvaluatorSettings {
        node_id: config.node_id,
        limits: config.limits,
        procedures: config.procedures,
        lua_extensions: features::LUA_EXTENSIONS,
    };
    let rights = RightsSettings {
        needs_administrator: config.security.needs_tls,
        audit: config.security.audit,
        keys: keys.clone(),
    };
    let quarantine = Arc::new(Quarantine::new(QuarantineSettings {
        node_id: config.node_id,
        encrypts: config.security.encryption.is_some(),
        clock: config.machine.clock.clone(),
    }));
    let schema_engine = features::schema_engine(config.sql, &quarantine);
    NodeContext::new(settings, rights, quarantine, schema_engine)
}

fn replication_config(
    config: &NodeConfig,
    stored: Option<&NodeIdentity>,
    limits: &CurrentLimits,
    keys: &Keys,
) -> ReplicationConfig {
    ReplicationConfig {
        node_id: config.node_id,
        address: config.address.clone(),
        http_address: config.http_address.clone(),
        owner: stored.and_then(|identity| identity.owner.clone()),
        new_incarnation: rand::random(),
        start_id: rand::random(),
        data_dir: config.data_dir.clone(),
        timing: config.timing.clone(),
        limits: limits.clone(),
        storage: config.storage.clone(),
        cipher: keys.cipher(),
        machine: config.machine.clone(),
        disk_usage: disk_usage_of(config.machine.disk.clone(), config.data_dir.clone()),
    }
}

/// Returns a function that measures the file system of the data directory, or gives `None` if it
/// cannot.
pub(crate) fn disk_usage_of(disk: Arc<dyn Disk>, data_dir: PathBuf) -> ReadDiskUsage {
    Arc::new(move || match disk.usage(&data_dir) {
        Ok(usage) => Some(usage),
        Err(error) => {
            tracing::debug!(%error, "cannot measure the free disk space; check this node's disk");
            None
        }
    })
}
