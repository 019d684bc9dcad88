//! Tests elections that begin because the leader's process seems to have ended.

use std::time::Duration;

use cirrus_proto::feature_level;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use tokio::time::Instant;

use super::{BOUND, Cluster, Settings, until};
use crate::convert::vote_to_pb;
use crate::link::Target;

/// Starts three nodes, led by the first, in which no timeout starts an election.
async fn without_timeouts() -> Cluster {
    let cluster = Cluster::start(3, Settings::default()).await;
    cluster.transfer_to(1).await;
    for node in &cluster.0 {
        node.shard().group().runtime_config().elect(false);
        node.replication.raise_feature_level(feature_level::LAYOUT);
        until("all links are up", || node.replication.linked_nodes().len() == 2).await;
    }
    cluster.put("key", "value").await;
    cluster.until_all_have("key", "value").await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_process_has_ended_is_replaced_without_a_timeout() {
    let cluster = without_timeouts().await;
    let (leader, followers) = cluster.0.split_first().unwrap();
    let term = leader.shard().term();
    leader.shard().stop().await;
    leader.gateway.close();
    until("a follower has won its pre-vote", || followers.iter().any(|node| node.shard().term() > term)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_false_alarm_a_vote_still_waits_for_the_end_of_the_lease() {
    let cluster = without_timeouts().await;
    let [_, voter, candidate] = &cluster.0[..] else { panic!("three nodes") };
    let shard = voter.shard();
    let old = shard.group().server_metrics().borrow_watched().vote;
    shard.group().handle_transfer_leader(TransferLeaderRequest::new(old, 0, None)).await.unwrap().unwrap();
    let link = candidate.shard().links().to(&voter.member());
    let ask = |body| link.ask(Target { shard_id: shard.id(), replica_id: shard.replica_id() }, body, BOUND);

    let renewed = Instant::now();
    ask(Body::Heartbeat(pb::AppendRequest { vote: Some(vote_to_pb(&old)), ..Default::default() })).await.unwrap();
    let vote = Some(pb::Vote { term: shard.term() + 1, replica_id: candidate.shard().replica_id(), committed: false });
    let answer =
        ask(Body::Vote(pb::VoteRequest { vote, last_log_id: shard.log().state().last, ..Default::default() })).await;
    assert!(matches!(answer, Ok(Body::VoteResponse(pb::VoteResponse { granted: true, .. }))), "{answer:?}");
    assert!(renewed.elapsed() >= Duration::from_millis(150));
}
