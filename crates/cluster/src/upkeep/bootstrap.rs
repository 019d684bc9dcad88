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

use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, GreetRequest, GreetResponse, JoinRequest, JoinResponse, NodeIdentity, RegisterNode,
};
use cirrus_proto::{Failure, Reason, ShardMap, counted, feature_level};
use cirrus_replication::Node;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::{founding, identity};
use crate::node::ClusterNode;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a node keeps trying to join while its id seems to be in use. The id may belong to an earlier process of this node: after that
/// process was killed, the cluster may need a few seconds to notice.
const REFUSED_MAX: Duration = Duration::from_secs(20);
/// The metadata field in which a failure names the node id that is already taken.
const TAKEN_ID: &str = "taken_node_id";
const COMMAND_BOUND: Duration = Duration::from_secs(5);
/// Maximum length of an address, in bytes. A host name is at most 253 bytes long.
pub(crate) const ADDRESS_BYTES_MAX: usize = 300;
const GREET_BOUND: Duration = Duration::from_secs(1);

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
            if refused_since.is_some_and(|since| since.elapsed() > REFUSED_MAX) {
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
    feature_level::MAX - u32::from(node.config.preserve_downgrade)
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
    let waits = |why: String| Err(Failure::new(Reason::NotReady, why));
    if expected == 0 {
        return waits(format!(
            "none of the nodes that --join names belongs to a cluster ({} do not answer)",
            silent.len()
        ));
    }
    if !silent.is_empty() {
        return waits(format!(
            "waits for {expected} nodes to create a cluster with; no answer from {}",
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

fn greeted(node: Option<cirrus_proto::internal::v1::MemberNode>) -> Result<Node, Failure> {
    let node = node.ok_or_else(|| Failure::invalid_field("node", "is missing"))?;
    for (field, address) in [("address", &node.address), ("http_address", &node.http_address)] {
        if address.len() > ADDRESS_BYTES_MAX {
            return Err(Failure::invalid_field(
                field,
                format!("has {} bytes, the limit is {ADDRESS_BYTES_MAX}", address.len()),
            ));
        }
        if address.contains(char::is_control) {
            return Err(Failure::invalid_field(field, format!("{address:?} contains a control character")));
        }
    }
    Node::try_from(node).map_err(|error| Failure::invalid_field("node", error.to_string()))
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

impl ClusterNode {
    /// Answers another node's greeting with this node's identity, and stores the caller's address. If the caller is creating a cluster that
    /// includes this node, this node takes part in creating it.
    ///
    /// # Errors
    /// NODE_CONFLICT if the two nodes cannot belong to the same cluster.
    pub async fn greet(self: &Arc<Self>, request: GreetRequest) -> Result<GreetResponse, Failure> {
        if let Some(founding) = request.founding {
            if self.config.expected_nodes as usize != founding.nodes.len() && self.membership.get().is_none() {
                let text = format!("node {} waits for no such cluster", self.config.node_id);
                return Err(Failure::new(Reason::NodeConflict, text));
            }
            founding::adopt(self, founding).await?;
        } else if let Some(greeting) = request.from
            // The greeting may come from this node itself, since its `--join` may contain its own address.
            && greeting.node.as_ref().is_some_and(|node| node.node_id != self.config.node_id)
            && self.membership.get().is_some_and(|membership| membership.cluster_id == greeting.cluster_id)
        {
            // Only log a refusal, and answer anyway. A greeting just reports an address; nodes check each other's identity when they open
            // links.
            if let Err(failure) = self.replication.admit(&greeting) {
                tracing::warn!(why = failure.message, "a node greets this one and is refused");
            }
        }
        Ok(GreetResponse {
            from: Some(self.replication.greeting()),
            expected_nodes: self.config.expected_nodes,
            found_node_ids: self.found_nodes.lock().clone(),
            linked_node_ids: self.replication.linked_nodes(),
        })
    }

    /// Admits a node to the cluster, or stores a member's new address. A node that lost its data keeps its id, but counts as a new
    /// incarnation and gets new replicas.
    ///
    /// # Errors
    /// NODE_CONFLICT if the id is in use elsewhere, the node belongs to another cluster, or it does not answer at its stated address; those
    /// of a catalog command.
    pub async fn join(&self, request: JoinRequest) -> Result<JoinResponse, Failure> {
        let membership = self.member_of()?;
        let greeting = request.from.unwrap_or_default();
        let conflict = |text: String| Err(Failure::new(Reason::NodeConflict, text));
        if !greeting.cluster_id.is_empty() && greeting.cluster_id != membership.cluster_id {
            return conflict(format!(
                "the node belongs to cluster {}, not to {}",
                greeting.cluster_id, membership.cluster_id
            ));
        }
        let joining = greeted(greeting.node.clone())?;
        self.check_is_open()?;
        self.replication.check_may_take_part(&joining, &greeting)?;
        self.check_registration(&joining).await?;
        if !greeting.cluster_id.is_empty() && joining.node_id != self.config.node_id {
            self.replication.admit(&greeting)?;
        }
        self.register(joining).await?;
        Ok(JoinResponse { cluster_id: membership.cluster_id.clone(), shard_count: membership.first_shard_count })
    }

    /// Verifies a registration, since anybody may claim to be a node: greets the node at its stated address, and checks that no other
    /// running node has its id.
    ///
    /// # Errors
    /// NODE_CONFLICT.
    pub async fn check_registration(&self, joining: &Node) -> Result<(), Failure> {
        let conflict = |text: String| Err(Failure::new(Reason::NodeConflict, text));
        let is = |one: &Node, other: &Node| (one.node_id, one.incarnation) == (other.node_id, other.incarnation);
        let mut holders = vec![self.replication.node().clone()];
        // Use the registered address. The latest known one may come from the joining node itself.
        holders.extend(self.known_nodes().remove(&joining.node_id).map(|known| known.node));
        // The joining node may be this one, since the catalog's leader registers its own start through another node.
        let is_own = joining == self.replication.node();
        let has_the_id = |holder: &&Node| !is_own && holder.node_id == joining.node_id && *holder != joining;
        for holder in holders.iter().filter(has_the_id) {
            // Also ask the other nodes, since the holder of the id may be running although this node cannot reach it. If the holder has the
            // joining node's data, it is an earlier process of that node. Such a process has ended, unless somebody has started a copy of
            // the data.
            let lives = holder.node_id == self.config.node_id
                || (!is(holder, joining) && self.is_linked_anywhere(holder.node_id).await)
                || self
                    .greet_at(&holder.address)
                    .await
                    .is_ok_and(|reached| is(&reached, holder) && reached != *joining);
            if lives {
                let text = format!(
                    "node {} runs at {} already, so the node at {} needs another --node-id",
                    holder.node_id, holder.address, joining.address
                );
                return Err(Failure::new(Reason::NodeConflict, text).with(TAKEN_ID, holder.node_id));
            }
        }
        let (id, address) = (joining.node_id, &joining.address);
        match self.greet_at(address).await {
            Ok(reached) if reached == *joining => Ok(()),
            Ok(reached) => conflict(format!(
                "{reached} answers at the address that node {id} gives as its own: check its --advertise"
            )),
            Err(failure) => {
                conflict(format!("node {id} is not reached at {address}, which it gives as its address: {failure}"))
            }
        }
    }

    /// Checks that another node may send this command. Some commands are only for the catalog, some only for data shards, and some may only
    /// be proposed by the shard's own leader.
    ///
    /// # Errors
    /// INVALID_FIELD; those of [`ClusterNode::check_registration`].
    pub async fn check_forwarded(&self, shard_id: u32, command: &Command) -> Result<(), Failure> {
        let is_catalogs = match &command.kind {
            Some(Kind::RegisterNode(request)) => {
                self.check_registration(&greeted(request.node.clone())?).await?;
                true
            }
            Some(Kind::ChangeLayout(change)) => self.check_forwarded_change(change).map(|()| true)?,
            Some(Kind::RequireCatalog(_)) => return Ok(()),
            Some(Kind::CreateCluster(_) | Kind::SweepExpired(_) | Kind::SplitShard(_) | Kind::SweepLeftovers(_)) => {
                return Err(Failure::invalid_field("command", "is proposed by a shard's own leader only"));
            }
            Some(
                Kind::UploadLibrary(_)
                | Kind::DeleteLibrary(_)
                | Kind::ActivateLibrary(_)
                | Kind::RollbackLibrary(_)
                | Kind::SetLibraryLimits(_)
                | Kind::ScheduleProcedure(_)
                | Kind::DeleteSchedule(_)
                | Kind::SqlPutSchema(_)
                | Kind::SqlPutSphivedbSettings(_),
            ) => true,
            _ => false,
        };
        match is_catalogs == (shard_id == CATALOG_SHARD) {
            true => Ok(()),
            false => Err(Failure::invalid_field("shard_id", format!("shard {shard_id} takes no such command"))),
        }
    }

    /// Greets the node at an address, and returns its identity.
    async fn greet_at(&self, address: &str) -> Result<Node, Failure> {
        greeted(self.ask_who(address).await?.from.unwrap_or_default().node)
    }

    async fn ask_who(&self, address: &str) -> Result<GreetResponse, Failure> {
        let request = GreetRequest { from: Some(self.replication.greeting()), expected_nodes: 0, founding: None };
        self.forwarder.greet(address, request, GREET_BOUND).await
    }

    /// Whether any node of the cluster has a link to `node_id`.
    async fn is_linked_anywhere(&self, node_id: u64) -> bool {
        if self.replication.is_connected(node_id) {
            return true;
        }
        let own_id = self.config.node_id;
        let others = self.members().into_values().filter(|node| node.node_id != own_id && node.node_id != node_id);
        let asked = others.map(|node| async move {
            let answer = self.ask_who(&node.address).await;
            // A node that does not answer cannot confirm a link.
            answer.is_ok_and(|answer| answer.linked_node_ids.contains(&node_id))
        });
        futures::future::join_all(asked).await.contains(&true)
    }

    async fn register(&self, node: Node) -> Result<(), Failure> {
        let command = Kind::RegisterNode(RegisterNode { node: Some(node.into()) });
        let deadline = Instant::now() + COMMAND_BOUND;
        self.command(CATALOG_SHARD, Command { kind: Some(command) }, deadline, true).await.map(drop)
    }

    /// Records that the node belongs to this cluster.
    pub(crate) fn belong(&self, cluster_id: &str, shard_count: u32) {
        self.replication.set_cluster(cluster_id);
        self.forwarder.set_cluster(cluster_id);
        self.evaluators.follow_catalog(&self.replication, shard_count);
        // A node never changes its cluster, so if this fails, the same values have already been set.
        let (cluster_id, shard_map) = (cluster_id.to_owned(), Arc::new(ShardMap::even(shard_count)).into());
        let _ = self.membership.set(crate::node::Membership {
            cluster_id,
            first_shard_count: shard_count,
            shard_map,
            since: Instant::now(),
        });
    }
}
