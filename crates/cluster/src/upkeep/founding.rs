//! Creates a cluster from nodes that have no data yet.
//!
//! The node with the lowest id chooses a random cluster id, and records it with the list of these nodes, the founders ([`Founding`]). The
//! others store the same record. Each shard thus begins with all its replicas, and even its first write needs a majority of them, so losing
//! any one node never loses an acknowledged write. Since all nodes start the same groups with the same members, any of them can finish what
//! another node has begun.

use std::sync::Arc;
use std::time::Duration;

use cirrus_evaluator::catalog::{self, CATALOG_SHARD};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, CreateCluster, Founding, GreetRequest, NodeIdentity};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{Malformed, Node, Shard, WantedReplica};
use futures::StreamExt as _;
use tokio::time::Instant;

use super::identity;
use crate::node::ClusterNode;
use crate::planning::first_voters_max;

const GREET_BOUND: Duration = Duration::from_secs(2);
const COMMAND_BOUND: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);
/// For each shard, one founder is responsible for starting the Raft group. The others wait this long before they start it themselves.
const OTHERS_TURN: Duration = Duration::from_secs(3);
/// Maximum number of replicas whose state is opened at the same time. Opening one mostly means waiting for the disk.
pub(crate) const OPENED_AT_ONCE: usize = 8;
/// How long to wait for links to the other founders before starting the groups anyway.
const LINKS_BOUND: Duration = Duration::from_secs(2);

/// Returns the founders, in the order of their ids.
fn founders(founding: &Founding) -> Result<Vec<Node>, Failure> {
    let malformed = |error: Malformed| Failure::invalid_field("founding", error.to_string());
    founding.nodes.iter().cloned().map(|node| Node::try_from(node).map_err(malformed)).collect()
}

/// Returns the founders that hold a shard's first replicas.
fn holders(founders: &[Node], shard_id: u32) -> &[Node] {
    &founders[..founders.len().min(first_voters_max(shard_id))]
}

/// Creates a cluster from these nodes, which must include this one and be sorted by id.
pub(crate) async fn found(
    node: &Arc<ClusterNode>,
    nodes: Vec<Node>,
    closed: bool,
    feature_level: u32,
) -> Result<(), Failure> {
    let founding = Founding {
        cluster_id: node.certified_cluster_id()?.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>())),
        shard_count: node.config.shard_count,
        nodes: nodes.into_iter().map(Into::into).collect(),
        closed,
        feature_level,
    };
    adopt(node, founding).await
}

/// Takes part in creating a cluster. Does nothing if this node already belongs to that cluster.
pub(crate) async fn adopt(node: &Arc<ClusterNode>, founding: Founding) -> Result<(), Failure> {
    let _one_at_a_time = node.joining.lock().await;
    if let Some(membership) = node.membership.get() {
        return match membership.cluster_id == founding.cluster_id {
            true => Ok(()),
            false => Err(Failure::new(
                Reason::NodeConflict,
                format!("node {} belongs to cluster {}", node.config.node_id, membership.cluster_id),
            )),
        };
    }
    let own = node.replication.node();
    let is_own = |founder: &Node| (founder.node_id, founder.incarnation) == (own.node_id, own.incarnation);
    if !founders(&founding)?.iter().any(is_own) {
        let text = format!("cluster {} was created without node {}", founding.cluster_id, own.node_id);
        return Err(Failure::new(Reason::NodeConflict, text));
    }
    let identity = identity::load(&*node.config.machine.disk, &node.config.data_dir)?.unwrap_or_default();
    let identity = NodeIdentity {
        cluster_id: founding.cluster_id.clone(),
        shard_count: founding.shard_count,
        founding: Some(founding.clone()),
        ..identity
    };
    identity::store(&*node.config.machine.disk, &node.config.data_dir, &identity)?;
    tracing::info!(cluster = founding.cluster_id, nodes = founding.nodes.len(), "founding a cluster");
    node.belong(&founding.cluster_id, founding.shard_count);
    // Do the rest in the background, since the caller may not wait long enough for this node's disk.
    node.spawn(complete(node.clone(), founding));
    Ok(())
}

