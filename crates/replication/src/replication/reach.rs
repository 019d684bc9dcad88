//! Says which other nodes this one reaches, and how.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::Replication;
use crate::health::connectivity::Connectivity;
use crate::health::contacts::Way;
use crate::transport::channel::Windows;
use crate::transport::node_channels::NodeChannels;

impl Replication {
    /// Returns a new set of gRPC connections to the other nodes.
    pub fn channels(&self, windows: Windows) -> NodeChannels {
        NodeChannels::new(self.context.links.peers().clone(), self.context.links.connector().clone(), windows)
    }

    /// Returns the broken links between running nodes.
    pub fn connectivity(&self) -> Connectivity {
        self.context.links.peers().contacts().connectivity(Instant::now())
    }

    /// Returns the other nodes that any node has heard in the last seconds.
    pub fn running_nodes(&self) -> BTreeSet<u64> {
        self.context.links.peers().contacts().running(Instant::now())
    }

    /// Whether a node's link to this one works.
    pub fn is_called_by(&self, node_id: u64) -> bool {
        self.context.links.peers().contacts().is_called_by(node_id, Instant::now())
    }

    /// Whether it is worth calling a node: the link to it is open, or a third node passes calls on.
    pub fn can_call(&self, node_id: u64) -> bool {
        match self.context.links.peers().way_to(node_id) {
            Way::Through(_) => true,
            Way::Direct | Way::Unknown => self.is_connected(node_id),
            Way::Blocked => false,
        }
    }

    /// Whether a node has just answered this one, or a third node that passes calls on.
    pub fn is_answering(&self, node_id: u64) -> bool {
        matches!(self.context.links.peers().way_to(node_id), Way::Direct | Way::Through(_))
    }
}
