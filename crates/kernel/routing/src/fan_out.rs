//! Puts one question to several nodes at once.

use std::collections::BTreeMap;

use cirrus_proto::Failure;
use futures::future::join_all;

/// What the nodes have answered, by their ids. Each node that was asked is in one of the maps.
#[derive(Default)]
pub struct Answers<T> {
    /// The answers that have arrived.
    pub responses: BTreeMap<u64, T>,
    /// Why the other nodes have given none.
    pub failures: BTreeMap<u64, Failure>,
}

impl<T> Answers<T> {
    pub(crate) fn insert(&mut self, node_id: u64, outcome: Result<T, Failure>) {
        match outcome {
            Ok(response) => {
                self.responses.insert(node_id, response);
            }
            Err(failure) => {
                tracing::debug!(node = node_id, %failure, "gives no answer");
                self.failures.insert(node_id, failure);
            }
        }
    }
}

/// Asks these nodes at once. Waits for all of them, so `ask` must have a time limit.
pub async fn ask_all<N, T, F: Future<Output = Result<T, Failure>>>(
    nodes: BTreeMap<u64, N>,
    ask: impl Fn(N) -> F,
) -> Answers<T> {
    let node_ids: Vec<u64> = nodes.keys().copied().collect();
    let questions: Vec<F> = nodes.into_values().map(ask).collect();
    let outcomes = join_all(questions).await;

    let mut answers = Answers {
        responses: BTreeMap::new(),
        failures: BTreeMap::new(),
    };
    for (node_id, outcome) in node_ids.into_iter().zip(outcomes) {
        answers.insert(node_id, outcome);
    }
    answers
}
