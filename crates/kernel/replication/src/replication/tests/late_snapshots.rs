//! Tests snapshots that arrive after the entries which they should replace.

use openraft::storage::RaftLogReader as _;

use super::{BOUND, Cluster, Settings, TestNode, until, value};
use crate::raft::log::LogStore;
use crate::raft::types::{AppendRequest, SnapshotMeta};
use crate::snapshot::source::{OwnState, SnapshotSource};
use crate::snapshot::transfer;
use crate::transport::link::Target;

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_applies_the_entries_after_a_snapshot_that_arrives_late() {
    let mut cluster = Cluster::start(1, Settings::default()).await;
    cluster
        .0
        .push(TestNode::start(2, Settings::default()).await);
    let [leader, follower] = &cluster.0[..] else {
        panic!("two nodes")
    };
    leader
        .shard()
        .add_learner(follower.member(), BOUND)
        .await
        .unwrap();
    cluster.put("key", "first").await;
    cluster.until_all_have("key", "first").await;
    let source = leader.shard();
    let replica = follower.shard();

    follower.gateway.close();
    until("the link is down", || {
        !leader.replication.is_connected(follower.id)
    })
    .await;
    cluster.put("key", "in the snapshot").await;
    let own = OwnState {
        state: source.state().clone(),
        folder: leader.replication.files.snapshots_of(source.id()),
    };
    let (meta, files) = SnapshotSource::Own(own)
        .files(SnapshotMeta::default())
        .await
        .unwrap();
    cluster.put("key", "after the snapshot").await;

    // From here on, the test sends the leader's messages.
    source.stop().await;
    follower.gateway.open();
    let completions = leader.replication.context.completions.clone();
    let mut log = LogStore::new(
        source.log().clone(),
        source.state().clone(),
        Default::default(),
        completions,
    );
    let vote = log.read_vote().await.unwrap().unwrap();
    let entries = log.try_get_log_entries(..).await.unwrap();
    let last = entries.last().map(|entry| entry.log_id);
    let target = Target {
        shard_id: replica.id(),
        replica_id: replica.replica_id(),
    };
    let send_snapshot = async || {
        let delivery = transfer::Delivery {
            links: source.links(),
            node: &follower.member(),
            target,
            vote,
            purpose: transfer::Purpose::CatchUp,
        };
        transfer::send(delivery, meta.clone(), None, files.clone()).await
    };

    let append = AppendRequest {
        vote,
        prev_log_id: None,
        entries,
        leader_commit: None,
    };
    assert!(
        replica
            .group()
            .append_entries(append)
            .await
            .unwrap()
            .is_ok()
    );
    assert_eq!(send_snapshot().await, Ok(vote));
    let heartbeat = AppendRequest {
        vote,
        prev_log_id: last,
        entries: Vec::new(),
        leader_commit: last,
    };
    assert!(
        replica
            .group()
            .append_entries(heartbeat)
            .await
            .unwrap()
            .is_ok()
    );
    until("the last entry is applied", || {
        value(&replica, "key").unwrap() == "after the snapshot"
    })
    .await;

    assert_eq!(
        send_snapshot().await,
        Ok(vote),
        "a late snapshot is no sign of lost data"
    );
    assert_eq!(value(&replica, "key").unwrap(), "after the snapshot");
}
