//! Tells the transport what the cluster knows about other nodes, and says which of them this node
//! reaches, and how.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cirrus_proto::feature_level::ClusterLevel;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

use super::Replication;
use crate::health::connectivity::Connectivity;
use crate::health::contacts::Reachability;
use crate::node::{Incarnation, Node};
use crate::raft::election_pace::ElectionPace;
use crate::transport::channel::Windows;
use crate::transport::node_channels::NodeChannels;

impl Replication {
    /// Checks a node that greets this one, and stores its stated address.
    ///
    /// # Errors
    /// NODE_CONFLICT if this node refuses the other.
    pub fn admit(&self, greeting: &pb::Greeting) -> Result<(), Failure> {
        let admitted = self.peers().admit(greeting);
        admitted
            .map(drop)
            .map_err(|why| Failure::new(Reason::NodeConflict, why))
    }

    /// Opens the link to a node if there is none. Returns whether the link is working.
    pub fn connect(&self, node: &Node) -> bool {
        self.context.links.to(node).is_connected()
    }

    /// Returns this node's greeting to others.
    pub fn greeting(&self) -> pb::Greeting {
        self.peers().greeting()
    }

    /// Sets the node's cluster. Before this call, the node has no links.
    pub fn set_cluster(&self, cluster_id: &str) {
        self.peers().set_cluster(cluster_id);
    }

    /// Stores a node's entry from the catalog, and the node's earlier incarnations, whose data was
    /// lost.
    pub fn learn_node(&self, node: Node, replaced: Vec<Incarnation>) {
        self.peers().learn(node, replaced);
    }

    /// Refuses a node from now on, because it was removed from the cluster. If it is this node, all
    /// groups stop.
    pub fn exclude_node(&self, node_id: u64) {
        self.peers().remove(node_id);
    }

    /// Checks that a node was not removed, and that its program supports the cluster's feature
    /// level.
    ///
    /// # Errors
    /// NODE_CONFLICT.
    pub fn check_may_take_part(&self, node: &Node, greeting: &pb::Greeting) -> Result<(), Failure> {
        let checked = self.peers().check_may_take_part(node, greeting);
        checked.map_err(|why| Failure::new(Reason::NodeConflict, why))
    }

    /// Returns the feature level at which this node works.
    pub fn feature_level(&self) -> ClusterLevel {
        self.peers().feature_level()
    }

    /// Switches on the behaviour of a feature level. The data directory must already record that
    /// level.
    pub fn raise_feature_level(&self, level: u32) {
        self.peers().raise_feature_level(level);
    }

    /// Limits the rate at which this node copies data to other nodes' new replicas.
    pub fn set_transfer_rate(&self, bytes_per_second: u64) {
        self.context.links.budget().set_rate(bytes_per_second);
    }

    /// Returns the highest term in which another node claims to lead the shard, and that node.
    pub fn reported_leader(&self, shard_id: u32) -> Option<(u64, Node)> {
        self.peers().leaders().of(shard_id)
    }

    /// Whether the shard seems to have no leader on another node: none has reported leading it for
    /// longer than an election takes. Always false on a new node, which may have waited long for
    /// its cluster, and has had no time to get such reports.
    pub fn is_long_unclaimed(&self, shard_id: u32) -> bool {
        let leaders = self.peers().leaders();
        // Without any claim, count from the start of this node.
        let unclaimed_since = leaders.last_claimed(shard_id).unwrap_or(self.opened);
        let pace = ElectionPace::of_cluster(&self.context.log, self.peers());
        let unclaimed_max = self.config.timing.silence_limits().leaderless_max(pace);
        let is_new_node = self.feature_level() == ClusterLevel::Unknown;
        !is_new_node && unclaimed_since.elapsed() > unclaimed_max
    }

    /// Returns how long the last ping to a running node took.
    pub fn round_trip(&self, node_id: u64) -> Option<Duration> {
        self.peers().round_trip(node_id)
    }

    /// Returns a node's address at the latest start that this node knows about.
    pub fn latest_address(&self, node: &Node) -> String {
        self.peers().addresses(node).swap_remove(0)
    }

    /// Returns the reasons why other nodes refuse this one, by the ids of these nodes.
    pub fn refusals(&self) -> BTreeMap<u64, String> {
        self.peers().refusals()
    }

    /// Names a node of another cluster that has recently greeted this one.
    pub fn foreigner(&self) -> Option<String> {
        self.peers().foreigner()
    }

    /// Returns the reason if the node must not take part in any group: it runs on an older copy of
    /// its data, or was removed.
    pub fn outdated(&self) -> Option<String> {
        self.peers().outdated()
    }

    /// Whether the link to a peer is working.
    pub fn is_connected(&self, peer: u64) -> bool {
        self.context.links.is_connected(peer)
    }

    /// Returns the nodes with a working link.
    pub fn linked_nodes(&self) -> Vec<u64> {
        self.context.links.connected()
    }

    /// Gives a shard that has just been split off the time for an election, before it counts as
    /// leaderless.
    pub fn expect_leader(&self, shard_id: u32) {
        self.peers().leaders().expect(shard_id);
    }

    /// Returns a new set of gRPC connections to the other nodes.
    pub fn channels(&self, windows: Windows) -> NodeChannels {
        NodeChannels::new(
            self.peers().clone(),
            self.context.links.connector().clone(),
            windows,
        )
    }

    /// Returns the broken links between running nodes.
    pub fn connectivity(&self) -> Connectivity {
        self.peers().contacts().connectivity(Instant::now())
    }

    /// Returns the other nodes that any node has heard in the last seconds.
    pub fn running_nodes(&self) -> BTreeSet<u64> {
        self.peers().contacts().running(Instant::now())
    }

    /// Whether a node's link to this one works.
    pub fn is_called_by(&self, node_id: u64) -> bool {
        self.peers()
            .contacts()
            .is_called_by(node_id, Instant::now())
    }

    /// Whether it is worth calling a node: the link to it is open, or a third node passes calls on.
    pub fn can_call(&self, node_id: u64) -> bool {
        match self.peers().reachability_of(node_id) {
            Reachability::Through(_) => true,
            Reachability::Direct | Reachability::Unknown => self.is_connected(node_id),
            Reachability::Blocked => false,
        }
    }

    /// Whether a node has just answered this one, or a third node that passes calls on.
    pub fn is_answering(&self, node_id: u64) -> bool {
        matches!(
            self.peers().reachability_of(node_id),
            Reachability::Direct | Reachability::Through(_)
        )
    }
}