/// Creates this node's first replicas, except for those that already exist.
async fn begin_replicas(node: &ClusterNode, founders: &[Node], shard_count: u32) -> Result<(), Failure> {
    let stored = node.replication.stored_shards();
    let missing = (CATALOG_SHARD..=shard_count).filter(|shard_id| !stored.contains(shard_id));
    let begun = missing.map(|shard_id| async move {
        match holders(founders, shard_id).iter().position(|holder| holder.node_id == node.config.node_id) {
            Some(nth) => node.replication.begin_replica(WantedReplica::founding(shard_id, nth)).await.map(drop),
            None => Ok(()),
        }
    });
    // Try to create all missing replicas, even if one of them fails.
    let begun: Vec<Result<(), Failure>> = futures::stream::iter(begun).buffer_unordered(OPENED_AT_ONCE).collect().await;
    begun.into_iter().collect()
}

/// Repeats the remaining steps until every group on this node has a leader and the catalog describes the cluster.
pub(crate) async fn complete(node: Arc<ClusterNode>, founding: Founding) {
    let began = Instant::now();
    loop {
        if is_created(&node) {
            return;
        }
        match advance(&node, &founding, began).await {
            Ok(()) => {}
            Err(failure) => tracing::warn!(%failure, "a step of founding the cluster failed and is tried again"),
        }
        let patient = began.elapsed() > OTHERS_TURN * 2;
        tokio::time::sleep(if patient { PAUSE * 10 } else { PAUSE }).await;
    }
}

fn is_created(node: &ClusterNode) -> bool {
    let catalog = node.replication.shard(CATALOG_SHARD);
    catalog.is_some_and(|catalog| catalog::cluster(&catalog.view()).is_ok_and(|cluster| cluster.is_some()))
        && node.replication.shards().values().all(|shard| shard.leader().borrow().leader.is_some())
}

async fn advance(node: &Arc<ClusterNode>, founding: &Founding, began: Instant) -> Result<(), Failure> {
    let founders = founders(founding)?;
    begin_replicas(node, &founders, founding.shard_count).await?;
    let others = founders.iter().filter(|other| other.node_id != node.config.node_id);
    let invited = others.clone().map(|other| async move {
        let request = GreetRequest {
            from: Some(node.replication.greeting()),
            expected_nodes: node.config.expected_nodes,
            founding: Some(founding.clone()),
        };
        node.forwarder.greet(&other.address, request, GREET_BOUND).await
    });
    for failure in futures::future::join_all(invited).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%failure, "a founding node does not answer");
    }
    let linked = |other: &&Node| node.replication.connect(other);
    while began.elapsed() < LINKS_BOUND && !others.clone().all(|other| linked(&other)) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // A shard that was split off has its members already, even if its replica here is still empty.
    for (shard_id, shard) in node.replication.shards().into_iter().filter(|(id, _)| *id <= founding.shard_count) {
        let holders = holders(&founders, shard_id);
        let begins_it = holders.get(shard_id as usize % holders.len().max(1)).map(|first| first.node_id);
        if begins_it == Some(node.config.node_id) || began.elapsed() > OTHERS_TURN {
            shard.initialize(holders).await?;
        }
        if shard_id == CATALOG_SHARD {
            create(&shard, founding).await?;
        }
    }
    Ok(())
}

/// Writes the cluster's description into the catalog, if this node leads it.
async fn create(catalog: &Shard, founding: &Founding) -> Result<(), Failure> {
    if !catalog.leads() || catalog::cluster(&catalog.view())?.is_some() {
        return Ok(());
    }
    let command = Kind::CreateCluster(CreateCluster { founding: Some(founding.clone()) });
    catalog.execute(Command::own(command), Instant::now() + COMMAND_BOUND).await?;
    tracing::info!(cluster = founding.cluster_id, shards = founding.shard_count, "the cluster exists");
    Ok(())
}
