//! A node of the cluster: its settings, its parts, and what it knows about the other nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cirrus_archive::Stores;
use cirrus_evaluator::catalog::{self, CATALOG_SHARD, KnownNode};
use cirrus_evaluator::{Evaluators, LogSettings, SuspensionSettings};
use cirrus_machine::Machine;
use cirrus_proto::limits::{CurrentLimits, Limits, SqlLimits};
use cirrus_proto::{Failure, Reason, ShardMap};
use cirrus_replication::{Node, Recipient, Replication, Timing};
use cirrus_storage::StorageConfig;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::backup::Archiver;
use crate::forward::Forwarder;
use crate::routing::LeaderHints;
use crate::security::{SecurityConfig, SecurityState};
use crate::survey::SharedSurveys;
use crate::upkeep::layout::KnownLayout;
use crate::upkeep::new_replicas::NewReplicaFailures;
use crate::upkeep::split_reasons::SplitReasons;
use crate::upkeep::trends::Trends;

/// Settings of a node.
#[derive(Clone)]
pub struct NodeConfig {
    /// The node's id, above 0. It is never reused within a cluster.
    pub node_id: u64,
    /// The machine on which the node runs.
    pub machine: Machine,
    /// Where archives are.
    pub stores: Stores,
    /// Directory for all of the node's data.
    pub data_dir: PathBuf,
    /// gRPC address at which others reach this node, in the form host:port.
    pub address: String,
    /// HTTP address at which others reach this node, in the form host:port.
    pub http_address: String,
    /// gRPC addresses of nodes whose cluster this node joins, or with which it creates one.
    pub join: Vec<String>,
    /// Number of nodes that create a cluster together, including this one. 0 means that this node does not create a cluster with other
    /// nodes.
    pub expected_nodes: u32,
    /// Whether to create a one-node cluster that no other node can join. If a node has already used the data directory, that node's id
    /// replaces `node_id`.
    pub closed: bool,
    /// Number of data shards, if this node creates a cluster.
    pub shard_count: u32,
    /// The node's failure zone, such as its rack. May be empty.
    pub zone: String,
    /// Whether to keep the cluster's feature level from rising until an operator finalizes the upgrade.
    pub preserve_downgrade: bool,
    /// The configured values of the settings that should be the same on all nodes, by name.
    pub shared_settings: BTreeMap<String, u64>,
    /// Limits on requests.
    pub limits: Limits,
    /// Limits on databases and the requests to them.
    pub sql: SqlLimits,
    /// Settings for heartbeats, elections and snapshots.
    pub timing: Timing,
    /// Sizes of caches and buffers.
    pub storage: StorageConfig,
    /// When to suspend procedures.
    pub suspension: SuspensionSettings,
    /// Retention and streaming limits for procedure logs.
    pub logs: LogSettings,
    /// TLS, rights and encryption.
    pub security: SecurityConfig,
}

/// The cluster that the node belongs to.
pub(crate) struct Membership {
    pub(crate) cluster_id: String,
    /// The number of data shards with which the cluster was created.
    pub(crate) first_shard_count: u32,
    pub(crate) shard_map: parking_lot::RwLock<Arc<ShardMap>>,
    /// When this process learnt that the node belongs to the cluster.
    pub(crate) since: Instant,
}

/// A running node.
pub struct ClusterNode {
    pub(crate) config: NodeConfig,
    pub(crate) replication: Arc<Replication>,
    pub(crate) evaluators: Arc<Evaluators>,
    pub(crate) forwarder: Forwarder,
    pub(crate) membership: OnceLock<Membership>,
    /// Locked while the node joins or creates a cluster, so that it cannot end up in two clusters.
    pub(crate) joining: tokio::sync::Mutex<()>,
    /// The ids of the nodes that this one has discovered so far, and with which it can create a cluster.
    pub(crate) found_nodes: parking_lot::Mutex<Vec<u64>>,
    /// Why the node is not in a cluster yet.
    pub(crate) waits_for: parking_lot::Mutex<String>,
    /// Taken while a replica is being hashed, so that only one is hashed at a time.
    pub(crate) hashing: Semaphore,
    /// Locked while a plan is computed for a request, so that such requests use at most one processor.
    pub(crate) forecasting: Arc<tokio::sync::Mutex<()>>,
    /// Taken while a replica's log or state is read for a request, which needs some megabytes.
    pub(crate) history_reads: Arc<Semaphore>,
    /// Limits how many new places for backups are being read.
    pub(crate) claims: Arc<Semaphore>,
    /// By the id and the URL of their archives.
    pub(crate) archivers: parking_lot::Mutex<BTreeMap<(u64, String), Arc<Archiver>>>,
    /// A copy of the layout's field, which every request needs.
    pub(crate) restore_token: AtomicU64,
    pub(crate) security: SecurityState,
    pub(crate) surveys: SharedSurveys,
    pub(crate) hints: LeaderHints,
    pub(crate) limits: CurrentLimits,
    pub(crate) layout: parking_lot::RwLock<KnownLayout>,
    pub(crate) trends: parking_lot::Mutex<Trends>,
    pub(crate) split_reasons: parking_lot::Mutex<SplitReasons>,
    pub(crate) new_replica_failures: parking_lot::Mutex<NewReplicaFailures>,
    pub(crate) tasks: parking_lot::Mutex<JoinSet<()>>,
    /// Whether to refuse requests to shards without a leader; see [`ClusterNode::turn_away_leaderless`].
    pub(crate) turns_away: AtomicBool,
}

