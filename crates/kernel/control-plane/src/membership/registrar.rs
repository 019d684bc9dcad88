//! The cluster's side of a node's start: checks who wants to join, and registers the node in the
//! catalog.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cirrus_diagnosis::second_cluster_risk;
use cirrus_platform::Disk;
use cirrus_platform::tcp::is_loopback;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, GreetRequest, GreetResponse, JoinRequest, JoinResponse, MemberNode, RegisterNode,
};
use cirrus_proto::{CATALOG_SHARD, Failure};
use cirrus_replication::{Node, knows_of_other_nodes};
use cirrus_routing::{MAY_FORWARD, RequestPath, ask_all};
use tokio::time::Instant;

use crate::identity;
use crate::status::survey::Surveyor;
use crate::wording::{conflict, named_shards};

/// The metadata field in which a failure names the node id that is already taken.
pub(super) const TAKEN_ID: &str = "taken_node_id";
/// The field that is set if the holder of the id has just answered. The node then gives up at once,
/// since that one has not ended.
pub(super) const HOLDER_ANSWERS: &str = "holder_answers";
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of an address, in bytes. A host name is at most 253 bytes long.
pub(crate) const ADDRESS_BYTES_MAX: usize = 300;
pub(super) const GREET_TIMEOUT: Duration = Duration::from_secs(1);

/// Admits other nodes to the cluster.
pub struct Registrar {
    path: RequestPath,
    surveyor: Arc<Surveyor>,
    /// Whether this node's command line creates a cluster whenever the data directory is empty.
    would_found_alone: bool,
}

impl Registrar {
    /// Creates the service that joining nodes talk to.
    pub fn new(path: &RequestPath, surveyor: &Arc<Surveyor>, would_found_alone: bool) -> Arc<Self> {
        Arc::new(Registrar {
            path: path.clone(),
            surveyor: surveyor.clone(),
            would_found_alone,
        })
    }

    /// Checks that the cluster may get a new node at this address. The error says what to do.
    ///
    /// A node that would found a cluster alone must stay alone. Otherwise, after a start without
    /// its disk, it would answer this cluster's clients from a second, empty cluster.
    pub(crate) fn check_may_grow(&self, new_address: &str) -> Result<(), String> {
        let local = self.path.replication.node();
        check_can_reach(new_address, local)?;
        if self.would_found_alone {
            return Err(format!(
                "no node can be added yet, because {}",
                second_cluster_risk(local.node_id)
            ));
        }
        Ok(())
    }

    /// Checks that a node that would found a cluster alone has not been started on the data of a
    /// larger cluster, for the reason that [`Self::check_may_grow`] gives.
    pub(super) fn check_may_resume(&self) -> Result<(), Failure> {
        if self.would_found_alone && !self.path.cluster.other_members().is_empty() {
            return Err(conflict(second_cluster_risk(self.path.cluster.node_id())));
        }
        Ok(())
    }

    /// Admits a node to the cluster, or stores a member's new address. A node that lost its data
    /// keeps its id, but counts as a new incarnation and gets new replicas.
    ///
    /// # Errors
    /// NODE_CONFLICT if the id is in use elsewhere, the node belongs to another cluster, or the
    /// two nodes cannot reach each other; those of a catalog command.
    pub async fn join(&self, request: JoinRequest) -> Result<JoinResponse, Failure> {
        let membership = self.path.cluster.require_info()?;
        let greeting = request.from.unwrap_or_default();
        let has_cluster = !greeting.cluster_id.is_empty();
        if has_cluster && greeting.cluster_id != membership.cluster_id {
            return Err(conflict(format!(
                "the node belongs to cluster {}, not to {}; correct --join, or start the node with \
                 an empty data directory",
                greeting.cluster_id, membership.cluster_id
            )));
        }

        let joining = parse_node(greeting.node.clone())?;
        let is_this_node = joining.node_id == self.path.cluster.node_id();
        if !is_this_node
            && !self
                .path
                .cluster
                .known_nodes()
                .contains_key(&joining.node_id)
        {
            self.check_may_grow(&joining.address).map_err(conflict)?;
        }
        self.path
            .replication
            .check_may_take_part(&joining, &greeting)?;
        self.check_registration(&joining).await?;

        let is_returning_peer = has_cluster && !is_this_node;
        if is_returning_peer {
            self.path.replication.admit(&greeting)?;
        }
        self.register(joining).await?;
        Ok(JoinResponse {
            cluster_id: membership.cluster_id.clone(),
            shard_count: membership.first_shard_count,
        })
    }

