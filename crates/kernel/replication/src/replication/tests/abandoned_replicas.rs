//! Tests followers that need a snapshot, and have no room for it beside their old state.

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::storage::{RaftLogReader as _, Snapshot};

use super::replaced_replicas::until_three_vote;
use super::*;
use crate::raft::log::LogStore;
use crate::raft::types::{AppendRequest, SnapshotMeta};
use crate::snapshot::followers::NO_ROOM_DELAY;
use crate::snapshot::source::{OwnState, SnapshotSource};
use crate::snapshot::transfer;
use crate::transport::link::Target;

const RESERVE: u64 = 512 << 20;
const OLD_BYTES: u64 = 900_000;
const MISSED_BYTES: u64 = 300_000;

/// Returns text that no compression shrinks much.
fn noise(bytes: u64) -> String {
    let word = |nth: u64| crc32c::crc32c(&(bytes + nth).to_le_bytes()).to_le_bytes();
    let random_bytes = (0..bytes / 4).flat_map(word);
    random_bytes.map(|byte| char::from(byte >> 1)).collect()
}

/// Starts three nodes with some data. Node 1 leads.
async fn filled(settings: Settings) -> Cluster {
    let cluster = Cluster::start(3, settings).await;
    cluster.transfer_to(1).await;
    cluster.put("old", &noise(OLD_BYTES)).await;
    cluster.put("key", "before").await;
    cluster.until_all_have("key", "before").await;
    cluster
}

/// Cuts node 3 off, and lets the shard grow without it.
async fn grow_without_third(cluster: &Cluster) {
    cluster.0[2].gateway.close();
    until("the links are down", || {
        let others = &cluster.0[..2];
        others.iter().all(|node| !node.replication.is_connected(3))
    })
    .await;
    cluster.put("missed", &noise(MISSED_BYTES)).await;
}

/// Sets a node's free space, and makes the node notice.
fn set_free_bytes(node: &TestNode, bytes: u64) {
    node.settings.free_bytes.lock().insert(node.id, bytes);
    node.replication.context.links.peers().space().look();
}

/// Leaves a node the room for a somewhat larger state, but not for two.
fn fill_disk(node: &TestNode) {
    let state = node.shard().state().clone();
    state.flush().unwrap();
    set_free_bytes(node, RESERVE + state.statistics().disk_bytes * 3 / 4);
}

/// Returns three nodes, of which the third has just abandoned its replica.
async fn abandoned() -> Cluster {
    let cluster = filled(Settings::default().with_short_log()).await;
    grow_without_third(&cluster).await;
    let missed_index = cluster.put("key", "after").await.applied_index;
    let deadline = soon();
    while cluster.0[..2]
        .iter()
        .any(|node| node.purged_upto() < Some(missed_index))
    {
        assert!(Instant::now() < deadline, "the logs are not purged");
        cluster.put("other", "value").await;
    }

    let third = &cluster.0[2];
    fill_disk(third);
    until_connected(third, &cluster.0[..2]).await;
    third.gateway.open();
    until_abandoned(third).await;
    cluster
}

async fn until_connected(node: &TestNode, others: &[TestNode]) {
    for other in others {
        until("the link is up", || {
            node.replication.connect(&other.member())
        })
        .await;
    }
}

async fn until_abandoned(node: &TestNode) {
    until("the replica is abandoned", || {
        node.replication.lost_replicas().contains_key(&1)
    })
    .await;
}

/// Lets the leader add a learner in place of node 3's replica, and waits until it has begun.
async fn begin_replacement(cluster: &Cluster) {
    let third = &cluster.0[2];
    cluster
        .on_leader("add a learner", async |shard| {
            if !shard.report().lost_voters.contains(&3) {
                return Err(Failure::internal("the leader has not noticed"));
            }
            shard.add_learner(third.member(), BOUND).await
        })
        .await;
    until("the learner has begun", || {
        third.replication.shard(1).is_some()
    })
    .await;
}

async fn restart_third(cluster: &mut Cluster) {
    let third = cluster.0.remove(2).crash_and_restart().await;
    cluster.0.push(third);
}

/// Sends the leader's current state to node 3, which must refuse it for lack of room.
async fn offer_snapshot(cluster: &Cluster) {
    let leader = &cluster.0[0];
    let third = &cluster.0[2];
    let source = leader.shard();
    let vote = source.group().server_metrics().borrow_watched().vote;
    let delivery = transfer::Delivery {
        links: source.links(),
        node: &third.member(),
        target: Target {
            shard_id: 1,
            replica_id: third.shard().replica_id(),
        },
        vote,
        purpose: transfer::Purpose::CatchUp,
    };
    let own = SnapshotSource::Own(OwnState {
        state: source.state().clone(),
        folder: leader.replication.files.snapshots_of(1),
    });
    let sent = transfer::send_from(delivery, own, SnapshotMeta::default()).await;
    let problem = sent.unwrap_err();
    assert!(problem.contains("no room"), "{problem}");
}

