//! Sends a request to each node of a cluster of which any part may be down.

use std::collections::BTreeMap;

use cirrus_client::v1::StatusResponse;
use cirrus_client::{Client, ClientError, Reason};
use futures::stream::{self, FuturesUnordered, StreamExt as _};

use crate::arguments::Global;
use crate::failure::CommandError;

/// How many nodes are asked at a time.
const CONCURRENCY: usize = 4;

/// The nodes to ask.
pub(super) struct Nodes {
    /// The address of a node that answers. It passes requests on, since the others' addresses may
    /// only work inside the cluster.
    contact: String,
    addresses: BTreeMap<u64, String>,
}

/// What the nodes have answered, by their ids.
pub(super) struct Answers<T> {
    pub(super) received: BTreeMap<u64, T>,
    pub(super) missing: BTreeMap<u64, ClientError>,
}

impl Nodes {
    /// Learns the nodes from the first endpoint that knows them.
    pub(super) async fn discover(global: &Global, client: &Client) -> Result<Nodes, CommandError> {
        let ask = async |endpoint: &String| {
            let status = client.admin().status_of(endpoint).await;
            (endpoint.clone(), status)
        };
        let mut answers = FuturesUnordered::new();
        for endpoint in &global.target()?.endpoints {
            answers.push(ask(endpoint));
        }

        let mut addresses = BTreeMap::new();
        let mut error =
            CommandError::local("no endpoint was given; set --endpoints or CIRRUS_ENDPOINTS");
        while let Some((endpoint, answer)) = answers.next().await {
            match answer {
                // A node that waits for its cluster knows only itself.
                Ok(status) if status.nodes.is_empty() => {
                    addresses.insert(status.answering_node_id, endpoint);
                }
                Ok(status) => return Ok(Nodes::listed_in(status, endpoint)),
                Err(cause) => error = cause.into(),
            }
        }

        let contact = addresses.values().next().cloned().ok_or(error)?;
        Ok(Nodes { contact, addresses })
    }

    fn listed_in(status: StatusResponse, contact: String) -> Nodes {
        let nodes = status.nodes.into_iter();
        let addresses = nodes.map(|node| (node.node_id, node.address)).collect();
        Nodes { contact, addresses }
    }

    pub(super) fn keep_only(&mut self, node_id: u64) -> Result<(), CommandError> {
        self.addresses.retain(|id, _| *id == node_id);
        if self.addresses.is_empty() {
            let message = format!(
                "--node: the cluster has no node {node_id}; `cirrus status` lists the nodes"
            );
            return Err(CommandError::local(message));
        }
        Ok(())
    }

    /// Calls `ask` with an address and an id for each node. Only fails if all nodes do.
    pub(super) async fn ask_each<T>(
        &self,
        ask: impl AsyncFn(&str, u64) -> Result<T, ClientError>,
    ) -> Result<Answers<T>, ClientError> {
        let ask = &ask;
        let mut outcomes = stream::iter(self.addresses.keys().copied())
            .map(|node_id| async move { (node_id, self.ask_one(node_id, ask).await) })
            .buffer_unordered(CONCURRENCY);

        let mut received = BTreeMap::new();
        let mut missing = BTreeMap::new();
        while let Some((node_id, outcome)) = outcomes.next().await {
            match outcome {
                Ok(answer) => {
                    received.insert(node_id, answer);
                }
                Err(error) => {
                    missing.insert(node_id, error);
                }
            }
        }

        if received.is_empty() {
            // A refusal says more than that some other node is down.
            let errors = std::mem::take(&mut missing).into_values();
            if let Some(error) = errors.min_by_key(|error| !is_refusal(error)) {
                return Err(error);
            }
        }
        Ok(Answers { received, missing })
    }

    async fn ask_one<T>(
        &self,
        node_id: u64,
        ask: &impl AsyncFn(&str, u64) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let address = &self.addresses[&node_id];
        let mut error = match ask(self.contact.as_str(), node_id).await {
            Err(error) if *address != self.contact => error,
            outcome => return outcome,
        };

        // The contact may be cut off from this node, or run an older version.
        match ask(address.as_str(), node_id).await {
            Ok(answer) => Ok(answer),
            Err(_) if is_refusal(&error) => Err(error),
            Err(direct) => {
                error.message = format!("{}; {}", error.message, direct.message);
                error.outcome_unknown |= direct.outcome_unknown;
                Err(error)
            }
        }
    }
}

fn is_refusal(error: &ClientError) -> bool {
    matches!(
        error.reason(),
        Some(Reason::InvalidField | Reason::PermissionDenied | Reason::Unauthenticated)
    )
}