    /// Verifies a registration, since anybody may claim to be a node: greets the node at its stated
    /// address, and checks that no other running node has its id.
    ///
    /// # Errors
    /// NODE_CONFLICT.
    pub(crate) async fn check_registration(&self, joining: &Node) -> Result<(), Failure> {
        let holders = self.holders_of(joining.node_id);

        // The joining node may be this one, since the catalog's leader registers its own start
        // through another node.
        if joining != self.path.replication.node() {
            for holder in &holders {
                if holder != joining {
                    self.check_has_ended(holder, joining).await?;
                }
            }
        }
        self.check_answers_at_its_address(joining).await?;

        let has_lost_data = holders.iter().any(|holder| !has_same_data(holder, joining));
        if has_lost_data {
            self.check_data_may_be_given_up(joining.node_id).await?;
        }
        Ok(())
    }

    /// Returns the nodes that are known to use an id: this node, the one that is registered in the
    /// catalog, both or neither.
    fn holders_of(&self, node_id: u64) -> Vec<Node> {
        let mut holders = vec![self.path.replication.node().clone()];
        // Use the registered address. The latest known one may come from the joining node itself.
        if let Some(registered) = self.path.cluster.known_nodes().remove(&node_id) {
            holders.push(registered.node);
        }
        holders.retain(|holder| holder.node_id == node_id);
        holders
    }

    /// Checks that an earlier holder of the joining node's id no longer runs.
    async fn check_has_ended(&self, holder: &Node, joining: &Node) -> Result<(), Failure> {
        let id_is_taken = || {
            let text = format!(
                "node {} runs at {} already, so the node at {} needs another --node-id",
                holder.node_id, holder.address, joining.address
            );
            conflict(text).with(TAKEN_ID, holder.node_id)
        };
        if self.holder_answers(holder, joining).await {
            return Err(id_is_taken().with(HOLDER_ANSWERS, true));
        }

        // If the holder has the joining node's data, it is an earlier process of that node. Such a
        // process has ended, unless somebody has started a copy of the data.
        if has_same_data(holder, joining) {
            return Ok(());
        }

        // Also ask the other nodes, since the holder of the id may be running although this node
        // cannot reach it.
        if self.is_linked_anywhere(holder.node_id).await {
            return Err(id_is_taken());
        }
        Ok(())
    }

    /// Whether the holder of an id is this node, or answers at its address. The joining node does
    /// not count, since it may have the same address.
    async fn holder_answers(&self, holder: &Node, joining: &Node) -> bool {
        if holder.node_id == self.path.cluster.node_id() {
            return true;
        }
        let reached = self.greet_at(&holder.address).await;
        reached.is_ok_and(|reached| has_same_data(&reached, holder) && reached != *joining)
    }

    async fn check_answers_at_its_address(&self, joining: &Node) -> Result<(), Failure> {
        let id = joining.node_id;
        let address = &joining.address;
        match self.greet_at(address).await {
            Ok(reached) if reached == *joining => Ok(()),
            Ok(reached) => Err(conflict(format!(
                "node {id} advertises an address at which {reached} answers instead; check its \
                 --advertise"
            ))),
            Err(failure) => Err(conflict(format!(
                "node {id} is unreachable at its advertised address {address}; check --advertise \
                 and the firewall: {failure}"
            ))),
        }
    }

    /// Checks that every shard has a majority without a node's earlier data, before the node is
    /// admitted without that data. From then on, the earlier data is refused for good, although its
    /// disk may only have been unmounted.
    async fn check_data_may_be_given_up(&self, node_id: u64) -> Result<(), Failure> {
        let shard_ids = self
            .surveyor
            .shared_survey()
            .await
            .shards_that_need(node_id);
        if shard_ids.is_empty() {
            return Ok(());
        }
        let text = format!(
            "node {node_id} does not have its data, and without that data there is no quorum in \
             {}. Mount the node's disk and restart the node, or start the other nodes that are \
             down",
            named_shards(&shard_ids)
        );
        Err(conflict(text))
    }

