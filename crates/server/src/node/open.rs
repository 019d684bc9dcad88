//! Checks a node's settings against its data directory, and opens its storage.

use std::path::PathBuf;
use std::sync::Arc;

use cirrus_catalog::SchemaEngine;
use cirrus_control_plane::IdentityFile;
use cirrus_encryption::Keys;
use cirrus_evaluator::{EvaluatorSettings, Evaluators, NodeContext, RightsSettings};
use cirrus_gateway::Records;
use cirrus_lua::Extensions;
use cirrus_platform::Disk;
use cirrus_proto::internal::v1::NodeIdentity;
use cirrus_proto::limits::{CurrentLimits, SqlLimits};
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::{Quarantine, QuarantineSettings};
use cirrus_replication::{ReadDiskUsage, Replication, ReplicationConfig, WantedReplica};
use cirrus_routing::RequestPath;
use tokio::sync::mpsc;

use super::NodeConfig;

/// The cache of users' keys has the block cache's size divided by this, and so follows the memory.
const KEY_CACHE_DIVISOR: usize = 8;

/// Creates the engine with which the catalog checks schemas.
pub(crate) type CreateSchemaEngine = fn(SqlLimits, &Arc<Quarantine>) -> Arc<dyn SchemaEngine>;

/// A data directory that fits the node's settings. Nothing in it has changed yet.
pub(crate) struct DataDirectory {
    identity_file: Arc<IdentityFile>,
    stored_identity: Option<NodeIdentity>,
    keys: Keys,
}

/// A node whose storage is open, and whose replicas do not run yet.
pub(crate) struct Opened {
    pub(crate) path: RequestPath,
    pub(crate) records: Arc<Records>,
    pub(super) identity_file: Arc<IdentityFile>,
    pub(super) startup: Startup,
}

/// What only a node's start needs.
pub(crate) struct Startup {
    pub(super) identity: NodeIdentity,
    /// The leaders' requests for new replicas.
    pub(super) wanted_replicas: mpsc::Receiver<WantedReplica>,
}

impl DataDirectory {
    /// Checks the directory. Corrects the node's id in the settings if the directory decides it.
    ///
    /// # Errors
    /// INVALID_FIELD for an invalid setting, NODE_CONFLICT for a directory that is incomplete or
    /// belongs to another node.
    pub(crate) fn check(config: &mut NodeConfig) -> Result<DataDirectory, Failure> {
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
        if identity_file.start_migrates {
            config.check_may_start_alone()?;
        }
        config
            .security
            .check_fits(config.node_id, &config.data_dir, stored_identity.as_ref())?;

        let keys = if config.security.encryption.is_some() {
            Keys::encrypting(config.storage.block_cache_bytes / KEY_CACHE_DIVISOR)
        } else {
            Keys::default()
        };
        Ok(DataDirectory {
            identity_file,
            stored_identity,
            keys,
        })
    }

    /// Creates what the evaluators of the kernel and of the features share.
    pub(crate) fn create_context(
        &self,
        config: &NodeConfig,
        lua_extensions: Extensions,
        create_schema_engine: CreateSchemaEngine,
    ) -> NodeContext {
        let settings = EvaluatorSettings {
            node_id: config.node_id,
            limits: config.limits,
            procedures: config.procedures,
            lua_extensions,
        };
        let rights = RightsSettings {
            needs_administrator: config.security.needs_tls,
            audit: config.security.audit,
            keys: self.keys.clone(),
        };
        let quarantine = Arc::new(Quarantine::new(QuarantineSettings {
            node_id: config.node_id,
            encrypts: config.security.encryption.is_some(),
            clock: config.machine.clock.clone(),
        }));
        let schema_engine = create_schema_engine(config.sql, &quarantine);
        NodeContext::new(settings, rights, quarantine, schema_engine)
    }

    /// Opens the storage. Fails with INTERNAL if that is impossible.
    pub(crate) fn open(
        self,
        config: &NodeConfig,
        evaluators: Evaluators,
    ) -> Result<Opened, Failure> {
        let evaluators = Arc::new(evaluators);
        let limits = CurrentLimits::from(config.limits);
        let shard_evaluators = evaluators.clone();
        let (replication, wanted_replicas) = Replication::open(
            replication_config(config, self.stored_identity.as_ref(), &limits, &self.keys),
            Arc::new(move |shard_id| shard_evaluators.for_shard(shard_id)),
        )?;

        // The log has already recorded the owner: the node's incarnation, and how many times it has
        // started. If the node crashes before it writes the file IDENTITY, the log has counted one
        // more start than the file, which the next start accepts.
        let identity = NodeIdentity {
            node_id: config.node_id,
            owner: Some(replication.owner()),
            encrypts: config.security.encryption.is_some(),
            ..self.stored_identity.unwrap_or_default()
        };
        self.identity_file.store_at_start(&identity)?;

        replication.raise_feature_level(identity.feature_level);
        evaluators.rights().use_clock(replication.clock());

        let connector = config.machine.connector.clone();
        let path = RequestPath::new(replication, evaluators, connector, limits, config.sql);
        Ok(Opened {
            records: Records::new(&path),
            path,
            identity_file: self.identity_file,
            startup: Startup {
                identity,
                wanted_replicas,
            },
        })
    }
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
