//! Tests elections that begin because the leader's process seems to have ended, and what a former
//! leader keeps.

use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use tokio::time::Instant;

use super::{BOUND, Cluster, Settings, put, soon, until};
use crate::raft::convert::vote_to_pb;
use crate::shard::Shard;
use crate::transport::link::Target;

/// Starts three nodes, led by the first, in which no timeout starts an election.
async fn without_timeouts() -> Cluster {
    let mut settings = Settings::default();
    // A group that wakes from its sleep would switch its elections on again.
    settings.timing.idle_heartbeats = u32::MAX;
    let cluster = Cluster::start(3, settings).await;
    cluster.transfer_to(1).await;
    for node in &cluster.0 {
        node.shard().group().runtime_config().elect(false);
        until("all links are up", || {
            node.replication.linked_nodes().len() == 2
        })
        .await;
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
    until("a follower has won its pre-vote", || {
        followers.iter().any(|node| node.shard().term() > term)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_waits_idly_for_a_successor_that_only_pings_have_named() {
    let cluster = without_timeouts().await;
    let [leader, successor, other] = &cluster.0[..] else {
        panic!("three nodes")
    };
    let shard = leader.shard();
    let successor = successor.shard();
    successor.stop().await;
    other.shard().stop().await;
    until("the successor's claim has arrived", || {
        successor
            .links()
            .peers()
            .leaders()
            .set_own(shard.id(), Some(shard.term() + 1));
        shard.successor() == Some(2)
    })
    .await;

    // The hand-over is all that this thread runs.
    let bound = Duration::from_secs(1);
    let cpu_before = threads::cpu_time();
    leader.replication.hand_over(bound, |_, _| Some(2)).await;
    let cpu = threads::cpu_time() - cpu_before;

    assert!(shard.believes_to_lead());
    assert!(cpu < bound / 10, "waiting took {cpu:?} of processor time");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_shard_is_handed_back_to_a_stopping_node() {
    let cluster = without_timeouts().await;
    let stopping = &cluster.0[0].replication;
    stopping.hand_over(BOUND, |_, _| Some(2)).await;

    until("the next leader knows that the node is stopping", || {
        cluster.0[1].replication.unfit_to_lead().contains(&1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_follower_names_no_leader_that_it_has_not_heard_from() {
    let mut cluster = without_timeouts().await;
    let follower = cluster.0.pop().unwrap();
    for node in &cluster.0 {
        node.shard().stop().await;
    }

    let follower = follower.crash_and_restart().await;
    let mut views = follower.shard().leader();
    let settled = views
        .wait_for(|view| view.leader.is_some() || view.is_overdue)
        .await
        .unwrap();
    assert_eq!(settled.leader, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_is_recovered_however_long_its_election_timeout_is() {
    let mut cluster = without_timeouts().await;
    let mut survivor = cluster.0.pop().unwrap();
    for node in &cluster.0 {
        node.shard().stop().await;
    }
    survivor.settings.timing.election_max_ms = 1800;
    let survivor = survivor.crash_and_restart().await;

    let shard = survivor.shard();
    let shard_id = shard.id();
    let replica_id = shard.replica_id();
    until("the group reports its members", || {
        shard.survivor().membership.unwrap().nodes.len() == 3
    })
    .await;
    let mut members = shard.survivor().membership.unwrap();
    drop(shard);
    members.nodes.retain(|id, _| *id == replica_id);
    members.configurations = vec![pb::VoterSet {
        replica_ids: vec![replica_id],
    }];

    let recovery = survivor.replication.force_members(shard_id, members);
    recovery.await.unwrap();
    survivor.until_it_leads().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sleeping_follower_starts_no_election_and_waking_undoes_no_resignation() {
    let cluster = Cluster::start(3, Settings::default()).await;
    cluster.transfer_to(1).await;
    let resigned = cluster.0[1].shard();
    let other = cluster.0[2].shard();
    let may_elect = |shard: &Shard| shard.group().runtime_config().is_elect_enabled();

    resigned.resign();
    until("both followers sleep without elections", || {
        resigned.is_asleep() && other.is_asleep() && !may_elect(&other)
    })
    .await;

    // Without the leader's shared heartbeats, both followers wake.
    cluster.0[0].shard().stop().await;
    until("both followers have woken", || {
        !resigned.is_asleep() && may_elect(&other)
    })
    .await;
    assert!(!may_elect(&resigned));
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_false_alarm_a_vote_still_waits_for_the_end_of_the_lease() {
    let cluster = without_timeouts().await;
    let [_, voter, candidate] = &cluster.0[..] else {
        panic!("three nodes")
    };
    let shard = voter.shard();
    let old = shard.group().server_metrics().borrow_watched().vote;
    shard
        .group()
        .handle_transfer_leader(TransferLeaderRequest::new(old, 0, None))
        .await
        .unwrap()
        .unwrap();
    let link = candidate.shard().links().to(&voter.member());
    let ask = |body| {
        link.ask(
            Target {
                shard_id: shard.id(),
                replica_id: shard.replica_id(),
            },
            body,
            BOUND,
        )
    };

    let renewed = Instant::now();
    ask(Body::Heartbeat(pb::AppendRequest {
        vote: Some(vote_to_pb(&old)),
        ..Default::default()
    }))
    .await
    .unwrap();
    let vote = Some(pb::Vote {
        term: shard.term() + 1,
        replica_id: candidate.shard().replica_id(),
        committed: false,
    });
    let answer = ask(Body::Vote(pb::VoteRequest {
        vote,
        last_log_id: shard.log().state().last,
        ..Default::default()
    }))
    .await;
    assert!(
        matches!(
            answer,
            Ok(Body::VoteResponse(pb::VoteResponse { granted: true, .. }))
        ),
        "{answer:?}"
    );
    assert!(renewed.elapsed() >= Duration::from_millis(150));
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_false_alarm_a_follower_that_hears_its_leader_refuses_pre_votes() {
    let cluster = without_timeouts().await;
    let [leader, voter, candidate] = &cluster.0[..] else {
        panic!("three nodes")
    };
    let shard = voter.shard();
    let old = shard.group().server_metrics().borrow_watched().vote;
    shard
        .group()
        .handle_transfer_leader(TransferLeaderRequest::new(old, 0, None))
        .await
        .unwrap()
        .unwrap();
    let link = candidate.shard().links().to(&voter.member());
    let vote = Some(pb::Vote {
        term: shard.term() + 1,
        replica_id: candidate.shard().replica_id(),
        committed: false,
    });
    // On a busy machine, a heartbeat may come too late for one attempt.
    let deadline = soon();
    loop {
        leader.shard().sleep().stay_awake();
        let request = pb::VoteRequest {
            vote,
            last_log_id: shard.log().state().last,
            pre_vote: true,
            leader_transfer: false,
        };
        let target = Target {
            shard_id: shard.id(),
            replica_id: shard.replica_id(),
        };
        let answer = link.ask(target, Body::Vote(request), BOUND).await;
        if matches!(
            answer,
            Ok(Body::VoteResponse(pb::VoteResponse { granted: false, .. }))
        ) {
            return;
        }
        assert!(Instant::now() < deadline, "{answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_answers_do_not_extend_the_lease() {
    let cluster = without_timeouts().await;
    let leader = cluster.0[0].shard();
    let followers = &cluster.0[1..];
    let index = leader.report().last_log_index + 1;
    followers
        .iter()
        .for_each(|node| node.gateway.hold_answers(true));
    let submitted = leader.submit(put("key", "later"), soon(), None).unwrap();
    until("the entry has arrived", || {
        followers
            .iter()
            .all(|node| node.shard().report().last_log_index >= index)
    })
    .await;
    followers
        .iter()
        .for_each(|node| node.gateway.hold_requests(true));
    tokio::time::sleep(Duration::from_millis(200)).await;

    // The followers may now vote for another leader. The first answer causes a commit notice, which
    // the second one seems to confirm.
    followers[0].gateway.hold_answers(false);
    submitted.outcome().await.unwrap();
    followers[1].gateway.hold_answers(false);
    until("both have answered", || {
        leader.report().matched.get(&followers[1].id) >= Some(&index)
    })
    .await;
    leader
        .lease_barrier(Instant::now() + Duration::from_millis(300))
        .await
        .unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_leader_drops_its_evaluator_and_can_lead_again() {
    let cluster = without_timeouts().await;
    // Each of the node's evaluators holds one reference.
    let references = || Arc::strong_count(&cluster.0[0].evaluations);
    let while_leading = references();
    for node in &cluster.0 {
        node.shard().group().runtime_config().elect(true);
    }

    cluster.transfer_to(2).await;
    until("the evaluator is dropped", || references() < while_leading).await;

    cluster.transfer_to(1).await;
    cluster.put("key", "again").await;
    cluster.until_all_have("key", "again").await;
}