impl ClusterNode {
    /// Runs a task, which is cancelled when the node stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().spawn(task);
    }

    /// Checks that the node belongs to the cluster that a request names.
    ///
    /// # Errors
    /// WRONG_CLUSTER.
    pub fn check_cluster(&self, meant: &[u8]) -> Result<(), Failure> {
        let own = self.membership.get().map(|membership| membership.cluster_id.as_str());
        if own.is_some_and(|own| own.as_bytes() == meant) {
            return Ok(());
        }
        let (address, meant) = (&self.config.address, meant.escape_ascii());
        let text = format!(
            "the request is for cluster {meant}, but the node at {address} belongs to {}",
            own.map_or("none yet".to_owned(), |own| format!("cluster {own}"))
        );
        Err(Failure::new(Reason::WrongCluster, text).with("cluster", own.unwrap_or_default()))
    }

    /// Checks that this is the node that another node's call names, in the cluster that it names.
    ///
    /// # Errors
    /// WRONG_NODE. It does not say which node this is, since the caller may be a stranger.
    pub fn check_receiver(&self, node_id: &[u8], cluster_id: Option<&[u8]>) -> Result<(), Failure> {
        let is_own = std::str::from_utf8(node_id).is_ok_and(|id| id.parse() == Ok(self.config.node_id));
        if is_own && cluster_id.is_none_or(|cluster_id| self.check_cluster(cluster_id).is_ok()) {
            return Ok(());
        }
        let meant = node_id.escape_ascii();
        Err(Failure::new(
            Reason::WrongNode,
            format!("the address does not lead to node {meant} of the caller's cluster"),
        ))
    }

    pub(crate) fn member_of(&self) -> Result<&Membership, Failure> {
        self.membership.get().ok_or_else(|| {
            Failure::new(Reason::NotReady, "this node does not belong to a cluster yet")
                .retry_after(Duration::from_millis(200))
        })
    }

    /// Returns the time on the node's clock, in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.replication.clock().now().now_ms
    }

    /// Refuses a request that needs a higher feature level than the cluster has.
    pub(crate) fn check_feature_level(&self, needed: u32) -> Result<(), Failure> {
        let level = self.replication.feature_level().max(1);
        let text = || {
            format!(
                "this needs feature level {needed}, and the cluster is still at level {level}: see `cirrus upgrade status`"
            )
        };
        if level < needed { Err(Failure::new(Reason::ChangeRefused, text())) } else { Ok(()) }
    }

    /// Returns the node's Raft groups, for requests from its peers.
    pub fn replication(&self) -> &Arc<Replication> {
        &self.replication
    }

    /// Returns the evaluators of the node's shards.
    pub fn evaluators(&self) -> &Evaluators {
        &self.evaluators
    }

    /// Returns the limits on requests.
    pub fn limits(&self) -> Limits {
        self.limits.get()
    }

    /// Returns the limits on databases.
    pub fn sql_limits(&self) -> &SqlLimits {
        &self.config.sql
    }

    /// Returns the cluster's nodes, from this node's copy of the catalog, with their latest known addresses.
    pub(crate) fn members(&self) -> BTreeMap<u64, Node> {
        let latest = |node: Node| Node { address: self.replication.latest_address(&node), ..node };
        self.known_nodes().into_iter().map(|(id, known)| (id, latest(known.node))).collect()
    }

    /// Returns a node with its latest known address.
    pub(crate) fn recipient(&self, node: &Node) -> Recipient {
        Recipient { node_id: node.node_id, address: self.replication.latest_address(node).into() }
    }

    /// Whether this node's copy of the catalog lists the node with its present disk.
    pub(crate) fn is_registered(&self) -> bool {
        let incarnation = self.replication.node().incarnation;
        self.known_nodes().get(&self.config.node_id).is_some_and(|own| own.node.incarnation == incarnation)
    }

    /// Returns the nodes as they are registered in this node's copy of the catalog.
    pub(crate) fn known_nodes(&self) -> BTreeMap<u64, KnownNode> {
        let Some(shard) = self.replication.shard(CATALOG_SHARD) else { return BTreeMap::new() };
        catalog::nodes(&shard.view()).unwrap_or_else(|failure| {
            tracing::error!(%failure, "the catalog is unreadable");
            BTreeMap::new()
        })
    }

    /// Passes the nodes in this node's copy of the catalog to the replication layer, and returns them.
    pub(crate) fn learn_members(&self) -> BTreeMap<u64, Node> {
        let known = self.known_nodes().into_iter();
        known
            .map(|(id, known)| {
                self.replication.learn_node(known.node.clone(), known.replaced);
                (id, known.node)
            })
            .collect()
    }

    /// Returns the reason why the node cannot continue, if it failed.
    pub fn failed(&self) -> Option<String> {
        self.replication.failed()
    }
}
