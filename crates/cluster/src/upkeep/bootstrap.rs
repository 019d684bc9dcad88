//! Brings a node into a cluster: the node returns to its own cluster, creates a new one, or joins an existing one.
//!
//! | the node's data directory | its command line | what the node does |
//! | --- | --- | --- |
//! | belongs to a cluster | anything | returns to that cluster, and registers its address |
//! | belongs to none | no `--node-id` | creates a one-node cluster that no other node can join |
//! | belongs to none | `--expect 1` | creates a one-node cluster that other nodes can join |
//! | belongs to none | `--expect N --join A,…` | joins the cluster of those nodes, or creates one with them after all N have answered |
//! | belongs to none | `--join A,…` | joins the cluster of those nodes |
//!
//! The same command line can therefore be used for a node's first start, for every restart, and for the start after it has lost its disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::internal::v1::{GreetRequest, GreetResponse, JoinRequest, JoinResponse, NodeIdentity};
use cirrus_proto::{Failure, Reason, counted, feature_level};
use cirrus_replication::Node;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::registration::{COMMAND_BOUND, GREET_BOUND, HOLDER_ANSWERS, TAKEN_ID, greeted};
use super::{founding, identity};
use crate::node::ClusterNode;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a node keeps trying to join while its id seems to be in use. The id may belong to an earlier process of this node: after that
/// process was killed, the cluster may need a few seconds to notice.
const REFUSED_MAX: Duration = Duration::from_secs(20);

/// Starts the replicas in the data directory. Returns false if the directory belongs to no cluster yet.
pub(crate) async fn resume(node: &Arc<ClusterNode>, identity: NodeIdentity) -> Result<bool, Failure> {
    if identity.cluster_id.is_empty() {
        return Ok(false);
    }
    node.belong(&identity.cluster_id, identity.shard_count);
    let started = node.replication.stored_shards().into_iter().map(|shard_id| node.replication.start_shard(shard_id));
    let started = futures::stream::iter(started).buffer_unordered(founding::OPENED_AT_ONCE);
    started.try_for_each(|_| async { Ok(()) }).await?;
    if let Some(founding) = identity.founding {
        node.spawn(founding::complete(node.clone(), founding));
    }
    tracing::info!(cluster = identity.cluster_id, starts = node.replication.node().starts, "resumed");
    node.spawn(register(node.clone()));
    Ok(true)
}

