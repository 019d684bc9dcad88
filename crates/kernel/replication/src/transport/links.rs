//! The node's links to its peers. All shards share them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cirrus_platform::Connector;
use parking_lot::Mutex;

use crate::node::{Incarnation, Node};
use crate::snapshot::budget::TransferBudget;
use crate::transport::link::{PeerLink, Target};
use crate::transport::peers::Peers;

/// All outgoing links of a node.
pub(crate) struct Links {
    peers: Arc<Peers>,
    connector: Connector,
    open: Mutex<BTreeMap<(u64, Incarnation), Arc<PeerLink>>>,
    /// Replicas that have lost their data, as reported by their nodes.
    gone: Mutex<BTreeSet<Target>>,
    /// Whether `gone` has ever had an entry. Until then, a response need not take its lock.
    has_gone: AtomicBool,
    budget: Arc<TransferBudget>,
}

impl Links {
    pub(crate) fn new(peers: Arc<Peers>, connector: Connector) -> Self {
        Links {
            budget: Arc::default(),
            peers,
            connector,
            open: Mutex::default(),
            gone: Mutex::default(),
            has_gone: AtomicBool::new(false),
        }
    }

    pub(crate) fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    pub(crate) fn budget(&self) -> &Arc<TransferBudget> {
        &self.budget
    }

    /// Returns what opens this node's connections.
    pub(crate) fn connector(&self) -> &Connector {
        &self.connector
    }

    /// Returns the link to a node, which is opened on first use. A node that lost its data counts
    /// as a new peer.
    pub(crate) fn to(&self, node: &Node) -> Arc<PeerLink> {
        let open = || {
            Arc::new(PeerLink::open(
                self.peers.clone(),
                self.connector.clone(),
                node.clone(),
            ))
        };
        self.open
            .lock()
            .entry((node.node_id, node.incarnation))
            .or_insert_with(open)
            .clone()
    }

    /// Whether a link to the node is working. Returns false if none was ever opened.
    pub(crate) fn is_connected(&self, node_id: u64) -> bool {
        let open = self.open.lock();
        open.iter()
            .any(|((peer, _), link)| *peer == node_id && link.is_connected())
    }

    /// Returns the nodes with a working link.
    pub(crate) fn connected(&self) -> Vec<u64> {
        let open = self.open.lock();
        open.iter()
            .filter(|(_, link)| link.is_connected())
            .map(|((peer, _), _)| *peer)
            .collect()
    }

    /// Records that a replica has responded. If it counted as lost, for example because its disk
    /// was not mounted, it no longer does.
    pub(crate) fn set_answering(&self, replica: Target) {
        if self.has_gone.load(Ordering::Relaxed) {
            self.gone.lock().remove(&replica);
        }
    }

    /// Records that a replica lost its data.
    pub(crate) fn set_gone(&self, replica: Target) {
        self.has_gone.store(true, Ordering::Relaxed);
        let is_newly_lost = self.gone.lock().insert(replica);
        if is_newly_lost {
            tracing::warn!(
                shard = replica.shard_id,
                replica = replica.replica_id,
                "a replica on another node lost its data; the shard's leader sends a new copy \
                 automatically"
            );
        }
    }

    /// Whether the node lost the replica's data.
    pub(crate) fn is_gone(&self, replica: Target, node: &Node) -> bool {
        self.peers.is_replaced(node) || self.gone.lock().contains(&replica)
    }

    /// Closes every link.
    pub(crate) fn close(&self) {
        self.open.lock().clear();
    }
}
