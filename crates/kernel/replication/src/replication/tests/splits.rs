//! Tests the moments of a split at which a replica is behind the others.

use std::time::Duration;

use cirrus_proto::Reason;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, DropLeftovers, SplitShard};
use cirrus_proto::v1::SlotRange;
use openraft::storage::RaftLogReader as _;
use tokio::time::Instant;

use super::{BOUND, Cluster, Settings, TestNode, put, soon, until, value};
use crate::raft::log::LogStore;
use crate::raft::types::{AppendRequest, SnapshotMeta};
use crate::snapshot::source::{OwnState, SnapshotSource};
use crate::snapshot::transfer;
use crate::transport::link::Target;
use crate::{OwnedSnapshot, Shard};

/// Keys in the lower and in the upper half of the slots.
const STAYS: &str = "bar";
const MOVES: &str = "foo";

fn split() -> Command {
    Command::own(Kind::SplitShard(SplitShard {
        new_shard_id: 2,
        slots: Some(SlotRange::ALL),
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_answers_no_read_while_its_followers_run_the_new_shard_without_it() {
    let cluster = Cluster::start(3, Settings::default()).await;
    cluster.put(MOVES, "before").await;
    let leader = cluster.leader().unwrap();
    let parent = leader.shard();
    let delay = leader.replication.files.lock_replica(2).await;
    let submitted = parent.submit(split(), soon(), None).unwrap();
    let child = || {
        cluster
            .0
            .iter()
            .filter_map(|node| node.replication.shard(2))
            .find(|child| child.leads())
    };
    until("the new shard has a leader", || child().is_some()).await;
    child()
        .unwrap()
        .execute(put(MOVES, "after"), soon())
        .await
        .unwrap();

    assert_eq!(
        (value(&parent, MOVES).unwrap(), parent.own_slots()),
        ("before".into(), Ok(None))
    );
    parent
        .read_barrier(Instant::now() + Duration::from_millis(300))
        .await
        .unwrap_err();
    drop(delay);
    submitted.outcome().await.unwrap();
    cluster
        .on_leader("a read", async |shard| shard.read_barrier(soon()).await)
        .await;
    let refusal = cluster
        .leader()
        .unwrap()
        .shard()
        .execute(put(MOVES, "late"), soon())
        .await
        .unwrap_err();
    assert_eq!(
        (refusal.reason, refusal.shard_count_after_split()),
        (Reason::NoLeader, Some(2))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_drop_their_leftovers_at_different_times_have_equal_hashes() {
    let cluster = Cluster::start(3, Settings::default()).await;
    cluster.put(STAYS, "kept").await;
    cluster.put(MOVES, "moved").await;
    let [slow, fast] = [0, 1].map(|node| cluster.0[node].shard());
    until("the key has arrived", || value(&slow, MOVES).is_some()).await;
    let old_reader = OwnedSnapshot::of(slow.state());

    for command in [split(), Command::own(Kind::DropLeftovers(DropLeftovers {}))] {
        cluster
            .on_leader("a step of the split", async |shard| {
                shard.execute(command.clone(), soon()).await
            })
            .await;
    }
    let is_clean = |shard: &Shard| shard.state().cleaned_slots().is_some();
    until("a replica is clean", || is_clean(&fast)).await;
    assert_eq!(value(&fast, MOVES), None);
    assert_eq!(fast.stores_leftovers(), Ok(false));

    let index = fast.state().applied_log_id().unwrap().index;
    let slow_hash = slow.hash_state(index, BOUND, u64::MAX).await.unwrap();
    let fast_hash = fast.hash_state(index, BOUND, u64::MAX).await.unwrap();
    assert_eq!(slow_hash.hash, fast_hash.hash);
    assert_eq!(slow.stores_leftovers(), Ok(true));
    assert!(value(&slow, MOVES).is_some());

    drop(old_reader);
    until("the other replica is clean", || is_clean(&slow)).await;
    assert_eq!(value(&slow, STAYS).unwrap(), "kept");
    let child = cluster.0[0].replication.shard(2).unwrap();
    assert_eq!(value(&child, MOVES).unwrap(), "moved");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_does_not_skip_a_split_that_the_follower_has_acknowledged() {
    let cluster = Cluster::start(1, Settings::default()).await;
    let leader = &cluster.0[0];
    let follower = TestNode::start(2, Settings::default()).await;
    let source = leader.shard();
    source.add_learner(follower.member(), BOUND).await.unwrap();
    until("the learner has begun", || {
        follower.replication.shard(1).is_some()
    })
    .await;
    follower.gateway.close();
    until("the link is down", || {
        !leader.replication.is_connected(follower.id)
    })
    .await;
    cluster.put(MOVES, "kept").await;
    let index = source.execute(split(), soon()).await.unwrap().applied_index;
    cluster.put(STAYS, "later").await;
    let own = SnapshotSource::Own(OwnState {
        state: source.state().clone(),
        folder: leader.replication.files.snapshots_of(1),
    });
    let (meta, files) = own.clone().files(SnapshotMeta::default()).await.unwrap();
    let last_split = own.last_split().await.unwrap();

    // From here on, the test sends the leader's messages.
    source.stop().await;
    leader.replication.shard(2).unwrap().stop().await;
    follower.gateway.open();
    let mut log = LogStore::new(
        source.log().clone(),
        source.state().clone(),
        Default::default(),
        leader.replication.context.completions.clone(),
    );
    let vote = log.read_vote().await.unwrap().unwrap();
    let entries = log.try_get_log_entries(..=index).await.unwrap();
    let append = AppendRequest {
        vote,
        prev_log_id: None,
        entries,
        leader_commit: None,
    };
    assert!(
        follower
            .shard()
            .group()
            .append_entries(append)
            .await
            .unwrap()
            .is_ok()
    );
    let target = Target {
        shard_id: 1,
        replica_id: follower.shard().replica_id(),
    };
    let delivery = transfer::Delivery {
        links: source.links(),
        node: &follower.member(),
        target,
        vote,
        purpose: transfer::Purpose::CatchUp,
    };
    transfer::send(delivery, meta, last_split, files)
        .await
        .unwrap();

    assert_eq!(value(&follower.shard(), STAYS).unwrap(), "later");
    assert_eq!(
        value(&follower.replication.shard(2).unwrap(), MOVES).unwrap(),
        "kept"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_shard_that_failed_to_start_is_started_again() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let obstacle = node.replication.files.snapshots_of(2);
    std::fs::write(&obstacle, "no directory").unwrap();
    let failed = node.shard();
    failed.execute(split(), soon()).await.unwrap_err();
    std::fs::remove_file(obstacle).unwrap();
    until("the new shard has a leader", || {
        node.replication.shard(2).is_some_and(|child| child.leads())
    })
    .await;
    until(
        "a read that began before the restart notices the split",
        || failed.own_slots().unwrap().is_some(),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_stores_its_head_and_is_listed_in_the_history() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    shard.execute(put(STAYS, "value"), soon()).await.unwrap();
    shard.execute(split(), soon()).await.unwrap();

    let start = shard.first_position().await.unwrap();
    let entries = shard.read_log(start).await.unwrap().entries;
    let mut proposals = entries.into_iter().filter_map(|entry| entry.proposal);
    let split = proposals.find(|proposal| proposal.new_shard_head.is_some());
    let split = split.unwrap();
    assert_eq!((split.commands.len(), split.effects.len()), (1, 1));
}
