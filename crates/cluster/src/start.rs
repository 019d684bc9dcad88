//! Starts a node: its storage, its replicas, and its background tasks.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use cirrus_encryption::Keys;
use cirrus_evaluator::catalog::{self, CATALOG_SHARD};
use cirrus_evaluator::{EvaluatorSettings, Evaluators, RightsSettings};
use cirrus_machine::Disk;
use cirrus_proto::internal::v1::NodeIdentity;
use cirrus_proto::limits::CurrentLimits;
use cirrus_proto::{Failure, Reason, SHARDS_MAX};
use cirrus_replication::{ReadDiskUsage, Replication, ReplicationConfig};
use cirrus_storage::create_directory;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::forward::Forwarder;
use crate::node::{ClusterNode, NodeConfig};
use crate::routing::LeaderHints;
use crate::survey::SharedSurveys;
use crate::upkeep::{bootstrap, identity, placement, schedule_metrics, schedule_runner, state_metrics, sweep};
use crate::upkeep::{layout, leftovers, new_replicas, planner, removal, split_reasons, trends};

const HISTORY_READS_MAX: usize = 8;
const CLAIMS_MAX: usize = 4;

impl ClusterNode {
    /// Opens the node's storage and starts its replicas. A new node then creates or joins a cluster in the background. Until that is done,
    /// [`ClusterNode::not_ready`] returns what the node is waiting for.
    ///
    /// # Errors
    /// INVALID_FIELD for an invalid setting, NODE_CONFLICT for a data directory that is incomplete or belongs to another node, INTERNAL if
    /// storage cannot be opened.
    pub async fn start(mut config: NodeConfig) -> Result<Arc<ClusterNode>, Failure> {
        if config.node_id == 0 {
            return Err(Failure::invalid_field("node_id", "must be above 0"));
        }
        if config.shard_count == 0 || config.shard_count > SHARDS_MAX {
            let range = format!("must be 1 to {SHARDS_MAX}, not {}", config.shard_count);
            return Err(Failure::invalid_field("shards", range));
        }
        let disk = config.machine.disk.clone();
        create_directory(&*disk, &config.data_dir).map_err(Failure::internal)?;
        let identity = identity::load(&*disk, &config.data_dir)?;
        match &identity {
            Some(identity) if config.closed => config.node_id = identity.node_id,
            // The node's id may be corrected until the node belongs to a cluster. The new id is written to the file IDENTITY below.
            Some(identity)
                if identity.node_id != config.node_id && !identity::is_unused(&*disk, &config.data_dir, identity) =>
            {
                let (directory, owner) = (config.data_dir.display(), identity.node_id);
                let text = format!("{directory} belongs to node {owner}, not to node {}", config.node_id);
                return Err(Failure::new(Reason::NodeConflict, text));
            }
            _ => {}
        }
        if identity.as_ref().is_none_or(|identity| identity.cluster_id.is_empty())
            && !(config.closed || config.expected_nodes == 1 || !config.join.is_empty())
        {
            return Err(Failure::invalid_field(
                "join",
                format!(
                    "{} holds no data yet. To create a cluster, start each of its N nodes with --expect N and --join with the \
                     addresses of all (for one node that others may join later, --expect 1); to join one, name some of its nodes with --join",
                    config.data_dir.display()
                ),
            ));
        }
        check_security(&config, identity.as_ref())?;
        let encrypts = config.security.encryption.is_some();
        let keys = if encrypts { Keys::encrypting() } else { Keys::default() };
        let rights = RightsSettings {
            needs_administrator: config.security.needs_tls,
            audit: config.security.audit,
            keys: keys.clone(),
        };
        let evaluators = Arc::new(Evaluators::new(
            EvaluatorSettings {
                fair_shares: config.security.fair_shares,
                node_id: config.node_id,
                limits: config.limits,
                sql: config.sql,
                suspension: config.suspension,
                logs: config.logs,
            },
            rights,
        )?);
        schedule_metrics::describe();
        state_metrics::describe();
        let limits = CurrentLimits::from(config.limits);
        let of_shards = evaluators.clone();
        let (replication, wanted) = Replication::open(
            ReplicationConfig {
                node_id: config.node_id,
                address: config.address.clone(),
                http_address: config.http_address.clone(),
                owner: identity.as_ref().and_then(|identity| identity.owner.clone()),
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
        // The log has already recorded the owner: the node's incarnation, and how many times it has started. If the node crashes before it
        // writes the file IDENTITY, the log has counted one more start than the file, which the next start accepts.
        let owner = replication.owner();
        let identity =
            NodeIdentity { node_id: config.node_id, owner: Some(owner), encrypts, ..identity.unwrap_or_default() };
        identity::store(&*disk, &config.data_dir, &identity)?;
        replication.raise_feature_level(identity.feature_level);
        evaluators.rights().use_clock(replication.clock());
        let forwarder = Forwarder::new(config.machine.connector.clone(), &replication);
        let node = Arc::new(ClusterNode {
            config,
            replication,
            evaluators,
            forwarder,
            security: Default::default(),
            membership: OnceLock::new(),
            joining: tokio::sync::Mutex::new(()),
            found_nodes: parking_lot::Mutex::default(),
            waits_for: parking_lot::Mutex::default(),
            hashing: Semaphore::new(1),
            history_reads: Arc::new(Semaphore::new(HISTORY_READS_MAX)),
            claims: Arc::new(Semaphore::new(CLAIMS_MAX)),
            archivers: parking_lot::Mutex::default(),
            restore_token: Default::default(),
            forecasting: Arc::default(),
            surveys: SharedSurveys::default(),
            hints: LeaderHints::default(),
            limits,
            layout: parking_lot::RwLock::default(),
            trends: parking_lot::Mutex::default(),
            split_reasons: parking_lot::Mutex::default(),
            new_replica_failures: parking_lot::Mutex::default(),
            tasks: parking_lot::Mutex::new(JoinSet::new()),
            turns_away: AtomicBool::new(false),
        });
        let known = bootstrap::resume(&node, identity).await?;
        node.check_is_not_alone()?;
        layout::learn(&node).await?;
        let mut tasks = node.tasks.lock();
        if !known {
            tasks.spawn(bootstrap::begin(node.clone()));
        }
        tasks.spawn(new_replicas::run(node.clone(), wanted));
        tasks.spawn(placement::run(node.clone()));
        tasks.spawn(layout::run(node.clone()));
        tasks.spawn(planner::run(node.clone()));
        tasks.spawn(removal::run(node.clone()));
        tasks.spawn(trends::run(node.clone()));
        tasks.spawn(split_reasons::watch_load(node.clone()));
        tasks.spawn(split_reasons::watch_size(node.clone()));
        tasks.spawn(leftovers::run(node.clone()));
        tasks.spawn(crate::backup::run(node.clone()));
        tasks.spawn(sweep::run(node.clone()));
        tasks.spawn(state_metrics::run(node.clone()));
        tasks.spawn(schedule_runner::run(node.clone()));
        tasks.spawn(node.evaluators.clone().evict_periodically());
        drop(tasks);
        node.start_security();
        Ok(node)
    }
}

impl ClusterNode {
    /// Refuses a configuration for several nodes if the directory belongs to a cluster of one node that no other can join. Otherwise this
    /// node would continue alone, and the others would wait for it.
    fn check_is_not_alone(&self) -> Result<(), Failure> {
        let config = &self.config;
        if config.closed || (config.join.is_empty() && config.expected_nodes <= 1) {
            return Ok(());
        }
        let Some(catalog) = self.replication.shard(CATALOG_SHARD) else { return Ok(()) };
        if !catalog::cluster(&catalog.view())?.is_some_and(|cluster| cluster.closed) {
            return Ok(());
        }
        let directory = config.data_dir.display();
        let text = format!(
            "{directory} belongs to a cluster of one node, which was created by a start without --node-id and which no other node can \
             join. Remove the directory to create or join a cluster with others. To keep its data, start without --node-id, --join and --expect"
        );
        Err(Failure::new(Reason::NodeConflict, text))
    }
}

/// Checks that the certificate and the settings for encryption fit the node and its data.
fn check_security(config: &NodeConfig, identity: Option<&NodeIdentity>) -> Result<(), Failure> {
    let conflict = |text: String| Err(Failure::new(Reason::NodeConflict, text));
    let (identity, directory) =
        (identity.filter(|identity| !identity.cluster_id.is_empty()), config.data_dir.display());
    if let Some(tls) = &config.security.tls {
        let (names, path) = (tls.certificate().and_then(|own| own.names), tls.files().path().display());
        let Some((cluster_id, holder)) = names else {
            return conflict(format!(
                "the certificate in {path} lacks the URI cirrus://CLUSTER/node/{}",
                config.node_id
            ));
        };
        if holder != cirrus_tls::Holder::Node(config.node_id) {
            return conflict(format!("{path} has the certificate of {holder}, but this is node {}", config.node_id));
        }
        if let Some(own) = identity.map(|identity| &identity.cluster_id).filter(|own| **own != cluster_id) {
            return conflict(format!(
                "{path} has a certificate for cluster {cluster_id}, but {directory} belongs to {own}: `cirrus cert init --cluster {own}`"
            ));
        }
    }
    match identity.map(|identity| (identity.encrypts, config.security.encryption.is_some())) {
        Some((true, false)) => {
            conflict(format!("{directory} is encrypted: set encryption.key_dir or encryption.key_command"))
        }
        Some((false, true)) => conflict(format!(
            "{directory} belongs to a cluster that does not encrypt. To encrypt its data, restore a backup into a new cluster that does"
        )),
        _ => Ok(()),
    }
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
