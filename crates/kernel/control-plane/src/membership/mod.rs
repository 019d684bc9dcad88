//! Brings this node into a cluster, and admits others.
//!
//! `bootstrap` decides what a starting node does, and `init` serves an operator's request for a new
//! cluster. Both ask the other nodes (`discovery`), and then create the cluster (`founding`).
//! `registrar` is the cluster's side of a join.

mod bootstrap;
mod discovery;
mod founding;
mod init;
pub(crate) mod registrar;

use std::sync::Arc;

use cirrus_platform::tasks::Tasks;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{GreetRequest, GreetResponse, Greeting};
use cirrus_routing::RequestPath;
use parking_lot::Mutex;

use self::registrar::Registrar;
use crate::identity::IdentityFile;
use crate::wording::conflict;

/// What a node's certificate says about the cluster that it may create.
pub trait CertifiedCluster: Send + Sync {
    /// Returns the id that the new cluster must have; `None` if any will do.
    ///
    /// # Errors
    /// NODE_CONFLICT if the certificate belongs to a cluster that was created before.
    fn cluster_id(&self) -> Result<Option<String>, Failure>;
}

/// How a node finds or creates its cluster.
pub struct MembershipConfig {
    /// gRPC addresses of nodes whose cluster this node joins, or with which it creates one.
    pub join: Vec<String>,
    /// Number of nodes that create a cluster together, including this one; 0 if it takes an
    /// operator's request.
    pub expected_nodes: u32,
    /// Number of data shards, if this node creates a cluster.
    pub shard_count: u32,
    /// The highest feature level at which this node creates a cluster.
    pub founding_level: u32,
    /// Whether the node refuses connections without TLS.
    pub needs_tls: bool,
    /// Whether the node encrypts its data. All nodes of a cluster must agree on that.
    pub encrypts: bool,
    /// The node's certificate.
    pub certificate: Arc<dyn CertifiedCluster>,
}

/// This node's way into a cluster: it returns to its own, creates a new one, or joins one.
pub struct Membership {
    config: MembershipConfig,
    path: RequestPath,
    identity: Arc<IdentityFile>,
    registrar: Arc<Registrar>,
    tasks: Arc<Tasks>,
    /// The ids of the nodes that this one has discovered so far, and with which it can create a
    /// cluster.
    found_nodes: Mutex<Vec<u64>>,
}

impl Membership {
    /// Creates the membership of a node that has not yet entered its cluster.
    pub fn new(
        config: MembershipConfig,
        path: &RequestPath,
        identity: &Arc<IdentityFile>,
        registrar: &Arc<Registrar>,
        tasks: &Arc<Tasks>,
    ) -> Arc<Self> {
        Arc::new(Membership {
            config,
            path: path.clone(),
            identity: identity.clone(),
            registrar: registrar.clone(),
            tasks: tasks.clone(),
            found_nodes: Mutex::default(),
        })
    }

    /// Answers another node's greeting with this node's identity, and stores the caller's address.
    /// If the caller is creating a cluster that includes this node, this node takes part in
    /// creating it.
    ///
    /// # Errors
    /// NODE_CONFLICT if the two nodes cannot belong to the same cluster.
    pub async fn greet(self: &Arc<Self>, request: GreetRequest) -> Result<GreetResponse, Failure> {
        if let Some(founding) = request.founding {
            let is_expected = may_found(self.config.expected_nodes, founding.nodes.len());
            if !is_expected && self.path.cluster.info().is_none() {
                let text = format!(
                    "node {} was started with an --expect that does not match the size of the new \
                     cluster; restart that node with the correct number, or without --expect",
                    self.path.cluster.node_id()
                );
                return Err(conflict(text));
            }
            self.adopt(founding).await?;
        } else if let Some(greeting) = request.from {
            self.learn_address(&greeting);
        }

        Ok(GreetResponse {
            from: Some(self.path.replication.greeting()),
            expected_nodes: self.config.expected_nodes,
            found_node_ids: self.found_nodes.lock().clone(),
            linked_node_ids: self.path.replication.linked_nodes(),
            encrypts: self.config.encrypts,
        })
    }

    /// Stores the address in a greeting, if it comes from another node of this cluster.
    fn learn_address(&self, greeting: &Greeting) {
        // The greeting may come from this node itself, since its `--join` may contain its own
        // address.
        let sender = greeting.node.as_ref();
        let is_other_node = sender.is_some_and(|node| node.node_id != self.path.cluster.node_id());
        let cluster = self.path.cluster.info();
        let is_same_cluster = cluster.is_some_and(|info| info.cluster_id == greeting.cluster_id);
        if !is_other_node || !is_same_cluster {
            return;
        }

        // Only log a refusal, and answer anyway. A greeting just reports an address; nodes check
        // each other's identity when they open links.
        if let Err(failure) = self.path.replication.admit(greeting) {
            tracing::warn!(why = failure.message, "refused another node's handshake");
        }
    }
}

/// Whether a node with this `--expect` takes part in creating a cluster of so many nodes. One
/// without it, which is 0, accepts any number.
fn may_found(expected_nodes: u32, founders: usize) -> bool {
    expected_nodes == 0 || expected_nodes as usize == founders
}
