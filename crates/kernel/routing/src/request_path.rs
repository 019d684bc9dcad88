//! The parts that take a request to its shard.

use std::sync::Arc;

use cirrus_evaluator::Evaluators;
use cirrus_platform::Connector;
use cirrus_proto::limits::{CurrentLimits, SqlLimits};
use cirrus_replication::Replication;

use crate::{ClusterView, PeerClient, ReplicaReader, Router};

/// What all other parts of a node build on. A clone refers to the same parts.
#[derive(Clone)]
pub struct RequestPath {
    /// The node's Raft groups.
    pub replication: Arc<Replication>,
    /// The evaluators of the node's shards.
    pub evaluators: Arc<Evaluators>,
    /// What the node knows about its cluster: nodes, limits, the time.
    pub cluster: Arc<ClusterView>,
    /// Calls other nodes.
    pub peers: Arc<PeerClient>,
    /// Takes commands and queries to the shards' leaders.
    pub router: Arc<Router>,
    /// Reads the replicas' logs and states.
    pub reader: Arc<ReplicaReader>,
}

impl RequestPath {
    /// Builds the parts on a node's opened storage. `connector` reaches the other nodes.
    pub fn new(
        replication: Arc<Replication>,
        evaluators: Arc<Evaluators>,
        connector: Connector,
        limits: CurrentLimits,
        sql_limits: SqlLimits,
    ) -> RequestPath {
        let cluster = ClusterView::new(limits, sql_limits, &replication, &evaluators);
        let peers = PeerClient::new(connector, &replication);
        let router = Router::new(&cluster, &replication, &evaluators, &peers);
        let reader = ReplicaReader::new(&cluster, &router, &replication, &peers);
        RequestPath {
            replication,
            evaluators,
            cluster,
            peers,
            router,
            reader,
        }
    }
}