/// Stops the replicas on nodes 1 and 2, so that node 3 only gets what the test sends.
async fn silence_others(cluster: &Cluster) {
    for node in &cluster.0[..2] {
        for shard in node.replication.shards().values() {
            shard.stop().await;
        }
    }
    until_connected(&cluster.0[2], &cluster.0[..2]).await;
    cluster.0[2].gateway.open();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_without_room_for_two_states_is_replaced_even_if_it_crashes_meanwhile() {
    let mut cluster = abandoned().await;
    let old_id = cluster.0[2].replication.context.log.replica_id(1);

    // Until a leader has replaced it, the replica keeps its data.
    set_free_bytes(&cluster.0[2], RESERVE);
    restart_third(&mut cluster).await;
    assert_eq!(cluster.0[2].shard().replica_id(), old_id);
    assert_eq!(value(&cluster.0[2].shard(), "key").unwrap(), "before");
    fill_disk(&cluster.0[2]);
    until_connected(&cluster.0[2], &cluster.0[..2]).await;
    until_abandoned(&cluster.0[2]).await;

    // The replica that has no data has another id, and no vote.
    begin_replacement(&cluster).await;
    restart_third(&mut cluster).await;
    assert!(cluster.0[2].shard().replica_id() > old_id);
    assert_eq!(value(&cluster.0[2].shard(), "key"), None);
    assert!(!cluster.0[2].shard().is_established());

    // On a real disk, the deletion of the old state frees this space.
    set_free_bytes(&cluster.0[2], RESERVE + 2 * OLD_BYTES);
    cluster.until_all_have("key", "after").await;
    until_three_vote(&cluster, &cluster.0[2]).await;
    cluster.until_all_have("old", &noise(OLD_BYTES)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_replica_returns_with_a_restart_if_the_shard_needs_it() {
    let mut cluster = abandoned().await;
    cluster.0[1].shard().stop().await;
    set_free_bytes(&cluster.0[2], 2 * RESERVE);
    restart_third(&mut cluster).await;

    cluster.put("last", "value").await;
    assert_eq!(value(&cluster.0[2].shard(), "key").unwrap(), "after");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_that_is_applied_again_does_not_fail_because_its_child_is_abandoned() {
    let cluster = abandoned().await;
    let replication = &cluster.0[2].replication;

    // This is all that a parent does for a child that the log has recorded.
    assert!(replication.start_shard(1).await.unwrap().is_none());
    assert!(replication.lost_replicas().contains_key(&1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_pauses_after_its_snapshot_was_refused_for_lack_of_room() {
    let cluster = filled(Settings::default()).await;
    let leader = &cluster.0[0];
    let third = &cluster.0[2];
    set_free_bytes(third, RESERVE);

    let source = leader.shard();
    let vote = source.group().server_metrics().borrow_watched().vote;
    let member = third.member();
    let target = Target {
        shard_id: 1,
        replica_id: third.shard().replica_id(),
    };
    let snapshot = Snapshot {
        meta: SnapshotMeta::default(),
        snapshot: SnapshotSource::Own(OwnState {
            state: source.state().clone(),
            folder: leader.replication.files.snapshots_of(1),
        }),
    };

    let began = Instant::now();
    let followers = source.followers();
    let sending = followers.send_snapshot(target, &member, source.links(), vote, snapshot);
    let problem = sending.await.unwrap_err().to_string();
    assert!(problem.contains(transfer::NO_ROOM), "{problem}");
    assert!(began.elapsed() >= NO_ROOM_DELAY);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_not_abandoned_while_another_voter_is_down() {
    let cluster = filled(Settings::default()).await;
    let third = &cluster.0[2];
    grow_without_third(&cluster).await;
    fill_disk(third);
    silence_others(&cluster).await;

    cluster.0[1].gateway.close();
    until("the link is down", || !third.replication.is_connected(2)).await;
    offer_snapshot(&cluster).await;
    assert!(third.replication.lost_replicas().is_empty());

    cluster.0[1].gateway.open();
    until_connected(third, &cluster.0[..2]).await;
    offer_snapshot(&cluster).await;
    assert!(third.replication.lost_replicas().contains_key(&1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_has_caught_up_is_not_abandoned_for_a_late_snapshot() {
    let cluster = filled(Settings::default()).await;
    let third = &cluster.0[2];
    fill_disk(third);
    silence_others(&cluster).await;

    offer_snapshot(&cluster).await;
    assert!(third.replication.lost_replicas().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_applies_an_acknowledged_split_before_it_is_abandoned() {
    let cluster = filled(Settings::default()).await;
    let leader = &cluster.0[0];
    let third = &cluster.0[2];
    let source = leader.shard();
    grow_without_third(&cluster).await;
    let split = Command::own(Kind::SplitShard(pb::SplitShard {
        new_shard_id: 2,
        slots: Some(cirrus_proto::v1::SlotRange::ALL),
    }));
    let split_index = source.execute(split, soon()).await.unwrap().applied_index;
    source.execute(put("bar", "later"), soon()).await.unwrap();
    until("the split is applied", || {
        cluster.0[1].replication.shard(2).is_some()
    })
    .await;
    fill_disk(third);
    silence_others(&cluster).await;

    // Node 3 gets the entry of the split, but does not learn that it is committed.
    let mut log = LogStore::new(
        source.log().clone(),
        source.state().clone(),
        Default::default(),
        leader.replication.context.completions.clone(),
    );
    let append = AppendRequest {
        vote: log.read_vote().await.unwrap().unwrap(),
        prev_log_id: None,
        entries: log.try_get_log_entries(..=split_index).await.unwrap(),
        leader_commit: None,
    };
    let appended = third.shard().group().append_entries(append).await;
    assert!(appended.unwrap().is_ok());
    offer_snapshot(&cluster).await;

    assert!(third.replication.lost_replicas().contains_key(&1));
    let child = third.replication.shard(2).unwrap();
    assert_eq!(value(&child, "key").unwrap(), "before");
}
