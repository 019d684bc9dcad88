//! The cluster's side of a node's start: answers greetings, checks who wants to join, and registers the node in the catalog.

use std::sync::Arc;
use std::time::Duration;

use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, GreetRequest, GreetResponse, JoinRequest, JoinResponse, RegisterNode};
use cirrus_proto::v1::Cause;
use cirrus_proto::{Failure, Reason, ShardMap};
use cirrus_replication::Node;
use tokio::time::Instant;

use super::founding;
use crate::node::ClusterNode;
use crate::planning::named_shards;

/// The metadata field in which a failure names the node id that is already taken.
pub(super) const TAKEN_ID: &str = "taken_node_id";
/// The field that is set if the holder of the id has just answered. The node then gives up at once, since that one has not ended.
pub(super) const HOLDER_ANSWERS: &str = "holder_answers";
pub(super) const COMMAND_BOUND: Duration = Duration::from_secs(5);
/// Maximum length of an address, in bytes. A host name is at most 253 bytes long.
pub(crate) const ADDRESS_BYTES_MAX: usize = 300;
pub(super) const GREET_BOUND: Duration = Duration::from_secs(1);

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
            encrypts: self.config.security.encryption.is_some(),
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
            let answers = holder.node_id == self.config.node_id
                || self
                    .greet_at(&holder.address)
                    .await
                    .is_ok_and(|reached| is(&reached, holder) && reached != *joining);
            if answers || !is(holder, joining) && self.is_linked_anywhere(holder.node_id).await {
                let text = format!(
                    "node {} runs at {} already, so the node at {} needs another --node-id",
                    holder.node_id, holder.address, joining.address
                );
                let failure = Failure::new(Reason::NodeConflict, text).with(TAKEN_ID, holder.node_id);
                return Err(if answers { failure.with(HOLDER_ANSWERS, true) } else { failure });
            }
        }
        let (id, address) = (joining.node_id, &joining.address);
        let has_other_data = |holder: &Node| holder.node_id == id && !is(holder, joining);
        match self.greet_at(address).await {
            Ok(reached) if reached == *joining && holders.iter().any(has_other_data) => {
                self.check_data_may_be_given_up(id).await
            }
            Ok(reached) if reached == *joining => Ok(()),
            Ok(reached) => conflict(format!(
                "{reached} answers at the address that node {id} gives as its own: check its --advertise"
            )),
            Err(failure) => {
                conflict(format!("node {id} is not reached at {address}, which it gives as its address: {failure}"))
            }
        }
    }

    /// Checks that every shard can do without a node's earlier data, which is refused for good once the node is admitted without it. Its
    /// disk may only be unmounted.
    async fn check_data_may_be_given_up(&self, node_id: u64) -> Result<(), Failure> {
        let shard_ids = self.shared_survey().await.shards_that_need(node_id);
        if shard_ids.is_empty() {
            return Ok(());
        }
        let text = format!(
            "node {node_id} does not have its data, and without it there is no majority in {}. Mount its disk and restart it, or start \
             the other nodes that are down",
            named_shards(&shard_ids)
        );
        Err(Failure::new(Reason::NodeConflict, text))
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
            Some(Kind::RequireCatalog(_) | Kind::Load(_)) => return Ok(()),
            Some(
                Kind::CreateCluster(_)
                | Kind::SweepExpired(_)
                | Kind::SplitShard(_)
                | Kind::SweepLeftovers(_)
                | Kind::SweepPages(_)
                | Kind::NoteArchive(_),
            ) => {
                return Err(Failure::invalid_field("command", "is proposed by a shard's own leader only"));
            }
            Some(Kind::ReplaceRecord(_) | Kind::ChangeBackups(_)) => true,
            _ => cirrus_engine::cause(command) == Cause::Definition,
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

    pub(super) async fn register(&self, node: Node) -> Result<(), Failure> {
        let command = Kind::RegisterNode(RegisterNode { node: Some(node.into()) });
        let deadline = Instant::now() + COMMAND_BOUND;
        self.command(CATALOG_SHARD, Command::own(command), deadline, true).await.map(drop)
    }

    /// Records that the node belongs to this cluster.
    pub(crate) fn belong(&self, cluster_id: &str, shard_count: u32) {
        self.replication.set_cluster(cluster_id);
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

pub(super) fn greeted(node: Option<cirrus_proto::internal::v1::MemberNode>) -> Result<Node, Failure> {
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
