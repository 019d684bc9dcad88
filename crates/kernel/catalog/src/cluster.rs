//! Stores the cluster's description and its nodes in shard 0's TABLE_CATALOG.
//!
//! | key | value |
//! | --- | --- |
//! | `cluster` | `StoredCluster` |
//! | `node/` + node id, big-endian | `StoredNode` |

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{Transaction, View};
use cirrus_proto::feature_level::ClusterLevel;
use cirrus_proto::internal::v1::{self as pb, reply};
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_replication::{Incarnation, Malformed, Node};

use super::reads::{Committed, Reads, decode, read_message, write_message};

/// Retry delay for a node that wants to register before the cluster is created.
const FOUNDING_PAUSE: Duration = Duration::from_millis(200);
const CLUSTER_KEY: &[u8] = b"cluster";
const NODE_PREFIX: &[u8] = b"node/";

pub(super) fn node_key(node_id: u64) -> Bytes {
    [NODE_PREFIX, &node_id.to_be_bytes()].concat().into()
}

/// Returns the cluster's description; `None` before it is created.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn cluster(view: &dyn View) -> Result<Option<pb::StoredCluster>, Failure> {
    read_cluster(&Committed(view))
}

/// Like [`cluster`], but can also read within a transaction.
pub(super) fn read_cluster(reads: &dyn Reads) -> Result<Option<pb::StoredCluster>, Failure> {
    read_message(reads, CLUSTER_KEY, "cluster entry")
}

/// Returns the feature level that the catalog has stored.
pub(super) fn level(reads: &dyn Reads) -> Result<ClusterLevel, Failure> {
    let cluster = read_cluster(reads)?.unwrap_or_default();
    Ok(ClusterLevel::from_number(cluster.feature_level))
}

pub(super) fn write_cluster(
    cluster: &pb::StoredCluster,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    write_message(CLUSTER_KEY, cluster, transaction)
}

/// Returns a random id, never 0, for the history of a new or recovered cluster.
pub(super) fn new_history_id() -> u64 {
    rand::random::<u64>().max(1)
}

/// A node of the cluster.
#[derive(Clone, Debug)]
pub struct KnownNode {
    /// The node as registered at its latest start.
    pub node: Node,
    /// Earlier incarnations of the node, which lost their data.
    pub replaced: Vec<Incarnation>,
}

fn known_node(stored: pb::StoredNode) -> Result<KnownNode, Failure> {
    let unreadable =
        |error: Malformed| Failure::corrupt(format!("cannot decode a node's record: {error}"));

    let encoded_node = stored.node.unwrap_or_default();
    let node: Node = encoded_node.try_into().map_err(unreadable)?;

    let mut replaced = Vec::new();
    for bytes in &stored.replaced_incarnations {
        replaced.push(Incarnation::from_bytes(bytes).map_err(unreadable)?);
    }
    Ok(KnownNode { node, replaced })
}

/// Returns the cluster's nodes by id.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn nodes(view: &dyn View) -> Result<BTreeMap<u64, KnownNode>, Failure> {
    let mut nodes = BTreeMap::new();
    for (key, value) in Committed(view).entries(NODE_PREFIX)? {
        let id_bytes = key
            .try_into()
            .map_err(|_| Failure::corrupt("the cluster metadata has a malformed node id"))?;
        let node = known_node(decode("node", value)?)?;
        nodes.insert(u64::from_be_bytes(id_bytes), node);
    }
    Ok(nodes)
}

/// Creates the cluster with its first nodes. Does nothing if it already exists.
pub(crate) fn create_cluster(
    command: &pb::CreateCluster,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let founding = command
        .founding
        .as_ref()
        .ok_or_else(|| Failure::invalid_internal_field("founding", "is missing"))?;
    if Reads::get(transaction, CLUSTER_KEY)?.is_some() {
        return Ok(reply::Kind::Done(pb::Done {}));
    }

    let cluster = pb::StoredCluster {
        cluster_id: founding.cluster_id.clone(),
        shard_count: founding.shard_count,
        feature_level: founding
            .feature_level
            .clamp(feature_level::MIN, feature_level::MAX),
        history_id: new_history_id(),
    };
    write_cluster(&cluster, transaction)?;

    for node in &founding.nodes {
        let stored = pb::StoredNode {
            node: Some(node.clone()),
            replaced_incarnations: Vec::new(),
        };
        write_message(node_key(node.node_id), &stored, transaction)?;
    }
    Ok(reply::Kind::Done(pb::Done {}))
}

/// Adds a node, or records that a known node has restarted. A node that restarts without its data
/// is a new incarnation, which permanently replaces the previous one.
pub(crate) fn register_node(
    command: &pb::RegisterNode,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let malformed = |error: Malformed| Failure::invalid_field("node", error.to_string());
    let encoded_node = command.node.clone().unwrap_or_default();
    let node: Node = encoded_node.try_into().map_err(malformed)?;
    check_may_register(node.node_id, transaction)?;

    let key = node_key(node.node_id);
    let mut stored = pb::StoredNode {
        node: command.node.clone(),
        replaced_incarnations: Vec::new(),
    };
    if let Some(bytes) = Reads::get(transaction, &key)? {
        let before: pb::StoredNode = decode("node", bytes)?;
        let known = known_node(before.clone())?;
        check_data_is_current(&node, &known)?;

        stored.replaced_incarnations = before.replaced_incarnations;
        if known.node.incarnation != node.incarnation {
            let replaced = known.node.incarnation.to_bytes();
            stored.replaced_incarnations.push(replaced);
        }
    }

    write_message(key, &stored, transaction)?;
    Ok(reply::Kind::Done(pb::Done {}))
}

/// Checks that the cluster exists, and has not removed a node with this id.
fn check_may_register(node_id: u64, catalog: &dyn Reads) -> Result<(), Failure> {
    if catalog.get(CLUSTER_KEY)?.is_none() {
        let failure = Failure::new(
            Reason::NotReady,
            "the cluster is being created; retry shortly",
        );
        return Err(failure.retry_after(FOUNDING_PAUSE));
    }

    let layout = super::layout::read(catalog)?;
    if layout.removed_node_ids.contains(&node_id) {
        let text = format!(
            "node {node_id} was removed, and node ids are never reused; get a new id with `cirrus \
             cluster add`"
        );
        return Err(Failure::new(Reason::NodeConflict, text));
    }
    Ok(())
}

/// Refuses a node that restarts on data which was replaced, or on an older copy of its data.
fn check_data_is_current(node: &Node, known: &KnownNode) -> Result<(), Failure> {
    if known.replaced.contains(&node.incarnation) {
        let text = format!(
            "{node} was started with an obsolete data directory, which has since been replaced; \
             move the data directory aside, and restart the node"
        );
        return Err(Failure::new(Reason::NodeConflict, text));
    }

    let is_same_incarnation = known.node.incarnation == node.incarnation;
    if is_same_incarnation && node.starts < known.node.starts {
        let text = format!(
            "{node} runs on an older copy of its data; remove its data directory, and restart the \
             node"
        );
        return Err(Failure::new(Reason::NodeConflict, text));
    }
    Ok(())
}
