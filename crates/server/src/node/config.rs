//! A node's settings.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use cirrus_archive::Stores;
use cirrus_control_plane::{
    HealthSource, MembershipConfig, ReportedConfig, Timing, check_may_start_alone,
};
use cirrus_evaluator::ProcedureSettings;
use cirrus_platform::Machine;
use cirrus_proto::Failure;
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_security_admin::SecurityConfig;
use cirrus_storage::StorageConfig;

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
    /// Number of nodes that create a cluster together, including this one. 0 means that this node
    /// does not create a cluster with other nodes.
    pub expected_nodes: u32,
    /// Whether `node_id` is only a default. If a node has already used the data directory, that
    /// node's id then replaces it.
    pub is_default_id: bool,
    /// Number of data shards, if this node creates a cluster.
    pub shard_count: u32,
    /// The node's failure zone, such as its rack. May be empty.
    pub zone: String,
    /// The highest feature level at which this node creates a cluster.
    pub founding_level: u32,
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
    /// When to suspend procedures, and the limits on their log lines.
    pub procedures: ProcedureSettings,
    /// TLS, rights and encryption.
    pub security: SecurityConfig,
    /// Parts around the node, such as its ports, that also report to its status.
    pub health_sources: Vec<Arc<dyn HealthSource>>,
}

impl NodeConfig {
    /// Returns the settings by which the node creates or joins a cluster.
    pub(crate) fn membership(&self) -> MembershipConfig {
        MembershipConfig {
            join: self.join.clone(),
            expected_nodes: self.expected_nodes,
            shard_count: self.shard_count,
            founding_level: self.founding_level,
            needs_tls: self.security.needs_tls,
            encrypts: self.security.encryption.is_some(),
            certificate: Arc::new(self.security.clone()),
        }
    }

    /// Whether the node creates a cluster by itself whenever its data directory is empty.
    pub(crate) fn would_found_alone(&self) -> bool {
        let expects_no_others = self.expected_nodes == 1;
        let joins_no_others = self.join.iter().all(|address| *address == self.address);
        expects_no_others && joins_no_others
    }

    /// Checks that the command line is safe for the node's cluster. Only reads the data directory.
    ///
    /// # Errors
    /// NODE_CONFLICT if it is that of a single node, and the node knows of others.
    pub(crate) fn check_may_start_alone(&self) -> Result<(), Failure> {
        if !self.would_found_alone() {
            return Ok(());
        }
        check_may_start_alone(&*self.machine.disk, &self.data_dir)
    }

    /// Returns the settings that the node reports in its status.
    pub(crate) fn reported(&self) -> ReportedConfig {
        ReportedConfig {
            zone: self.zone.clone(),
            would_found_alone: self.would_found_alone(),
            shared_settings: self.shared_settings.clone(),
        }
    }
}
