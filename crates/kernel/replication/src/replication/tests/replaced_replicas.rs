//! Tests replicas that replace earlier ones on the same node.

use std::time::Duration;

use cirrus_proto::{Failure, Reason};

use super::{BOUND, Cluster, Settings, TestNode, until};
use crate::replication::WantedReplica;
use crate::transport::link::Target;
use crate::transport::peers::OLDER_COPY;

const CHANGE_BOUND: Duration = Duration::from_secs(5);

/// Adds a replica on the node `without` and makes it a voter, in the same steps as the placement
/// task of `cirrus-control-plane`.
pub(super) async fn until_three_vote(cluster: &Cluster, without: &TestNode) {
    cluster
        .on_leader("three voters", async |shard| {
            let report = shard.report();
            if report.voters.contains(&without.id) && report.voters.len() == 3 {
                return Ok(());
            }
            if report.learners.contains(&without.id) {
                shard.promote(without.id, CHANGE_BOUND).await?;
            } else if report.lost_voters.contains(&without.id) {
                shard.add_learner(without.member(), CHANGE_BOUND).await?;
            }
            Err(Failure::internal(format!("not yet: {report:?}")))
        })
        .await;
}

/// A leader created the learner, but was deposed before it could commit the membership change.
#[tokio::test(flavor = "multi_thread")]
async fn a_learner_that_no_leader_knows_gives_way_to_the_next() {
    let cluster = Cluster::start(1, Settings::default()).await;
    let newcomer = TestNode::start(2, Settings::default()).await;
    let forgotten = WantedReplica(Target {
        shard_id: 1,
        replica_id: 1001,
    });
    newcomer.replication.begin_replica(forgotten).await.unwrap();
    cluster.put("key", "value").await;
    tokio::time::timeout(BOUND, cluster.add_voter(&newcomer))
        .await
        .unwrap();
    let cluster = Cluster(cluster.0.into_iter().chain([newcomer]).collect());
    cluster.until_all_have("key", "value").await;
    assert!(cluster.0[1].shard().replica_id() > 1001);
}

/// The new leader does not yet know that the voter has lost its data, but already sees the learner
/// on the same node.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_being_filled_outlives_a_change_of_leaders() {
    let cluster = Cluster::start(3, Settings::default()).await;
    cluster.put("key", "before").await;
    cluster.transfer_to(1).await;
    let loser = &cluster.0[2];
    let shard_id = loser.shard().id();
    let replica_id = loser.shard().replica_id();
    let shard = loser.shard();
    loser.replication.groups.set_lost(
        Target {
            shard_id,
            replica_id,
        },
        "as the test wants".to_owned(),
    );
    shard.stop().await;
    let state = shard.state().clone();
    drop(shard);
    until("everybody else let go of the state", || {
        std::sync::Arc::strong_count(&state) == 1
    })
    .await;
    drop(state);
    cluster
        .on_leader("a learner", async |shard| {
            match shard.report().lost_voters.contains(&3) {
                true => shard.add_learner(loser.member(), CHANGE_BOUND).await,
                false => Err(Failure::internal("the leader has not noticed")),
            }
        })
        .await;
    until("the learner has begun", || {
        loser.replication.shard(shard_id).is_some()
    })
    .await;

    loser.gateway.close();
    cluster.transfer_to(2).await;
    let leader = cluster.0[1].shard();
    assert!(!leader.report().has_idle_learners, "{:?}", leader.report());
    leader.remove_idle_learners(CHANGE_BOUND).await.unwrap();
    loser.gateway.open();
    until_three_vote(&cluster, loser).await;
    cluster.put("key", "after").await;
    cluster.until_all_have("key", "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_runs_on_an_older_copy_however_late_it_starts() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let state = node.shard().state().clone();
    let peers = node.replication.context.links.peers();
    peers.refused_by(2, Some(format!("node 1 {OLDER_COPY}")));
    until("its groups stop", || node.replication.shards().is_empty()).await;
    assert!(node.replication.start_shard(1).await.unwrap().is_none());
    let failure = node
        .replication
        .begin_replica(WantedReplica::founding(1, 0))
        .await
        .err()
        .unwrap();
    assert_eq!(failure.reason, Reason::NodeConflict);
    // This shard was still being opened when the node was refused.
    let late = node.replication.run_shard(1, state).await.unwrap();
    assert!(node.replication.shards().is_empty());
    assert!(!late.leads());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_has_stopped_does_not_lead() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    until("the replica leads", || shard.leads()).await;

    shard.stop().await;

    assert!(!shard.leads());
}
