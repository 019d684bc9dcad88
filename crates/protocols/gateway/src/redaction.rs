//! Keeps the nodes' addresses from end users. They need none, since every node forwards requests.
//!
//! Only fields are removed here. The messages of the failures that end users can get must name
//! nodes by their ids.

use cirrus_proto::Failure;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{NodeStatus, PipelineResponse, ShardStatus, StatusResponse};
use cirrus_routing::Routed;
use futures::TryStreamExt as _;

use crate::operations::Operation;
use crate::streams::Messages;

/// The key of the leader's address in a failure's metadata.
const LEADER: &str = "leader";

/// Removes the leader's address from the outcome of an operation.
pub(crate) fn outcome<O: Operation>(
    outcome: Result<Routed<O::Response>, Failure>,
) -> Result<Routed<O::Response>, Failure> {
    let mut routed = outcome.map_err(without_leader)?;
    routed.leader_address = None;
    Ok(routed.map(O::redact))
}

/// Removes it from the failure with which a stream ends.
pub(crate) fn stream<M: 'static>(messages: Messages<M>) -> Messages<M> {
    Box::pin(messages.map_err(without_leader))
}

/// Removes it from the failures of a pipeline's requests.
pub(crate) fn pipeline(answers: Messages<PipelineResponse>) -> Messages<PipelineResponse> {
    Box::pin(answers.map_ok(|mut answer| {
        if let Some(Response::Failure(failure)) = &mut answer.response {
            failure.metadata.remove(LEADER);
        }
        answer
    }))
}

fn without_leader(mut failure: Failure) -> Failure {
    failure.metadata.remove(LEADER);
    failure
}

/// Reduces a status to the cluster's outline. It lists what stays, so that a new field is hidden.
pub(crate) fn status(status: StatusResponse) -> StatusResponse {
    let nodes = status.nodes.into_iter().map(|node| NodeStatus {
        node_id: node.node_id,
        reachable: node.reachable,
        state: node.state,
        ..NodeStatus::default()
    });
    let shards = status.shards.into_iter().map(|shard| ShardStatus {
        shard_id: shard.shard_id,
        slots: shard.slots,
        leader_node_id: shard.leader_node_id,
        term: shard.term,
        voters: shard.voters,
        learners: shard.learners,
        role: shard.role,
        ..ShardStatus::default()
    });
    let not_ready = if status.not_ready.is_empty() {
        ""
    } else {
        "only operators see the reason"
    };

    StatusResponse {
        cluster_id: status.cluster_id,
        answering_node_id: status.answering_node_id,
        feature_level: status.feature_level,
        version: status.version,
        nodes: nodes.collect(),
        shards: shards.collect(),
        not_ready: not_ready.to_owned(),
        ..StatusResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::Reason;
    use cirrus_proto::v1::{GetRequest, GetResponse};

    use super::*;

    #[test]
    fn neither_an_answer_nor_a_refusal_keeps_the_leaders_address() {
        let mut forwarded = Routed::anywhere(GetResponse::default());
        forwarded.leader_address = Some("b:1".to_owned());
        let answer = outcome::<GetRequest>(Ok(forwarded));
        assert!(answer.is_ok_and(|routed| routed.leader_address.is_none()));

        let redirect = Failure::new(Reason::NotLeader, "not here").with("leader", "b:1");
        let refusal = outcome::<GetRequest>(Err(redirect));
        assert!(refusal.is_err_and(|failure| failure.metadata.is_empty()));
    }
}
