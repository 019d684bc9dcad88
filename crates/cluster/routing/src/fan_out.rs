//! Puts one question to several nodes at once.

use std::collections::BTreeMap;

use cirrus_proto::Failure;
use cirrus_replication::Node;
use futures::future::join_all;

/// What the nodes have answered, by their ids.
pub(crate) struct Answers<T> {
    pub(crate) responses: BTreeMap<u64, T>,
    pub(crate) failures: BTreeMap<u64, Failure>,
}

/// Waits for all nodes, so `ask` must have a time limit.
pub(crate) async fn ask_all<T, F: Future<Output = Result<T, Failure>>>(
    nodes: BTreeMap<u64, Node>,
    ask: impl Fn(Node) -> F,
) -> Answers<T> {
    let node_ids: Vec<u64> = nodes.keys().copied().collect();
    let questions: Vec<F> = nodes.into_values().map(ask).collect();
    let outcomes = join_all(questions).await;

    let mut responses = BTreeMap::new();
    let mut failures = BTreeMap::new();
    for (node_id, outcome) in node_ids.into_iter().zip(outcomes) {
        match outcome {
            Ok(response) => {
                responses.insert(node_id, response);
            }
            Err(failure) => {
                tracing::debug!(node = node_id, %failure, "gives no answer");
                failures.insert(node_id, failure);
            }
        }
    }
    Answers {
        responses,
        failures,
    }
}
