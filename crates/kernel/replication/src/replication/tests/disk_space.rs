//! Tests that a nearly full disk stops writes early, and that everything continues once there is
//! space again.

use cirrus_proto::v1::DeleteRequest;

use super::*;

const RESERVE: u64 = 512 << 20;

fn delete(key: &'static str) -> Command {
    Command::own(Kind::Delete(DeleteRequest {
        key: key.into(),
        ..DeleteRequest::default()
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_space_refuses_new_data_and_still_deletes() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    shard.execute(put("old", "1"), soon()).await.unwrap();
    node.settings.free_bytes.lock().insert(1, RESERVE - 1);
    until("the node notices", || {
        !node.replication.low_on_space().is_empty()
    })
    .await;
    let failure = shard.execute(put("new", "1"), soon()).await.unwrap_err();
    assert_eq!(failure.reason, Reason::DiskFull);
    shard.read_barrier(soon()).await.unwrap();
    assert_eq!(value(&shard, "old").as_deref(), Some(&b"1"[..]));
    shard.execute(delete("old"), soon()).await.unwrap();
    assert_eq!(value(&shard, "old"), None);
    node.settings.free_bytes.lock().insert(1, 2 * RESERVE);
    until("there is space again", || {
        node.replication.low_on_space().is_empty()
    })
    .await;
    shard.execute(put("new", "1"), soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_without_space_stops_nobody_and_catches_up_later() {
    let settings = Settings::default();
    let cluster = Cluster::start(3, settings.clone()).await;
    cluster.transfer_to(1).await;
    cluster.0[0].until_it_leads().await;
    settings.free_bytes.lock().insert(3, 0);
    until("the leader knows", || {
        cluster.0[0].replication.low_on_space().contains(&3)
    })
    .await;
    for nth in 0..20 {
        cluster.put("key", &nth.to_string()).await;
    }
    assert_ne!(
        value(&cluster.0[2].shard(), "key").as_deref(),
        Some(&b"19"[..]),
        "it stores entries"
    );
    // Now two of the three disks are nearly full, so the leader must refuse new data.
    settings.free_bytes.lock().insert(2, RESERVE - 1);
    until("the leader knows", || {
        cluster.0[0].replication.low_on_space().len() == 2
    })
    .await;
    let failure = cluster.0[0]
        .shard()
        .execute(put("key", "x"), soon())
        .await
        .unwrap_err();
    assert_eq!(failure.reason, Reason::DiskFull);
    settings.free_bytes.lock().clear();
    until("there is space again", || {
        cluster.0[0].replication.low_on_space().is_empty()
    })
    .await;
    cluster.put("key", "last").await;
    cluster.until_all_have("key", "last").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_can_serve_while_most_disks_are_almost_full() {
    let settings = Settings::default();
    let cluster = Cluster::start(3, settings.clone()).await;
    cluster.transfer_to(1).await;
    cluster.put("key", "kept").await;
    settings
        .free_bytes
        .lock()
        .extend([(1, RESERVE / 5), (3, RESERVE / 5)]);
    until("all know", || {
        cluster
            .0
            .iter()
            .all(|node| node.replication.low_on_space().len() == 2)
    })
    .await;
    cluster.transfer_to(2).await;
    cluster.0[1].until_it_leads().await;
    let shard = cluster.0[1].shard();
    shard.read_barrier(soon()).await.unwrap();
    assert_eq!(
        shard
            .execute(put("key", "x"), soon())
            .await
            .unwrap_err()
            .reason,
        Reason::DiskFull
    );
    shard.execute(delete("key"), soon()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_without_space_still_accepts_deletions_if_another_node_is_down() {
    let settings = Settings::default();
    let cluster = Cluster::start(3, settings.clone()).await;
    cluster.transfer_to(1).await;
    cluster.put("key", "kept").await;
    cluster.0[1].shard().stop().await;
    cluster.0[1].gateway.close();
    settings.free_bytes.lock().insert(3, RESERVE / 3);
    let shard = cluster.0[0].shard();
    until("the leader knows", || {
        let replication = &cluster.0[0].replication;
        !replication.low_on_space().is_empty() && !replication.is_connected(2)
    })
    .await;
    assert_eq!(
        shard
            .execute(put("key", "x"), soon())
            .await
            .unwrap_err()
            .reason,
        Reason::DiskFull
    );
    shard.execute(delete("key"), soon()).await.unwrap();
}
