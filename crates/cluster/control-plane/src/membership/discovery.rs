//! Asks the nodes at some addresses who they are, and whether they belong to a cluster.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::internal::v1::{GreetRequest, GreetResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Node;
use cirrus_routing::PeerClient;

use super::registrar::{GREET_TIMEOUT, greeted};

/// The answer from each address.
pub(super) struct Discovery(Vec<(String, Result<GreetResponse, Failure>)>);

impl Discovery {
    pub(super) async fn ask(
        peers: &PeerClient,
        addresses: &[String],
        request: GreetRequest,
    ) -> Discovery {
        let asked = addresses.iter().map(|address| {
            let request = request.clone();
            async move {
                (
                    address.clone(),
                    peers.greet(address, request, GREET_TIMEOUT).await,
                )
            }
        });
        Discovery(futures::future::join_all(asked).await)
    }

    /// Forgets all other addresses.
    pub(super) fn retain(&mut self, addresses: &[String]) {
        self.0.retain(|(address, _)| addresses.contains(address));
    }

    pub(super) fn answers(&self) -> impl Iterator<Item = (&str, &GreetResponse)> {
        self.0
            .iter()
            .filter_map(|(address, answer)| Some((address.as_str(), answer.as_ref().ok()?)))
    }

    pub(super) fn silent(&self) -> Vec<&str> {
        self.0
            .iter()
            .filter(|(_, answer)| answer.is_err())
            .map(|(address, _)| address.as_str())
            .collect()
    }

    /// Returns the end of a message about silent nodes: the reason if that is TLS, and otherwise
    /// nothing.
    pub(super) fn tls_hint(&self) -> String {
        let mut failures = self
            .0
            .iter()
            .filter_map(|(_, answer)| answer.as_ref().err());
        let about_tls = failures.find(|failure| failure.message.contains("TLS"));
        about_tls
            .map(|failure| format!(": {}", failure.message))
            .unwrap_or_default()
    }

    /// Returns the addresses of the nodes that belong to a cluster.
    pub(super) fn members(&self) -> impl Iterator<Item = &str> {
        self.answers()
            .filter(|(_, answer)| cluster_of(answer).is_some())
            .map(|(address, _)| address)
    }

    /// Returns the id of the nodes' cluster, if one of them has any. `encrypts` is this node's
    /// setting.
    ///
    /// # Errors
    /// NODE_CONFLICT if they and this node cannot be in one cluster.
    pub(super) fn cluster_id(&self, encrypts: bool) -> Result<Option<&str>, Failure> {
        let conflict = |text: String| Err(Failure::new(Reason::NodeConflict, text));
        if let Some((address, _)) = self
            .answers()
            .find(|(_, answer)| answer.encrypts != encrypts)
        {
            return conflict(format!(
                "only one of this node and the node at {address} has the section [encryption]: \
                 all nodes need it, or none"
            ));
        }
        let clusters: BTreeSet<&str> = self
            .answers()
            .filter_map(|(_, answer)| cluster_of(answer))
            .collect();
        match clusters.len() {
            0 | 1 => Ok(clusters.first().copied()),
            _ => conflict(format!(
                "--join names nodes of several clusters: {clusters:?}"
            )),
        }
    }

    /// Returns the nodes that have answered, and this one, in the order of their ids.
    ///
    /// # Errors
    /// NODE_CONFLICT if two of them have the same id or address.
    pub(super) fn nodes(&self, own: &Node) -> Result<Vec<Node>, Failure> {
        let conflict = |text: String| Err(Failure::new(Reason::NodeConflict, text));
        let mut nodes = BTreeMap::from([(own.node_id, own.clone())]);
        for (address, answer) in self.answers() {
            let other = greeted(answer.from.clone().unwrap_or_default().node)?;
            if let Some(known) = nodes.get(&other.node_id)
                && known.incarnation != other.incarnation
            {
                return conflict(format!(
                    "the nodes at {} and {address} both have --node-id {}",
                    known.address, known.node_id
                ));
            }
            if let Some(known) = nodes
                .values()
                .find(|known| known.address == other.address && known.node_id != other.node_id)
            {
                let a = known.node_id;
                let b = other.node_id;
                return conflict(format!(
                    "nodes {a} and {b} both have --advertise {}",
                    other.address
                ));
            }
            nodes.insert(other.node_id, other);
        }
        Ok(nodes.into_values().collect())
    }

    /// Returns the highest feature level, up to `own`, that all nodes support.
    pub(super) fn feature_level(&self, own: u32) -> u32 {
        let greetings = self
            .answers()
            .filter_map(|(_, answer)| answer.from.as_ref());
        greetings
            .map(|greeting| greeting.feature_level_max)
            .fold(own, u32::min)
    }
}

fn cluster_of(answer: &GreetResponse) -> Option<&str> {
    let cluster_id = &answer.from.as_ref()?.cluster_id;
    (!cluster_id.is_empty()).then_some(cluster_id)
}
