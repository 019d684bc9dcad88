//! Asks the nodes at some addresses who they are, and whether they belong to a cluster.

use std::collections::{BTreeMap, BTreeSet};

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{GreetRequest, GreetResponse};
use cirrus_replication::Node;
use cirrus_routing::PeerClient;

use super::registrar::{GREET_TIMEOUT, parse_node};
use crate::wording::conflict;

/// Stands for a number of nodes in a greeting that is not about `--expect`.
pub(super) const NO_EXPECTATION: u32 = 0;

/// The answer from each address.
pub(super) struct Discovery {
    probes: Vec<Probe>,
}

/// The outcome of greeting one address.
struct Probe {
    address: String,
    answer: Result<GreetResponse, Failure>,
}

impl Discovery {
    /// `expected_nodes` is what this node says about its `--expect`.
    pub(super) async fn ask(
        peers: &PeerClient,
        addresses: &[String],
        expected_nodes: u32,
    ) -> Discovery {
        let asked = addresses.iter().map(|address| async move {
            let request = GreetRequest {
                expected_nodes,
                ..GreetRequest::default()
            };
            let answer = peers.greet(address, request, GREET_TIMEOUT).await;
            Probe {
                address: address.clone(),
                answer,
            }
        });
        let probes = futures::future::join_all(asked).await;
        Discovery { probes }
    }

    /// Forgets all other addresses.
    pub(super) fn retain(&mut self, addresses: &[String]) {
        self.probes
            .retain(|probe| addresses.contains(&probe.address));
    }

    /// Returns each address at which a node has answered, with its answer.
    pub(super) fn answers(&self) -> impl Iterator<Item = (&str, &GreetResponse)> {
        self.probes.iter().filter_map(|probe| {
            let answer = probe.answer.as_ref().ok()?;
            Some((probe.address.as_str(), answer))
        })
    }

    /// Returns the addresses at which no node has answered.
    pub(super) fn silent(&self) -> Vec<&str> {
        self.probes
            .iter()
            .filter(|probe| probe.answer.is_err())
            .map(|probe| probe.address.as_str())
            .collect()
    }

    /// Returns the end of a message about silent nodes: the reason if that is TLS, and otherwise
    /// nothing.
    pub(super) fn tls_hint(&self) -> String {
        for probe in &self.probes {
            if let Err(failure) = &probe.answer
                && failure.message.contains("TLS")
            {
                return format!(": {}", failure.message);
            }
        }
        String::new()
    }

    /// Returns the addresses of the nodes that belong to a cluster.
    pub(super) fn members(&self) -> impl Iterator<Item = &str> {
        self.answers()
            .filter(|(_, answer)| cluster_of(answer).is_some())
            .map(|(address, _)| address)
    }

    /// Returns the addresses of the nodes that belong to a cluster with another id.
    pub(super) fn members_of_other_clusters(&self, cluster_id: &str) -> Vec<&str> {
        self.answers()
            .filter(|(_, answer)| cluster_of(answer).is_some_and(|other| other != cluster_id))
            .map(|(address, _)| address)
            .collect()
    }

    /// Returns the id of the nodes' cluster, if one of them has any. `encrypts` is this node's
    /// setting.
    ///
    /// # Errors
    /// NODE_CONFLICT if they and this node cannot be in one cluster.
    pub(super) fn cluster_id(&self, encrypts: bool) -> Result<Option<&str>, Failure> {
        let mut clusters = BTreeSet::new();
        for (address, answer) in self.answers() {
            if answer.encrypts != encrypts {
                return Err(conflict(format!(
                    "this node and the node at {address} disagree about encryption at rest; \
                     configure the section [encryption] on all nodes or on none"
                )));
            }
            if let Some(cluster_id) = cluster_of(answer) {
                clusters.insert(cluster_id);
            }
        }

        if clusters.len() > 1 {
            return Err(conflict(format!(
                "--join lists nodes of several clusters: {clusters:?}; list the nodes of only one \
                 cluster"
            )));
        }
        Ok(clusters.first().copied())
    }

    /// Returns the nodes that have answered, and this one, in the order of their ids.
    ///
    /// # Errors
    /// NODE_CONFLICT if two of them have the same id or address.
    pub(super) fn nodes(&self, local: &Node) -> Result<Vec<Node>, Failure> {
        let mut nodes = BTreeMap::from([(local.node_id, local.clone())]);
        for (address, answer) in self.answers() {
            let other = parse_node(answer.from.clone().unwrap_or_default().node)?;

            // The same node may answer at several addresses, and may be this one.
            if let Some(known) = nodes.get(&other.node_id)
                && known.incarnation != other.incarnation
            {
                return Err(conflict(format!(
                    "the nodes at {} and {address} both have --node-id {}; give each node a \
                     unique id",
                    known.address, known.node_id
                )));
            }
            for known in nodes.values() {
                if known.address == other.address && known.node_id != other.node_id {
                    return Err(conflict(format!(
                        "nodes {} and {} both have --advertise {}; give each node its own address",
                        known.node_id, other.node_id, other.address
                    )));
                }
            }
            nodes.insert(other.node_id, other);
        }
        Ok(nodes.into_values().collect())
    }

    /// Returns the highest feature level, up to `level_max`, that all nodes support.
    pub(super) fn feature_level(&self, level_max: u32) -> u32 {
        let greetings = self
            .answers()
            .filter_map(|(_, answer)| answer.from.as_ref());
        greetings
            .map(|greeting| greeting.feature_level_max)
            .fold(level_max, u32::min)
    }
}

fn cluster_of(answer: &GreetResponse) -> Option<&str> {
    let cluster_id = &answer.from.as_ref()?.cluster_id;
    (!cluster_id.is_empty()).then_some(cluster_id)
}
