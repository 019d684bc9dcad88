//! Tests that a replica which has moved away leaves no files.

use cirrus_proto::internal::v1 as pb;

use super::{Settings, TestNode, put, soon, until};

/// Returns a node with one replica, and the proof that the shard does without this replica.
async fn excluded() -> (TestNode, pb::DescribeReplicaResponse) {
    let node = TestNode::lead_alone(Settings::default()).await;
    let log_id = Some(pb::LogId {
        term: 9,
        index: 900,
    });
    let membership = Some(pb::StoredMembership {
        log_id,
        membership: Some(pb::Membership::default()),
    });
    (
        node,
        pb::DescribeReplicaResponse {
            membership,
            ..Default::default()
        },
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_that_failed_is_repeated() {
    let (node, proof) = excluded().await;
    let directory = node.replication.files.state_of(1);
    let aside = node.data.path().join("aside");
    std::fs::rename(&directory, &aside).unwrap();
    std::fs::write(&directory, "no directory").unwrap();
    node.replication
        .remove_if_excluded(1, &proof)
        .await
        .unwrap_err();
    std::fs::remove_file(&directory).unwrap();
    std::fs::rename(&aside, &directory).unwrap();

    assert!(node.replication.stores_replica(1));
    node.replication
        .remove_if_excluded(1, &proof)
        .await
        .unwrap();
    assert!(!directory.exists() && !node.replication.stores_replica(1));
}

/// RocksDB writes new files while it closes, which would make the deletion fail.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_reader_does_not_close_a_state_that_is_being_deleted() {
    let (node, proof) = excluded().await;
    node.shard()
        .execute(put("key", "value"), soon())
        .await
        .unwrap();
    let shard = std::sync::Arc::downgrade(&node.shard());
    let state = node.shard().state().clone();
    // A lent snapshot is no reader: it goes with its replica.
    let lent = node.shard().lend_snapshot();
    let reader = async {
        until("the replica has stopped", || shard.strong_count() == 0).await;
        assert!(std::sync::Arc::into_inner(state).is_none());
    };
    tokio::join!(node.replication.remove_if_excluded(1, &proof), reader)
        .0
        .unwrap();
    assert!(!node.replication.files.state_of(1).exists());
    assert!(lent.upgrade().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_attempt_still_waits_for_the_last_reader() {
    let (node, proof) = excluded().await;
    let state = node.shard().state().clone();
    for _ in 0..2 {
        let removal = node.replication.remove_if_excluded(1, &proof);
        tokio::time::timeout(std::time::Duration::from_millis(500), removal)
            .await
            .unwrap_err();
    }
    assert!(node.replication.files.state_of(1).exists());
    drop(state);
    node.replication
        .remove_if_excluded(1, &proof)
        .await
        .unwrap();
    assert!(!node.replication.files.state_of(1).exists());
}