    /// Greets the node at an address, and returns its identity.
    async fn greet_at(&self, address: &str) -> Result<Node, Failure> {
        let answer = self.ask_who(address).await?;
        parse_node(answer.from.unwrap_or_default().node)
    }

    async fn ask_who(&self, address: &str) -> Result<GreetResponse, Failure> {
        let request = GreetRequest::default();
        self.path.peers.greet(address, request, GREET_TIMEOUT).await
    }

    /// Whether any node of the cluster has a link to `node_id`.
    async fn is_linked_anywhere(&self, node_id: u64) -> bool {
        if self.path.replication.is_connected(node_id) {
            return true;
        }
        let mut others = self.path.cluster.other_members();
        others.remove(&node_id);
        let answers = ask_all(
            others,
            |node| async move { self.ask_who(&node.address).await },
        )
        .await;

        // A node that does not answer cannot confirm a link.
        let mut greetings = answers.responses.values();
        greetings.any(|answer| answer.linked_node_ids.contains(&node_id))
    }

    pub(super) async fn register(&self, node: Node) -> Result<(), Failure> {
        let command = Kind::RegisterNode(RegisterNode {
            node: Some(node.into()),
        });
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        self.path
            .router
            .command(CATALOG_SHARD, Command::own(command), deadline, MAY_FORWARD)
            .await?;
        Ok(())
    }
}

/// Predicts `Registrar::check_may_resume` without the catalog, from the file PEERS, which may be a
/// few seconds old. Changes nothing, so the release that has written the directory still opens it.
///
/// # Errors
/// NODE_CONFLICT if the file lists another node; those of [`crate::IdentityFile::open`].
pub fn check_may_start_alone(disk: &dyn Disk, data_dir: &Path) -> Result<(), Failure> {
    let Some(identity) = identity::load(disk, data_dir)? else {
        return Ok(());
    };
    let is_member = !identity.cluster_id.is_empty();
    if is_member && knows_of_other_nodes(disk, data_dir, identity.node_id) {
        return Err(conflict(second_cluster_risk(identity.node_id)));
    }
    Ok(())
}

/// Refuses a new node on another machine while a member advertises a loopback address. The new node
/// would get a vote, and would then look for that member on its own machine.
fn check_can_reach(new_address: &str, member: &Node) -> Result<(), String> {
    if !is_loopback(&member.address) || is_loopback(new_address) {
        return Ok(());
    }
    let id = member.node_id;
    let address = &member.address;
    Err(format!(
        "node {id} advertises {address}, which a node at {new_address} cannot reach. Restart node \
         {id} with --listen 0.0.0.0:PORT and --advertise HOST:PORT, where HOST names its machine. \
         The node keeps its data (docs/operations/growing.md)"
    ))
}

/// Whether two processes run as the same node, on the same data directory or a copy of it.
pub(super) fn has_same_data(one: &Node, other: &Node) -> bool {
    one.node_id == other.node_id && one.incarnation == other.incarnation
}

/// Checks and converts the identity that another node has sent.
pub(crate) fn parse_node(node: Option<MemberNode>) -> Result<Node, Failure> {
    let node = node.ok_or_else(|| Failure::invalid_internal_field("node", "is missing"))?;
    check_stated_address("address", &node.address)?;
    check_stated_address("http_address", &node.http_address)?;
    Node::try_from(node).map_err(|error| Failure::invalid_field("node", error.to_string()))
}

fn check_stated_address(field: &str, address: &str) -> Result<(), Failure> {
    let bytes = address.len();
    if bytes > ADDRESS_BYTES_MAX {
        let problem = format!(
            "the node advertises an address of {bytes} bytes, above the limit of \
             {ADDRESS_BYTES_MAX}; restart that node with a shorter host name"
        );
        return Err(Failure::invalid_field(field, problem));
    }
    if address.contains(char::is_control) {
        let problem = format!("{address:?} contains a control character");
        return Err(Failure::invalid_field(field, problem));
    }
    Ok(())
}