/// Creates or joins a cluster, retrying until that works. Gives up if another node keeps running under the same id. Otherwise, this node
/// would take that node's place as soon as that node stopped.
pub(crate) async fn begin(node: Arc<ClusterNode>) {
    let mut said = String::new();
    let mut refused_since: Option<Instant> = None;
    while node.membership.get().is_none() {
        if let Err(failure) = attempt(&node).await {
            let is_taken = failure.metadata.contains_key(TAKEN_ID);
            refused_since = is_taken.then(|| refused_since.unwrap_or_else(Instant::now));
            if failure.metadata.contains_key(HOLDER_ANSWERS)
                || refused_since.is_some_and(|since| since.elapsed() > REFUSED_MAX)
            {
                tracing::error!(reason = failure.message, "gives up joining the cluster");
                *node.waits_for.lock() = format!("{}. It does not try again until it is restarted", failure.message);
                return;
            }
            // Log each reason only once, since it may persist until somebody starts another node.
            if failure.message != said {
                tracing::warn!(reason = failure.message, "not in a cluster yet");
                node.waits_for.lock().clone_from(&failure.message);
                said = failure.message;
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn attempt(node: &Arc<ClusterNode>) -> Result<(), Failure> {
    let (config, own) = (&node.config, node.replication.node());
    if config.join.is_empty() {
        return founding::found(node, vec![own.clone()], config.closed, founding_level(node)).await;
    }
    let request =
        GreetRequest { from: Some(node.replication.greeting()), expected_nodes: config.expected_nodes, founding: None };
    let asked = config.join.iter().map(|address| {
        let request = request.clone();
        async move { (address.as_str(), node.forwarder.greet(address, request, GREET_BOUND).await) }
    });
    let answers = futures::future::join_all(asked).await;
    let encrypts = config.security.encryption.is_some();
    if let Some((address, _)) =
        answers.iter().find(|(_, answer)| answer.as_ref().is_ok_and(|answer| answer.encrypts != encrypts))
    {
        let text = format!(
            "only one of this node and the node at {address} has the section [encryption]: all nodes need it, or none"
        );
        return Err(Failure::new(Reason::NodeConflict, text));
    }
    let clusters: BTreeSet<&str> = answers.iter().filter_map(|(_, answer)| cluster_of(answer.as_ref().ok()?)).collect();
    match (clusters.first(), clusters.len()) {
        (None, _) => found_with(node, &answers).await,
        (Some(_), 1) => {
            let members =
                answers.iter().filter(|(_, answer)| answer.as_ref().is_ok_and(|answer| cluster_of(answer).is_some()));
            let joined = ask_to_join(node, members.map(|(address, _)| *address)).await?;
            joined_cluster(node, joined).await
        }
        _ => Err(Failure::new(Reason::NodeConflict, format!("--join names nodes of several clusters: {clusters:?}"))),
    }
}

/// Returns the highest feature level at which this node creates a cluster.
fn founding_level(node: &ClusterNode) -> u32 {
    let security = &node.config.security;
    // Roles and key rings need the layout's level. The versions before it have neither, so a lower level would keep no way back open.
    let needed =
        if security.needs_tls || security.encryption.is_some() { feature_level::LAYOUT } else { feature_level::FIRST };
    needed.max(feature_level::MAX - u32::from(node.config.preserve_downgrade))
}

fn cluster_of(answer: &GreetResponse) -> Option<&str> {
    let cluster_id = &answer.from.as_ref()?.cluster_id;
    (!cluster_id.is_empty()).then_some(cluster_id)
}

/// Creates a cluster with the nodes that answered, if all expected ones did and this node has the lowest id.
async fn found_with(
    node: &Arc<ClusterNode>,
    answers: &[(&str, Result<GreetResponse, Failure>)],
) -> Result<(), Failure> {
    let (own, expected) = (node.replication.node(), node.config.expected_nodes);
    let silent: Vec<&str> = answers.iter().filter(|(_, answer)| answer.is_err()).map(|(address, _)| *address).collect();
    let about_tls =
        answers.iter().find_map(|(_, answer)| answer.as_ref().err().filter(|failure| failure.message.contains("TLS")));
    let hint = about_tls.map(|failure| format!(": {}", failure.message)).unwrap_or_default();
    let waits = |why: String| Err(Failure::new(Reason::NotReady, why));
    if expected == 0 {
        return waits(format!(
            "none of the nodes that --join names belongs to a cluster ({} do not answer){hint}",
            silent.len()
        ));
    }
    if !silent.is_empty() {
        return waits(format!(
            "waits for {expected} nodes to create a cluster with; no answer from {}{hint}",
            silent.join(", ")
        ));
    }
    let mut nodes: BTreeMap<u64, Node> = BTreeMap::from([(own.node_id, own.clone())]);
    for (address, answer) in answers {
        let Ok(answer) = answer else { continue };
        let other = greeted(answer.from.clone().unwrap_or_default().node)?;
        if answer.expected_nodes != expected {
            let theirs = answer.expected_nodes;
            return waits(format!("node {} at {address} has --expect {theirs}, this one {expected}", other.node_id));
        }
        if let Some(known) = nodes.get(&other.node_id)
            && known.incarnation != other.incarnation
        {
            return waits(format!(
                "the nodes at {} and {address} both have --node-id {}",
                known.address, known.node_id
            ));
        }
        if let Some(known) =
            nodes.values().find(|known| known.address == other.address && known.node_id != other.node_id)
        {
            let (a, b) = (known.node_id, other.node_id);
            return waits(format!("nodes {a} and {b} both have --advertise {}", other.address));
        }
        nodes.insert(other.node_id, other);
    }
    let ids: Vec<u64> = nodes.keys().copied().collect();
    node.found_nodes.lock().clone_from(&ids);
    if nodes.len() != expected as usize {
        return waits(format!("--expect {expected}, but --join names {}, with this one", counted(nodes.len(), "node")));
    }
    // If the nodes did not all find the same set of nodes, they could create two clusters.
    for (address, answer) in answers {
        let theirs = answer.as_ref().map_or(&[][..], |answer| &answer.found_node_ids);
        if !theirs.is_empty() && theirs != ids {
            return waits(format!(
                "the node at {address} found nodes {theirs:?}, this one {ids:?}: --join must name the same"
            ));
        }
        if theirs.is_empty() {
            return waits(format!("waits until the node at {address} has found all others"));
        }
    }
    let greetings = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()?.from.as_ref());
    let level = greetings.map(|greeting| greeting.feature_level_max).fold(founding_level(node), u32::min);
    match nodes.keys().next() {
        Some(first) if *first == own.node_id => {
            founding::found(node, nodes.into_values().collect(), false, level).await
        }
        Some(first) => waits(format!("waits for node {first} to create the cluster")),
        None => Ok(()),
    }
}

/// Asks the nodes, one by one, to register this node. If all fail, a refusal takes precedence over a failure to connect.
async fn ask_to_join(node: &ClusterNode, addresses: impl Iterator<Item = &str>) -> Result<JoinResponse, Failure> {
    let mut why = Failure::new(Reason::NoLeader, "no other node is known");
    for address in addresses {
        let request = JoinRequest { from: Some(node.replication.greeting()) };
        match node.forwarder.join(address, request, COMMAND_BOUND).await {
            Ok(joined) => return Ok(joined),
            Err(failure) if why.reason != Reason::NodeConflict => why = failure,
            Err(_) => {}
        }
    }
    Err(why)
}

async fn joined_cluster(node: &Arc<ClusterNode>, joined: JoinResponse) -> Result<(), Failure> {
    let _one_at_a_time = node.joining.lock().await;
    if node.membership.get().is_some() {
        return Ok(());
    }
    let identity = identity::load(&*node.config.machine.disk, &node.config.data_dir)?.unwrap_or_default();
    let JoinResponse { cluster_id, shard_count } = joined;
    identity::store(
        &*node.config.machine.disk,
        &node.config.data_dir,
        &NodeIdentity { cluster_id: cluster_id.clone(), shard_count, ..identity },
    )?;
    // The catalog's leader then finds this node in the catalog and sends it entries, which starts its replica.
    node.belong(&cluster_id, shard_count);
    tracing::info!(cluster = cluster_id, "joined a cluster");
    Ok(())
}

/// Registers in the catalog that this node has started, and at which address. First greets the nodes of `--join`: if the addresses of all
/// nodes have changed, they have no other way to find each other.
async fn register(node: Arc<ClusterNode>) {
    let mut logged = String::new();
    loop {
        let greeting = || Some(node.replication.greeting());
        for address in &node.config.join {
            let request = GreetRequest { from: greeting(), expected_nodes: 0, founding: None };
            // Ignore the answer: the greeting only has to deliver this node's address.
            let _ = node.forwarder.greet(address, request, GREET_BOUND).await;
        }
        let own = node.replication.node();
        let members = node.members();
        let others: Vec<&Node> = members.values().filter(|member| member.node_id != own.node_id).collect();
        let known = others.iter().map(|other| other.address.clone());
        // Without the catalog, a node knows only the addresses that it was started with.
        let addresses: Vec<String> = known.chain(node.config.join.iter().cloned()).collect();
        let registered = match members.contains_key(&own.node_id) && others.is_empty() {
            true => node.register(own.clone()).await,
            false => ask_to_join(&node, addresses.iter().map(String::as_str)).await.map(|_| ()),
        };
        match registered {
            Ok(()) => return,
            Err(failure) if failure.reason == Reason::NodeConflict && failure.message != logged => {
                tracing::warn!(reason = failure.message, "another node does not register this one");
                logged = failure.message;
            }
            Err(failure) => tracing::debug!(%failure, "this start is not registered yet"),
        }
        tokio::time::sleep(RETRY_PAUSE * 10).await;
    }
}
